/** What the conformance suite does not cover: concurrency, cancellation, and this API's habits. */

import assert from "node:assert/strict";
import { after, test } from "node:test";
import grpc from "@grpc/grpc-js";
import {
  Client,
  formatPosition,
  type KeyRange,
  op,
  parsePosition,
  type Transaction,
} from "calamus-client";
import { Cluster, eventually, execute, times } from "./cluster.js";

const cluster = await Cluster.start({ nodes: 1 });
const db = await Client.connect(cluster.endpoints, { timeoutMs: 60_000 });
const ttlMs = 60_000;

after(async () => {
  await db.close();
  await cluster[Symbol.asyncDispose]();
});
process.on("warning", (warning) => assert.fail(warning));

test("concurrent calls share a stream, and each gets its own answer", async (t) => {
  const unary = t.mock.method(grpc.Client.prototype, "makeUnaryRequest");
  const { signal } = new AbortController();
  const [sums] = await Promise.all([
    times(2000, (n) => db.add("shared", `${n}`, n, { signal })),
    assert.rejects(db.put("shared", "", "v"), { name: "NotCommittedError", reason: "key_empty" }),
    db.put("shared", "large", Buffer.alloc(5 << 20)),
  ]);
  assert.deepEqual(
    sums,
    sums.map((_, n) => BigInt(n)),
  );
  assert.deepEqual(await times(2000, (n) => db.getInt("shared", `${n}`)), sums);
  assert.equal((await db.get("shared", "large"))?.value.length, 5 << 20);
  assert.ok(unary.mock.callCount() < 2000);
});

test("more runs than a session's window all commit once", async () => {
  await times(700, () => db.run((txn) => txn.add("window", "n", 1n)));
  assert.equal(await db.getInt("window", "n"), 700n);
});

test("concurrent runs that count before they insert stop at ten", async () => {
  const insert = async (txn: Transaction, key: string) => {
    if ((await txn.count("ten")) < 10) txn.put("ten", key, "");
  };
  await times(24, (n) => db.run((txn) => insert(txn, `${n}`)));
  assert.equal(await db.count("ten"), 10);
});

test("a read in run sees only the writes before its call, and need not be awaited", async () => {
  await db.run(async (txn) => {
    const reads = Promise.all([txn.getInt("order", "n"), txn.scan("order"), txn.count("order")]);
    txn.add("order", "n", 1n);
    assert.deepEqual(await reads, [0n, [], 0]);
    void txn.get("order", "forgotten");
  });
  assert.equal(await db.getInt("order", "n"), 1n);
});

test("the caller may reuse its array at once", async () => {
  const value = Uint8Array.of(1);
  const put = db.put("reused", "k", value);
  value[0] = 2;
  await put;
  assert.deepEqual((await db.get("reused", "k"))?.value, Buffer.of(1));
});

test("impossible arguments change nothing", async () => {
  await db.put("typos", "k", "v");
  for (const range of ["k", 7, [], undefined, { prefx: "x" }, { prefix: undefined }]) {
    await assert.rejects(db.deleteRange("typos", range as KeyRange), TypeError);
  }
  assert.equal(await db.deleteRange("typos", { end: "" }), 0);
  await assert.rejects(db.put("typos", "k", 7 as never), TypeError);
  await assert.rejects(db.put("typos", "k", "w", { ttlMs: Number.NaN }), RangeError);
  await assert.rejects(db.add("typos", "n", 2 ** 53), RangeError);
  await assert.rejects(Client.connect("127.0.0.1"), /is not HOST:PORT/);
  assert.equal(`${(await db.get("typos", "k"))?.value}`, "v");
});

test("a bound without a value does not widen a delete", async () => {
  await db.put("unset", "k", "v");
  for (const range of [{ start: undefined }, { start: "a", end: null as never }]) {
    assert.equal(await db.count("unset", range), 1);
    assert.throws(() => op.deleteRange("unset", range), TypeError);
    assert.throws(() => op.removeValues("unset", "k", range), TypeError);
    await assert.rejects(db.deleteRange("unset", range), TypeError);
    const run = db.run((txn) => txn.deleteRange("unset", range));
    await assert.rejects(run, TypeError);
  }
});

test("an aborted write is not committed before it is sent, and unknown afterwards", async () => {
  const early = db.put("aborted", "early", "v", { signal: AbortSignal.abort("why") });
  await assert.rejects(early, { name: "NotCommittedError", reason: "aborted", cause: "why" });

  await using client = await Client.connect(cluster.endpoints);
  await using session = await client.session();
  await client.add("aborted", "n", 0n);
  {
    await using _frozen = await cluster.freeze();
    const options = { signal: AbortSignal.timeout(50) };
    const sent = session.txn([op.add("aborted", "n", 1n)], options);
    await assert.rejects(sent, { name: "OutcomeUnknownError", reason: "aborted" });
  }
  const [pending] = session.unanswered();
  assert.ok(pending);
  const committed = await pending.resolve();
  assert.equal(await db.getInt("aborted", "n"), committed ? 1n : 0n);
  assert.equal(await db.get("aborted", "early"), undefined);
});

test("a resumed session does not run its transaction twice", async () => {
  const session = await db.session();
  const pending = await session.begin([op.add("resumed", "n", 1n)]);
  const state = session.state();
  const first = await pending.run();

  const resumed = db.resume(state);
  assert.deepEqual(await resumed.unanswered()[0]?.run(), first);
  await resumed.keepAlive();
  await resumed.txn([op.add("resumed", "n", 10n)]);
  assert.equal(await db.getInt("resumed", "n"), 11n);
  assert.throws(() => db.resume("{}"), /not of this cluster/);
});

test("a resumed transaction whose sequence was reused is unknown", async () => {
  await using session = await db.session();
  const outdated = db.resume(session.state());
  await session.txn([op.add("outdated", "n", 1n)]);
  await outdated.begin([op.add("outdated", "n", 10n)]);
  const [pending] = db.resume(outdated.state()).unanswered();
  assert.ok(pending);
  await assert.rejects(pending.run(), { name: "OutcomeUnknownError", reason: "sequence_reused" });
});

test("a large range is scanned in chunks, and deleted in parts", async () => {
  for (let n = 0; n < 24; n++) await db.put("parts", `a${n}`, Buffer.alloc(2 << 20));
  await db.put("parts", "b", "stays");
  assert.equal((await db.scan("parts").toArray()).length, 25);

  using watch = await db.watch("parts");
  assert.equal(await db.deleteRange("parts", { prefix: "a" }), 24);
  await db.delete("parts", "b");
  assert.equal((await watch.next()).value?.changes[0]?.kind, "deleteRange");
  assert.equal((await watch.next()).value?.changes[0]?.kind, "deleteRange");
});

test("a watch continues from a scan, with previous values", async () => {
  const first = await db.txn([op.keepPrevious("mirror"), op.put("mirror", "k", "old")]);
  const scan = db.scan("mirror");
  await scan.toArray();
  await db.delete("mirror", "k");

  const from = parsePosition(formatPosition(scan.info.position));
  using watch = await db.watch("mirror", {}, { from, previous: true });
  const previous = { version: first.position?.txnId, value: Buffer.from("old") };
  const deleted = { tree: "mirror", kind: "delete", key: Buffer.from("k"), previous };
  assert.deepEqual((await watch.next()).value?.changes, [deleted]);

  const foreign = db.watch("mirror", {}, { from: { ...from, databaseId: "1".repeat(32) } });
  await assert.rejects(foreign, { name: "PositionLostError", reason: "other_timeline" });
});

test("an idle watch that is older than its timeout still resumes", async (t) => {
  await using client = await Client.connect(cluster.endpoints);
  const streams = t.mock.method(grpc.Client.prototype, "makeBidiStreamRequest");
  const options = { heartbeatMs: 60_000, timeoutMs: 20_000 };
  using watch = await client.watch("quiet", {}, options);
  const next = watch.next();
  streams.mock.calls[0]?.result?.cancel();
  // A resumed watch takes a new position from its first message.
  const first = watch.position;
  await eventually(async () => watch.position !== first);

  const clock = performance.now.bind(performance);
  t.mock.method(performance, "now", () => clock() + options.timeoutMs);
  streams.mock.calls.at(-1)?.result?.cancel();
  const [seen, written] = await Promise.all([next, client.put("quiet", "k", "v")]);
  assert.equal(seen.value?.position.txnId, written.position?.txnId);
});

test("closing ends a watch quietly, and its signal ends it with an error", async () => {
  const closed = await db.watch("idle");
  setImmediate(() => closed.close());
  assert.ok((await closed.next()).done);

  const stop = new AbortController();
  const aborted = await db.watch("idle", {}, { signal: stop.signal });
  setImmediate(() => stop.abort());
  await assert.rejects(aborted.next(), { name: "ReadError", reason: "aborted" });
});

test("a contender that gives up leaves the queue, and a holder notices its loss", async () => {
  await using lock = await db.lock("locks", "l", { ttlMs, description: "holder" });
  assert.equal(await db.tryLock("locks", "l", { ttlMs }), undefined);
  const stop = new AbortController();
  const waiting = db.lock("locks", "l", { ttlMs, signal: stop.signal, onWait: () => stop.abort() });
  await assert.rejects(waiting, { name: "NotCommittedError", reason: "aborted" });
  const contenders = await db.contenders("locks", "l");
  assert.deepEqual(
    contenders.map((contender) => contender.description),
    ["holder"],
  );

  assert.ok(!lock.signal.aborted);
  await db.delete("locks", lock.key);
  assert.equal((await lock.lost()).reason, "lock_lost");
});

test("a lease is lost at once after the event loop was blocked beyond it", async () => {
  const lease = await db.lease({ ttlMs: 1000 });
  Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 1000);
  assert.equal(lease.remainingMs(), 0);
  assert.equal(lease.signal.reason.reason, "lease_not_renewed");
});

test("the signals of a lease and a lock follow the clock before any timer fires", async (t) => {
  await using lease = await db.lease({ ttlMs });
  await using lock = await db.lock("locks", "stalled", { ttlMs });
  assert.ok(!lock.signal.aborted);
  const later = performance.now() + ttlMs;
  const clock = t.mock.method(performance, "now", () => later);
  const aborted = [lease.signal.aborted, lock.signal.aborted];
  clock.mock.restore();
  assert.deepEqual(aborted, [true, true]);
});

test("a lease that is longer than a timer can be is listed and described", async () => {
  const lease = await db.lease({ ttlMs: 30 * 86_400_000 });
  assert.equal((await db.describeLease(lease.id))?.ttlMs, lease.ttlMs);
  assert.ok((await db.listLeases()).some(({ id }) => id === lease.id));
  await lease.revoke();
  assert.equal(await db.describeLease(lease.id), undefined);
});

test("neither an idle client nor a closed one keeps the process alive", async () => {
  const program = `
    import { Client } from "calamus-client";
    const idle = await Client.connect("${cluster.endpoints}");
    await Promise.all(["a", "b", "c"].map((key) => idle.put("exit", key, "")));
    await idle.run((txn) => txn.get("exit", "a"));
    const busy = await Client.connect("${cluster.endpoints}");
    const lock = await busy.lock("exit", "l", { ttlMs: 600000 });
    const ends = [lock.lost(), (await busy.watch("exit")).next().catch((error) => error)];
    await busy.close();
    for (const error of await Promise.all(ends)) console.log(error.reason);`;
  const words = ["--input-type=module", "--eval", program];
  const { stdout } = await execute(process.execPath, words, { timeout: 60_000 });
  assert.equal(stdout, "closed\nclosed\n");
});
