/**
 * A client for Calamus. Start with `Client.connect`.
 *
 * Each folder uses only those before it:
 *
 * - `model` has values, errors and time.
 * - `transport` makes single calls to one node.
 * - `discovery` finds the leader, signs in, and retries.
 * - `api` has reads, writes, sessions, watches, leases, locks and databases.
 * - `run` has the transactions that retry.
 * - `layers` has secondary indexes, text indexes, counters and time series.
 * - `arguments` checks the arguments of all public calls.
 */

import "./arguments/calls.js";

export type { CreateDatabaseOptions, DatabaseSource, Databases } from "./api/databases.js";
export type { Election, Leader, Leadership } from "./api/election.js";
export type { Lease, LeaseInfo, LeaseOptions, ListedLease } from "./api/lease.js";
export type { Contender, Lock, LockOptions } from "./api/lock.js";
export type { ListValuesOptions, ReadOptions, TreeInfo } from "./api/reads.js";
export type { Scan, ScanOptions } from "./api/scan.js";
export type { Pending, Session, SessionOptions } from "./api/session.js";
export type { Watch, WatchedTxn, WatchOptions } from "./api/watch.js";
export type { TxnOptions } from "./api/writes.js";
export { Client } from "./client.js";
export type { CreateIndexOptions, IndexStatus } from "./layers/build.js";
export type { Counter, CounterCell, Counters, ListCountersOptions } from "./layers/counters.js";
export type { Index, IndexDefinition, IndexField, IndexInfo } from "./layers/indexes.js";
export type { LabelCondition, Selection, SeriesQuery } from "./layers/selection.js";
export type {
  DeleteSamplesOptions,
  Retention,
  RetentionGrace,
  RetentionRemoval,
  SeriesCollection,
  SeriesCollectionInfo,
  SeriesPage,
  SetRetentionOptions,
} from "./layers/series.js";
export type { TextDefinition, TextIndex, TextIndexInfo } from "./layers/text.js";
export { type Bytes, decodeInt, encodeInt } from "./model/bytes.js";
export type { Bounds, Change } from "./model/change.js";
export type { DatabaseCopy, DatabaseInfo, DatabaseSettings, EtcdRoutes } from "./model/database.js";
export {
  CalamusError,
  ConnectError,
  NotCommittedError,
  OutcomeUnknownError,
  PositionLostError,
  ReadError,
} from "./model/errors.js";
export { type Guard, guard } from "./model/guard.js";
export {
  type AddOptions,
  type Operation,
  op,
  type PageOptions,
  type PutOptions,
} from "./model/op.js";
export type { CallOptions, Certificates, ClientOptions } from "./model/options.js";
export type { Paged } from "./model/paged.js";
export { formatPosition, type Position, parsePosition } from "./model/position.js";
export type {
  IndexPage,
  IndexQuery,
  IndexValue,
  SearchOptions,
  TextMatch,
  TextMatches,
} from "./model/queries.js";
export type { KeyRange } from "./model/range.js";
export type { Committed, Entry, KeyValues, Lifetime, OpResult, ReadInfo } from "./model/results.js";
export type { Appended, Labels, Rollup, Sample, Series, SeriesSamples } from "./model/samples.js";
export type { Transaction } from "./run/transaction.js";
