/** What the conformance suite does not cover of indexes, counters and time series. */

import assert from "node:assert/strict";
import { once } from "node:events";
import { after, test } from "node:test";
import grpc from "@grpc/grpc-js";
import { Client, guard, op, type Sample } from "calamus-client";
import { Cluster, times } from "./cluster.js";

const cluster = await Cluster.start({ nodes: 1 });
const db = await Client.connect(cluster.endpoints, { timeoutMs: 120_000 });

after(async () => {
  await db.close();
  await cluster[Symbol.asyncDispose]();
});

const upTo = (length: number) => Array.from({ length }, (_, n) => n);

/** Indexes a tree whose keys are these JSON values. */
async function indexOf(tree: string, values: unknown[]) {
  await db.txn(values.map((value) => op.put(tree, `${value}`, `{"n": ${value}}`)));
  const index = db.index(tree, "by_n");
  await index.create({ fields: ["n"] }, { upgradeFormat: true });
  await index.waitUntilReady();
  return index;
}

test("a query reads its pages only as they are needed, up to its limit", async (t) => {
  const index = await indexOf("paged", upTo(2100));
  const unary = t.mock.method(grpc.Client.prototype, "makeUnaryRequest");
  const pages = () => unary.mock.calls.filter((call) => call.arguments[0]?.endsWith("/Query"));
  for await (const _ of index.query()) break;
  assert.deepEqual(await index.query({ limit: 0 }).toArray(), []);
  assert.equal(pages().length, 1);

  const query = { gte: 0, limit: 2050 };
  const found = index.query(query);
  query.gte = 7;
  const keys = (await found.toArray()).map(({ key }) => Number(key));
  assert.deepEqual(keys, upTo(2050));

  const { nextPage } = await index.queryPage({ limit: 100 });
  const rest = await db.run((txn) => txn.query("paged", "by_n", { page: nextPage }));
  assert.equal(rest.length, 2000);
});

test("a bigint keeps its digits, and NaN does not find null", async () => {
  const large = 2n ** 53n;
  const index = await indexOf("exact", [large, large + 1n, null]);
  const found = await index.query({ equal: [large + 1n] }).toArray();
  assert.equal(found.map(({ key }) => key).join(), `${large + 1n}`);
  await assert.rejects(index.queryPage({ equal: [NaN] }), /equal has NaN/);
  await assert.rejects(index.queryPage({ gt: 1, gte: 1 }), /both gt and gte/);
  await assert.rejects(index.queryPage({ equals: [1] } as never), /unknown field "equals"/);
});

test("results have their types in `otherwise`, also in a resumed session", async () => {
  const session = await db.session();
  const pending = await session.begin([op.appendSamples("typed", [])], {
    when: [guard.exists("typed", "missing")],
    otherwise: [op.addToCounter("typed", "n", -4)],
  });
  await db.put("typed", "other", "");
  const state = session.state();
  const expected = [{ kind: "counter", value: -4n }];
  assert.deepEqual((await pending.run()).results, expected);
  const [resumed] = db.resume(state).unanswered();
  assert.deepEqual((await resumed?.resolve())?.results, expected);
});

test("more counters than fit a session's window or a page are added, merged and dropped", async () => {
  const [source, target] = [db.counters("source"), db.counters("target")];
  await times(1100, (n) => source.add(`${n}`, n + 1));
  const listed = await source.list().toArray();
  const foreign = listed.map((counter) => ({
    ...counter,
    cells: counter.cells.map((cell) => ({ ...cell, site: "f".repeat(32) })),
  }));
  assert.equal(await target.merge(foreign), 1100);
  assert.equal(await source.merge(target.list()), 1100);
  assert.equal((await source.get("999")).value, 2000n);
  assert.equal(await target.drop(), 1100);
});

test("an add keeps its own time limit while the node is frozen", async () => {
  const counters = db.counters("frozen");
  await counters.add("n", 1);
  await using _ = await cluster.freeze();
  const options = { timeoutMs: 300, signal: AbortSignal.timeout(30_000) };
  await assert.rejects(counters.add("n", 1, options), { reason: "timeout" });
});

test("a long series is appended in parts, iterated in pieces, and joined by toArray", async () => {
  const collection = db.series("long");
  const labels = Object.fromEntries([["__proto__", "is only a name"]]);
  const samples = upTo(120_000).map((n): Sample => [n - 10, [NaN, -Infinity, -0][n] ?? n]);
  await collection.append([{ labels, samples }]);

  let pieces = 0;
  for await (const _ of collection.query()) pieces++;
  assert.ok(pieces > 1);
  const joined = await collection.query({ limit: 110_000 }).toArray();
  assert.deepEqual(joined, [{ labels, samples: samples.slice(0, 110_000), rollups: [] }]);
});

test("a mistaken selection or sample changes nothing", async () => {
  const collection = db.series("careful");
  const labels = { room: "attic" };
  await collection.append([{ labels, samples: [[1, 1]] }]);
  const mistakes = [
    undefined,
    labels,
    { endMs: undefined },
    { labels: new Map([["room", "hall"]]) },
    ...[undefined, [], {}, /hall/].map((room) => ({ labels: { room } })),
  ];
  for (const mistake of mistakes)
    await assert.rejects(collection.delete(mistake as never), TypeError);
  await assert.rejects(collection.append([{ labels, samples: [[1.5, 1]] }]), /whole milliseconds/);
  await assert.rejects(collection.append([{ labels, samples: [[2, null as never]] }]), TypeError);
  assert.equal(await collection.delete({ labels }), 1);
});

test("a query that returns only entries emits its warning", async () => {
  const index = await indexOf("warned", ['"7"']);
  const warned = once(process, "warning");
  assert.deepEqual(await index.query({ gt: 1 }).toArray(), []);
  const [warning] = await warned;
  assert.equal(warning.name, "CalamusWarning");
});
