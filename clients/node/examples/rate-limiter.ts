// Allows each user five requests a minute. The counter expires a minute after the first request.
import { randomUUID } from "node:crypto";
import { Client } from "calamus-client";

const db = await Client.connect(process.env.CALAMUS_ENDPOINTS ?? "127.0.0.1:7001");

function allow(user: string): Promise<boolean> {
  return db.run(async (txn) => {
    if ((await txn.getInt("requests", user)) >= 5n) return false;
    txn.add("requests", user, 1n, { ttlMs: 60_000 });
    return true;
  });
}

const user = randomUUID();
const allowed = await Promise.all(Array.from({ length: 8 }, () => allow(user)));

console.log(`${allowed.filter(Boolean).length} of 8 allowed`); // 5 of 8 allowed
await db.close();
