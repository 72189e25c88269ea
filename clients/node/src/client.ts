import { Databases } from "./api/databases.js";
import { deleteRange } from "./api/delete-range.js";
import { Election } from "./api/election.js";
import * as leases from "./api/lease.js";
import { type Contender, type Lock, type LockOptions, Queue } from "./api/lock.js";
import type { ListValuesOptions, ReadOptions, TreeInfo } from "./api/reads.js";
import * as reads from "./api/reads.js";
import { Scan, type ScanOptions } from "./api/scan.js";
import { Session, type SessionOptions } from "./api/session.js";
import { Watch, type WatchOptions } from "./api/watch.js";
import { type TxnOptions, txn } from "./api/writes.js";
import { Cluster } from "./discovery/cluster.js";
import { Tries } from "./discovery/tries.js";
import { LayerCalls } from "./layers/calls.js";
import { Counters, listCounterCollections } from "./layers/counters.js";
import { Index, type IndexInfo, listIndexes } from "./layers/indexes.js";
import {
  listSeriesCollections,
  SeriesCollection,
  type SeriesCollectionInfo,
} from "./layers/series.js";
import { listTextIndexes, TextIndex, type TextIndexInfo } from "./layers/text.js";
import { type Bytes, treeName } from "./model/bytes.js";
import { ConnectError, Failure, ignore, OutcomeUnknownError, ReadError } from "./model/errors.js";
import { type AddOptions, type Operation, op, type PutOptions } from "./model/op.js";
import type { CallOptions, ClientOptions } from "./model/options.js";
import { type KeyRange, rangeToDelete } from "./model/range.js";
import {
  type Committed,
  type Entry,
  integerOf,
  type KeyValues,
  type Lifetime,
  type ReadInfo,
} from "./model/results.js";
import { within } from "./model/time.js";
import { Runner } from "./run/runner.js";
import type { Transaction } from "./run/transaction.js";
import { parseEndpoints } from "./transport/channel.js";

/**
 * A client of one cluster. Share it in a process.
 *
 * Reads throw `ReadError`, with the reason `no_such_tree` if the tree is missing. Writes throw
 * `NotCommittedError` or `OutcomeUnknownError`.
 */
export class Client implements AsyncDisposable {
  readonly #cluster: Cluster;
  readonly #runner: Runner;
  readonly #layers: LayerCalls;
  readonly #maxAgeMs?: number;

  private constructor(cluster: Cluster, maxAgeMs?: number) {
    this.#cluster = cluster;
    this.#runner = new Runner(cluster);
    this.#layers = new LayerCalls(cluster, this.#runner, maxAgeMs);
    this.#maxAgeMs = maxAgeMs;
  }

  /**
   * Connects to a cluster. One HOST:PORT is enough, and a string may list several with commas.
   * Throws `ConnectError` if no node answers in time, or the credentials are refused.
   */
  static async connect(
    endpoints: string | readonly string[],
    options: ClientOptions = {},
  ): Promise<Client> {
    const cluster = new Cluster(parseEndpoints(endpoints), options);
    const limit = cluster.limit(options);
    // Without the list of members, the client still works with the addresses that it has.
    const learnMembers = () => within(cluster.router.learning, limit).catch(ignore);
    try {
      await new Tries(cluster, "repeatable", limit).run(learnMembers);
      return new Client(cluster, options.maxAgeMs);
    } catch (caught) {
      cluster.nodes.close();
      throw Failure.from(caught).to(ConnectError);
    }
  }

  /**
   * Runs `body` as a serializable transaction that commits at most once, and returns its value.
   * The body runs again after a conflict or a failover, so it must have no other effects.
   *
   * If the body throws, nothing commits. After `timeoutMs` no further attempt begins, and a
   * `NotCommittedError` names the key that conflicted. `OutcomeUnknownError` means that the commit
   * was aborted, lost its session, or had no answer within the client's timeout.
   *
   * It fails with `unawaited_work` if it sees unawaited work write. The README says what it can see.
   */
  run<T>(body: (txn: Transaction) => T | PromiseLike<T>, options: CallOptions = {}): Promise<T> {
    return this.#runner.run(body, options);
  }

  /** Runs operations atomically. A failed guard is no error: see `guardsHeld`. */
  txn(operations: readonly Operation[], options: TxnOptions = {}): Promise<Committed> {
    return txn(this.#cluster, operations, options);
  }

  /** Writes a value, and creates the tree if it is missing. */
  async put(
    tree: string,
    key: Bytes,
    value: Bytes,
    options: PutOptions & TxnOptions = {},
  ): Promise<Committed> {
    const { ttlMs, lease, treeMustExist } = options;
    const put = op.put(tree, key, value, { ttlMs, lease, treeMustExist });
    return txn(this.#cluster, [put], options);
  }

  /** Adds to an integer, and returns the sum. A missing key counts as 0. */
  async add(
    tree: string,
    key: Bytes,
    amount: bigint | number,
    options: AddOptions & CallOptions = {},
  ): Promise<bigint> {
    const add = op.add(tree, key, amount, { ttlMs: options.ttlMs });
    const { results } = await txn(this.#cluster, [add], options);
    if (results[0]?.kind === "add") return results[0].value;
    throw new Failure("bad_answer", "the response has no sum; read the key").to(
      OutcomeUnknownError,
    );
  }

  /** Deletes a key, if it exists. */
  async delete(tree: string, key: Bytes, options: TxnOptions = {}): Promise<Committed> {
    return this.txn([op.delete(tree, key)], options);
  }

  /**
   * Deletes a range of any size without blocking other writers, and returns the number of keys.
   * Unlike `op.deleteRange` it is not atomic: it runs in parts, each with its own timeout. After an
   * error, the earlier parts stay deleted.
   */
  async deleteRange(tree: string, range: KeyRange, options: CallOptions = {}): Promise<number> {
    return deleteRange(this.#cluster, treeName(tree), rangeToDelete(range), options);
  }

  /** Reads a key. Returns undefined if it is missing. */
  async get(tree: string, key: Bytes, options: ReadOptions = {}): Promise<Entry | undefined> {
    const { entry } = await this.getWithInfo(tree, key, options);
    return entry;
  }

  /** Reads an integer. A missing key counts as 0, and another value throws `not_an_integer`. */
  async getInt(tree: string, key: Bytes, options: ReadOptions = {}): Promise<bigint> {
    return integerOf(await this.get(tree, key, options), ReadError);
  }

  /** Reads a key, and reports which state the read saw. */
  getWithInfo(
    tree: string,
    key: Bytes,
    options: ReadOptions = {},
  ): Promise<{ entry: Entry | undefined; info: ReadInfo }> {
    return reads.get(this.#cluster, tree, key, this.#withMaxAge(options));
  }

  /** Reports how long a key has to live. A missing tree counts as empty. */
  lifetime(tree: string, key: Bytes, options: CallOptions = {}): Promise<Lifetime> {
    return reads.lifetime(this.#cluster, tree, key, options);
  }

  /** Reads a range from one snapshot, with `for await` or `toArray()`. */
  scan(tree: string, range: KeyRange = {}, options: ScanOptions = {}): Scan {
    return new Scan(this.#cluster, tree, range, this.#withMaxAge(options));
  }

  /** Counts the keys of a range, without reading them. */
  count(tree: string, range: KeyRange = {}, options: ReadOptions = {}): Promise<number> {
    return reads.count(this.#cluster, tree, range, this.#withMaxAge(options));
  }

  /** Lists the trees, except the system trees. */
  trees(options: ReadOptions = {}): Promise<TreeInfo[]> {
    return reads.trees(this.#cluster, this.#withMaxAge(options));
  }

  /**
   * Lists a multi-value tree in ascending order. Each page of about 1 MiB has its own snapshot, and
   * a key whose values span pages appears once for each.
   */
  listValues(
    tree: string,
    keys: KeyRange = {},
    options: ListValuesOptions = {},
  ): AsyncGenerator<KeyValues, void> {
    return reads.listValues(this.#cluster, tree, keys, this.#withMaxAge(options));
  }

  /** Returns a handle to a secondary index of a tree. It makes no call. */
  index(tree: string, name: string): Index {
    return new Index(this.#layers, tree, name);
  }

  /** Lists the secondary indexes of a tree, or of all trees that this user may read. */
  listIndexes(tree = "", options: ReadOptions = {}): Promise<IndexInfo[]> {
    return listIndexes(this.#layers, tree, options);
  }

  /** Returns a handle to a text index of a tree. It makes no call. */
  textIndex(tree: string, name: string): TextIndex {
    return new TextIndex(this.#layers, tree, name);
  }

  /** Lists the text indexes of a tree, or of all trees that this user may read. */
  listTextIndexes(tree = "", options: ReadOptions = {}): Promise<TextIndexInfo[]> {
    return listTextIndexes(this.#layers, tree, options);
  }

  /** Returns a handle to a collection of counters. It makes no call. */
  counters(collection: string): Counters {
    return new Counters(this.#layers, collection);
  }

  /** Lists the names of the collections of counters. */
  listCounterCollections(options: ReadOptions = {}): Promise<string[]> {
    return listCounterCollections(this.#layers, options);
  }

  /** Returns a handle to a collection of time series. It makes no call. */
  series(collection: string): SeriesCollection {
    return new SeriesCollection(this.#layers, collection);
  }

  /** Lists the collections of time series that this user may read. */
  listSeriesCollections(options: ReadOptions = {}): Promise<SeriesCollectionInfo[]> {
    return listSeriesCollections(this.#layers, options);
  }

  /** Watches a range, or all trees if `tree` is empty. It includes each commit after it returns. */
  watch(tree: string, range: KeyRange = {}, options: WatchOptions = {}): Promise<Watch> {
    return Watch.open(this.#cluster, tree, range, options);
  }

  /** Opens a session. Close it after use, because a cluster has room for only 10,000. */
  session(options: SessionOptions = {}): Promise<Session> {
    return Session.open(this.#cluster, options);
  }

  /** Continues from `Session.state`. Throws `TypeError` if it is not of this cluster. */
  resume(state: string): Session {
    return Session.resume(this.#cluster, state);
  }

  /** Takes a lease, and starts to renew it. */
  lease(options: leases.LeaseOptions): Promise<leases.Lease> {
    return leases.Lease.grant(this.#cluster, options);
  }

  /** Describes a lease. Returns undefined if it has ended. */
  describeLease(id: bigint, options: CallOptions = {}): Promise<leases.LeaseInfo | undefined> {
    return leases.describeLease(this.#cluster, id, options);
  }

  /** Lists the leases that this user may describe, by ascending id. */
  listLeases(options: CallOptions = {}): Promise<leases.ListedLease[]> {
    return leases.listLeases(this.#cluster, options);
  }

  /** Ends a lease, if it exists, and deletes its keys. Its holder notices at the next renewal. */
  revokeLease(id: bigint, options: CallOptions = {}): Promise<void> {
    return leases.revokeLease(this.#cluster, id, options);
  }

  /**
   * Waits for the lock `name`, whose keys are in `tree`. Contenders get it in the order of their
   * arrival. It throws as a write if it is refused or aborted, or loses its lease while it waits.
   */
  async lock(tree: string, name: Bytes, options: LockOptions): Promise<Lock> {
    return new Queue(this.#cluster, tree, name).acquire(options);
  }

  /** As `lock`, but returns undefined instead of waiting. */
  async tryLock(
    tree: string,
    name: Bytes,
    options: Omit<LockOptions, "onWait">,
  ): Promise<Lock | undefined> {
    return new Queue(this.#cluster, tree, name).tryAcquire(options);
  }

  /** The holder of a lock, followed by those that wait for it. */
  async contenders(tree: string, name: Bytes, options: CallOptions = {}): Promise<Contender[]> {
    const { contenders } = await new Queue(this.#cluster, tree, name).read(options);
    return contenders;
  }

  /** Returns a handle to the election `name`, whose keys are in `tree`. It makes no call. */
  election(tree: string, name: Bytes): Election {
    return new Election(new Queue(this.#cluster, tree, name));
  }

  /** Returns a handle with which a client of `default` manages the others. It makes no call. */
  databases(): Databases {
    return new Databases(this.#cluster);
  }

  /** The addresses that the client knows now. It makes no call. */
  topology(): { clusterId: string; leader?: string; members: string[]; standbys: string[] } {
    const { clusterId, elected, members, standbys } = this.#cluster.nodes;
    const leader = elected.leader || undefined;
    return { clusterId, leader, members: [...members], standbys: [...standbys] };
  }

  /** Fails all running calls and watches, and leaves leases and locks to expire. Never throws. */
  async close(): Promise<void> {
    await this.#runner.close();
    this.#cluster.nodes.close();
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  #withMaxAge<T extends ReadOptions>(options: T): T {
    return { ...options, maxAgeMs: options.maxAgeMs ?? this.#maxAgeMs };
  }
}
