/** The driver of the conformance suite. tests/conformance/README.md has its protocol. */

import { createInterface } from "node:readline";
import * as calamus from "calamus-client";
import {
  type Calls,
  LAYER_OPERATIONS,
  layerCalls,
  layerCallsInRun,
  type LayerMessage as Message,
  showLayerResult,
} from "./driver-layers.js";
import {
  bytes,
  guardOf,
  needed,
  operationOf,
  putOptions,
  rangeOf,
  showChange,
  showEntry,
  showError,
  showResult,
  text,
} from "./driver-wire.js";

interface Held {
  client?: calamus.Client;
  session?: calamus.Session;
  lease?: calamus.Lease;
  lock?: calamus.Lock;
  leadership?: calamus.Leadership;
  observer?: AsyncGenerator<calamus.Leader | undefined, void>;
  watch?: calamus.Watch;
  txn?: calamus.Transaction;
}

const lines = createInterface({ input: process.stdin })[Symbol.asyncIterator]();
let held: Held = {};
let lastError: unknown;

const db = () => needed(held.client);
const txn = () => needed(held.txn);
const election = (m: Message) => db().election(m.tree, bytes(m.name));
const getInRun = async (tree: string, key: string) => showEntry(await txn().get(tree, bytes(key)));
const operation = (m: Message) => LAYER_OPERATIONS[m.op]?.(m) ?? operationOf(m, held.lease);
const pageOf = ({ limit, reverse }: Message) => ({ limit, reverse });
const show = (result: calamus.OpResult) => showLayerResult(result) ?? showResult(result);

const CALLS: Calls = {
  ...layerCalls(db),
  async connect(m) {
    const readFrom = m.max_age_ms === undefined ? "leader" : "endpoints";
    const options = { timeoutMs: m.timeout_ms, maxAgeMs: m.max_age_ms, readFrom } as const;
    held.client = await calamus.Client.connect(m.addresses, options);
  },
  close,
  close_client: () => db().close(),
  async misspell(m) {
    const options = { [m.option]: 1 };
    if (m.of === "connect") await calamus.Client.connect(db().topology().members, options);
    else if (m.of === "put") await db().put(m.tree, m.key, "", options);
    else await db().txn([calamus.op.put(m.tree, m.key, "")], options);
  },
  get: async (m) => showEntry(await db().get(m.tree, bytes(m.key))),
  scan: async (m) => (await db().scan(m.tree, rangeOf(m), pageOf(m)).toArray()).map(showEntry),
  count: (m) => db().count(m.tree, rangeOf(m)),
  trees: async () => (await db().trees()).map(({ name, entries }) => ({ name, entries })),
  async list_values(m) {
    const pairs = [];
    for await (const { key, values } of db().listValues(m.tree, rangeOf(m))) {
      for (const value of values) pairs.push([text(key), text(value)]);
    }
    return pairs;
  },
  async lifetime(m) {
    const lifetime = await db().lifetime(m.tree, bytes(m.key));
    return lifetime.kind === "remaining" ? lifetime.remainingMs : lifetime.kind;
  },
  async txn(m) {
    const operations = m.ops.map(operation);
    const otherwise = m.otherwise?.map(operation);
    const when = m.when?.map((each) => guardOf(each, held.lock));
    const sender = m.session ? needed(held.session) : db();
    const done = await sender.txn(operations, { when, otherwise });
    const results = done.resultsDropped ? null : done.results.map(show);
    return { guards_held: done.guardsHeld, results };
  },
  async session_open(m) {
    held.session = await db().session({ ttlMs: m.ttl_ms });
  },
  session_close: () => needed(held.session).close(),
  async lease(m) {
    held.lease = await db().lease({ ttlMs: m.ttl_ms });
    return { id: `${held.lease.id}` };
  },
  lease_revoke: () => needed(held.lease).revoke(),
  async lease_lost() {
    await needed(held.lease).lost();
  },
  async lock(m) {
    held.lock = await db().lock(m.tree, bytes(m.name), { ttlMs: m.ttl_ms });
    return { fence: `${held.lock.fence}` };
  },
  unlock: () => needed(held.lock).release(),
  async campaign(m) {
    held.leadership = await election(m).campaign(bytes(m.value), { ttlMs: m.ttl_ms });
  },
  proclaim: (m) => needed(held.leadership).proclaim(bytes(m.value)),
  resign: () => needed(held.leadership).resign(),
  async leader(m) {
    const leader = await election(m).leader();
    return leader ? text(leader.value) : null;
  },
  async observe(m) {
    held.observer ??= election(m).observe();
    const { value: leader } = await held.observer.next();
    return leader ? text(leader.value) : null;
  },
  async watch(m) {
    held.watch = await db().watch(m.tree, rangeOf(m));
  },
  async watch_next() {
    const { value } = await needed(held.watch).next();
    return value?.changes.map(showChange);
  },
  run() {
    let attempt = 0;
    return db().run((transaction) => {
      held.txn = transaction;
      reply({ attempt: ++attempt });
      return serveAttempt();
    });
  },
  stale_get: (m) => getInRun(m.tree, m.key),
};

const CALLS_IN_RUN: Calls = {
  ...layerCallsInRun(txn),
  get: (m) => getInRun(m.tree, m.key),
  get_int: async (m) => `${await txn().getInt(m.tree, bytes(m.key))}`,
  get_many: (m) => Promise.all(m.keys.map((key) => getInRun(m.tree, key))),
  scan: async (m) => (await txn().scan(m.tree, rangeOf(m), pageOf(m))).map(showEntry),
  count: (m) => txn().count(m.tree, rangeOf(m)),
  put: (m) => txn().put(m.tree, bytes(m.key), bytes(m.value), putOptions(m, held.lease)),
  delete: (m) => txn().delete(m.tree, bytes(m.key)),
  delete_range: (m) => txn().deleteRange(m.tree, rangeOf(m)),
  add: (m) => txn().add(m.tree, bytes(m.key), BigInt(m.amount), { ttlMs: m.ttl_ms }),
};

async function close(): Promise<void> {
  held.watch?.close();
  await held.observer?.return();
  await held.client?.close();
  held = {};
}

function reply(line: object): void {
  console.log(JSON.stringify(line));
}

async function receive(): Promise<Message | undefined> {
  const line = await lines.next();
  return line.done ? undefined : JSON.parse(line.value);
}

async function serve(calls: Calls, message: Message): Promise<void> {
  try {
    const call = calls[message.call];
    if (!call) throw new Error(`the call ${message.call} is unknown`);
    reply({ ok: (await call(message)) ?? null });
  } catch (error) {
    lastError = error;
    reply({ error: showError(error) });
  }
}

async function credit(transaction: calamus.Transaction, { tree, key }: Message): Promise<void> {
  await transaction.get(tree, bytes(key));
  transaction.add(tree, bytes(key), 1);
}

async function serveAttempt(): Promise<string> {
  for (;;) {
    const message = await receive();
    if (!message || message.call === "raise") throw new Error("the body has failed");
    if (message.call === "rethrow") throw lastError;
    if (message.call === "return") return message.value;
    if (message.call === "prefetch") {
      void Promise.allSettled([txn().get(message.tree, bytes(message.key))]);
      return "";
    }
    if (message.call === "abandon") {
      credit(txn(), message).catch(() => {});
      return "";
    }
    await serve(CALLS_IN_RUN, message);
  }
}

for (let message = await receive(); message; message = await receive()) await serve(CALLS, message);
await close();
