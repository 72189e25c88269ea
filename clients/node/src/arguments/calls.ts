/** The arguments of every public call. Importing this file installs their checks. */

import { isGeneratorFunction } from "node:util/types";
import { Databases } from "../api/databases.js";
import { Election, Leadership } from "../api/election.js";
import { Lease } from "../api/lease.js";
import { Lock } from "../api/lock.js";
import { Pending, Session } from "../api/session.js";
import { Client } from "../client.js";
import { Counters } from "../layers/counters.js";
import { Index } from "../layers/indexes.js";
import { SeriesCollection } from "../layers/series.js";
import { TextIndex } from "../layers/text.js";
import { guard } from "../model/guard.js";
import { op } from "../model/op.js";
import { Transaction } from "../run/transaction.js";
import {
  bigint,
  checkCalls,
  converted,
  expect,
  flag,
  listOf,
  number,
  optional,
  rejects,
  text,
  throws,
} from "./checks.js";
import * as shapes from "./shapes.js";

const { call, read } = shapes;
const bytes = converted;
const range = converted;
const amount = converted;
const list = converted;
const body = expect(
  "a plain or async function without yield",
  (value) => typeof value === "function" && !isGeneratorFunction(value),
);

checkCalls("Client", Client, { connect: rejects(list, shapes.client) });

checkCalls("Client", Client.prototype, {
  run: rejects(body, read),
  txn: rejects(list, shapes.txn),
  put: rejects(text, bytes, bytes, shapes.putCall),
  add: rejects(text, bytes, amount, shapes.callWithTtl),
  delete: rejects(text, bytes, shapes.txn),
  deleteRange: rejects(text, range, call),
  get: rejects(text, bytes, read),
  getInt: rejects(text, bytes, read),
  getWithInfo: rejects(text, bytes, read),
  lifetime: rejects(text, bytes, read),
  scan: throws(text, range, shapes.scan),
  count: rejects(text, range, read),
  trees: rejects(read),
  listValues: throws(text, range, shapes.listValues),
  index: throws(text, text),
  listIndexes: rejects(optional(text), read),
  textIndex: throws(text, text),
  listTextIndexes: rejects(optional(text), read),
  counters: throws(text),
  listCounterCollections: rejects(read),
  series: throws(text),
  listSeriesCollections: rejects(read),
  watch: rejects(text, range, shapes.watch),
  session: rejects(shapes.callWithTtl),
  resume: throws(converted),
  lease: rejects(shapes.callWithTtl),
  describeLease: rejects(bigint, read),
  listLeases: rejects(read),
  revokeLease: rejects(bigint, call),
  lock: rejects(text, bytes, shapes.lock),
  tryLock: rejects(text, bytes, shapes.lock),
  contenders: rejects(text, bytes, read),
  election: throws(text, bytes),
});

checkCalls("op", op, {
  put: throws(text, bytes, bytes, shapes.put),
  putNext: throws(text, bytes, bytes),
  add: throws(text, bytes, amount, shapes.add),
  delete: throws(text, bytes),
  deleteRange: throws(text, range),
  get: throws(text, bytes),
  scan: throws(text, range, shapes.page),
  createTree: throws(text),
  dropTree: throws(text),
  renameTree: throws(text, text),
  keepPrevious: throws(text, optional(flag)),
  addValue: throws(text, bytes, bytes),
  removeValue: throws(text, bytes, bytes),
  removeValues: throws(text, bytes, range),
  getValues: throws(text, bytes, range, shapes.page),
  queryIndex: throws(text, text, shapes.indexQuery),
  searchText: throws(text, text, text, shapes.search),
  addToCounter: throws(text, text, amount),
  resetCounter: throws(text, text),
  appendSamples: throws(text, list),
});

checkCalls("guard", guard, {
  exists: throws(text, bytes),
  missing: throws(text, bytes),
  value: throws(text, bytes, bytes),
  version: throws(text, bytes, text, bigint),
  hasValue: throws(text, bytes, bytes),
  lacksValue: throws(text, bytes, bytes),
});

checkCalls("Transaction", Transaction.prototype, {
  get: rejects(text, bytes),
  getInt: rejects(text, bytes),
  scan: rejects(text, range, shapes.page),
  count: rejects(text, range),
  query: rejects(text, text, shapes.indexQuery),
  search: rejects(text, text, text, shapes.search),
  put: throws(text, bytes, bytes, shapes.put),
  add: throws(text, bytes, amount, shapes.add),
  delete: throws(text, bytes),
  deleteRange: throws(text, range),
  addToCounter: throws(text, text, amount),
  appendSamples: throws(text, list),
});

checkCalls("Session", Session.prototype, {
  txn: rejects(list, shapes.txn),
  begin: rejects(list, shapes.txn),
  answered: throws(bigint),
  keepAlive: rejects(call),
  close: rejects(call),
});
checkCalls("Pending", Pending.prototype, { run: rejects(call), resolve: rejects(call) });

checkCalls("Lease", Lease.prototype, { endsWithin: rejects(number), revoke: rejects(call) });
checkCalls("Lock", Lock.prototype, { release: rejects(call) });
checkCalls("Election", Election.prototype, {
  campaign: rejects(bytes, shapes.lock),
  leader: rejects(read),
  observe: throws(read),
});
checkCalls("Leadership", Leadership.prototype, {
  proclaim: rejects(bytes, call),
  resign: rejects(call),
});

const anyIndex = { status: rejects(read), waitUntilReady: rejects(read), drop: rejects(call) };
checkCalls("Index", Index.prototype, {
  ...anyIndex,
  create: rejects(shapes.indexDefinition, shapes.createIndex),
  query: throws(shapes.indexQuery, read),
  queryPage: rejects(shapes.indexQuery, read),
});
checkCalls("TextIndex", TextIndex.prototype, {
  ...anyIndex,
  create: rejects(shapes.textDefinition, shapes.createIndex),
  rebuild: rejects(call),
  waitUntilRebuilt: rejects(read),
  search: rejects(text, shapes.searchCall),
});

checkCalls("Counters", Counters.prototype, {
  add: rejects(text, amount, call),
  reset: rejects(text, call),
  get: rejects(text, read),
  list: throws(optional(text), shapes.listCounters),
  merge: rejects(list, call),
  drop: rejects(call),
});

checkCalls("SeriesCollection", SeriesCollection.prototype, {
  append: rejects(list, call),
  query: throws(shapes.seriesQuery, read),
  queryPage: rejects(shapes.seriesQuery, read),
  delete: rejects(converted, shapes.deleteSamples),
  setRetention: rejects(shapes.retention, shapes.setRetention),
  drop: rejects(call),
});

checkCalls("Databases", Databases.prototype, {
  create: rejects(text, shapes.createDatabase),
  list: rejects(read),
  info: rejects(text, read),
  drop: rejects(text, shapes.dropDatabase),
  undrop: rejects(text, shapes.undropDatabase),
  move: rejects(text, listOf(text), call),
  configure: rejects(text, shapes.configureDatabase),
});
