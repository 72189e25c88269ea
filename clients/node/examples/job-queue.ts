// Workers claim jobs with a lease, so the job of a worker that dies becomes free again.
import { Client, type Lease, type Transaction } from "calamus-client";

const db = await Client.connect(process.env.CALAMUS_ENDPOINTS ?? "127.0.0.1:7001");

async function claim(txn: Transaction, lease: Lease) {
  const claims = await txn.scan("claims");
  const jobs = await txn.scan("jobs", {}, { limit: claims.length + 1 });
  const job = jobs.find(({ key }) => !claims.some((taken) => taken.key.equals(key)));
  if (job) txn.put("claims", job.key, "", { lease });
  return job;
}

async function work() {
  const lease = await db.lease({ ttlMs: 10_000 });
  for (;;) {
    const job = await db.run((txn) => claim(txn, lease));
    if (!job) return lease.revoke();
    const result = job.value.toString().toUpperCase();
    await db.run(async (txn) => {
      if (!(await txn.get("jobs", job.key))) return; // Another worker has finished it.
      txn.delete("jobs", job.key);
      txn.delete("claims", job.key);
      txn.put("results", job.key, result);
    });
  }
}

await db.run((txn) => {
  for (let n = 0; n < 10; n++) txn.put("jobs", `job-${n}`, `letter ${n}`);
});
await Promise.all([work(), work(), work()]);

console.log(`${await db.count("results")} done, ${await db.count("jobs")} left`); // 10 done, 0 left
await db.close();
