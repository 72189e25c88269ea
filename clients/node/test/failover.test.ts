import assert from "node:assert/strict";
import { test } from "node:test";
import { Client, decodeInt, OutcomeUnknownError } from "calamus-client";
import { Cluster, eventually, times } from "./cluster.js";

const timeoutMs = 60_000;

for (const [signal, fault] of Object.entries({ SIGKILL: "kill", SIGSTOP: "freeze" })) {
  test(`concurrent calls and a watch stay exact when the leader gets ${signal}`, async () => {
    await using cluster = await Cluster.start();
    const leader = await cluster.leader();
    await using db = await Client.connect(leader.address, { timeoutMs });
    using watch = await db.watch("t", { prefix: "runs" });

    let runs = 0;
    let committed = 0;
    let unknown = 0;
    const noteUnknown = (error: unknown) => {
      assert.ok(error instanceof OutcomeUnknownError, `${error}`);
      assert.notEqual(error.reason, "timeout");
      unknown++;
    };
    const work = times(32, async (worker) => {
      for (let round = 0n; round < 8n; round++) {
        await db.run(async (txn) => {
          assert.equal(await txn.getInt("t", `${worker}`), round);
          txn.add("t", `${worker}`, 1n);
          txn.add("t", "runs", 1n);
        });
        if (++runs === 100) await cluster.testbed.call(fault, { name: leader.name });
        await db.add("t", "plain", 1n).then(() => committed++, noteUnknown);
      }
    });
    await work.finally(() => cluster.testbed.call("thaw", { name: leader.name }));

    const plain = await db.getInt("t", "plain");
    assert.ok(committed <= plain && plain <= committed + unknown);
    assert.equal(await db.getInt("t", "runs"), 256n);
    for (let expected = 1n; expected <= 256n; expected++) {
      const change = (await watch.next()).value?.changes.at(-1);
      assert.ok(change?.kind === "put");
      assert.equal(decodeInt(change.value), expected);
    }
  });
}

test("a client reads its writes from a stand-by, and another follows the promotion", async () => {
  await using cluster = await Cluster.start({ nodes: 1 });
  await cluster.testbed.call("standby", { name: "s1" });
  const standby = await eventually(async () => {
    await using fresh = await Client.connect(cluster.endpoints);
    return fresh.topology().standbys[0];
  });
  await using db = await Client.connect(cluster.endpoints, { timeoutMs });
  await using near = await Client.connect(standby, { readFrom: "endpoints", maxAgeMs: 60_000 });
  const written = await eventually(async () => {
    const sum = await near.add("t", "n", 1n);
    const { entry, info } = await near.getWithInfo("t", "n");
    assert.equal(entry && decodeInt(entry.value), sum);
    return info.node === "s1" ? sum : undefined;
  });

  {
    await using _frozen = await cluster.freeze();
    await cluster.cli(["standby", "promote", "--to", standby, "--yes"]);
    assert.equal(await db.getInt("t", "n"), written);
  }
  // The old leader runs again, in an earlier era.
  await db.run((txn) => txn.add("t", "n", 1n));
  assert.equal(db.topology().leader, standby);
  assert.equal((await db.getWithInfo("t", "n")).info.node, "s1");
});

test("addresses of two clusters never mix their data", async () => {
  await using one = await Cluster.start({ nodes: 1 });
  await using other = await Cluster.start({ nodes: 1 });
  const connectToOne = async () => {
    await using _frozen = await other.freeze();
    return await Client.connect([other.endpoints, one.endpoints]);
  };
  await using db = await connectToOne();
  await using _frozen = await one.freeze();
  await assert.rejects(db.trees({ timeoutMs: 4000 }), { name: "ReadError" });
});
