/**
 * A fair lock with a fencing number, by the same recipe as in the other clients.
 *
 * Each contender takes a lease, and writes the key `NAME/<lease id in 16 hex digits>` with it. The
 * key with the lowest version holds the lock, and that version is the fencing number. Each of the
 * others watches the key before its own, so a release wakes one contender.
 *
 * A lease serves one attempt only. So a delayed copy of the write cannot join the queue again.
 */

import type { Cluster } from "../discovery/cluster.js";
import { type Bytes, toBytes } from "../model/bytes.js";
import {
  asWriteError,
  type CalamusError,
  Failure,
  hasReason,
  ignore,
  isTemporary,
  NotCommittedError,
  PositionLostError,
} from "../model/errors.js";
import { type Guard, guard } from "../model/guard.js";
import { op } from "../model/op.js";
import type { CallOptions } from "../model/options.js";
import type { Position } from "../model/position.js";
import { onlyKey } from "../model/range.js";
import type { Entry } from "../model/results.js";
import { childOf, sleep } from "../model/time.js";
import { Lease, RETRY_DELAY_MS, reasonOf } from "./lease.js";
import { get } from "./reads.js";
import { Scan } from "./scan.js";
import { Watch } from "./watch.js";
import { CLEAN_UP_MS, txn } from "./writes.js";

export interface LockOptions {
  /** If the holder dies, the next contender gets the lock after this time: 1 s to 30 days. */
  ttlMs: number;
  /** Limits only the taking of the lease. To limit the wait, pass `AbortSignal.timeout(ms)`. */
  timeoutMs?: number;
  /** Leaves the queue, with the reason `aborted`. It has no effect once the lock is held. */
  signal?: AbortSignal;
  /** Tells other contenders and operators who this is. */
  description?: string;
  /** Gets the contenders ahead of this one before each wait, the holder first. */
  onWait?: (ahead: Contender[]) => void;
}

/** A client that holds a lock or waits for it. */
export interface Contender {
  readonly key: Buffer;
  readonly leaseId: bigint;
  /** The fencing number that it has or will get. */
  readonly fence: bigint;
  readonly description: string;
}

/** The key of the value that an election's contender proclaims. */
export function valueKey(key: Buffer): Buffer {
  return Buffer.concat([key, toBytes("/value")]);
}

export function lockLost(): CalamusError {
  const message = "the lock's key was deleted or overwritten, so another client may hold the lock";
  return new Failure("lock_lost", message).to(NotCommittedError, "take it again");
}

/** The keys of one lock. */
export class Queue {
  readonly prefix: Buffer;

  constructor(
    readonly cluster: Cluster,
    readonly tree: string,
    name: Bytes,
  ) {
    this.prefix = Buffer.concat([toBytes(name), toBytes("/")]);
  }

  /** All entries under the prefix, and the contenders among them, the holder first. */
  async read({ timeoutMs, signal }: CallOptions) {
    const scan = new Scan(this.cluster, this.tree, { prefix: this.prefix }, { timeoutMs, signal });
    try {
      const entries = await scan.toArray();
      const contenders = entries.flatMap((entry) => this.#contender(entry) ?? []);
      contenders.sort((a, b) => Number(a.fence - b.fence));
      return { entries, contenders, position: scan.info.position };
    } catch (error) {
      if (hasReason(error, "no_such_tree")) return { entries: [], contenders: [] };
      throw error;
    }
  }

  /** Waits for the lock. In an election, `value` is the value to proclaim. */
  async acquire(options: LockOptions, value?: Buffer): Promise<Lock> {
    const lease = await Lease.grant(this.cluster, options);
    const key = Buffer.concat([this.prefix, toBytes(lease.id.toString(16).padStart(16, "0"))]);
    const waiting = childOf(options.signal, lease.signal);
    const joining = { ...options, signal: waiting.signal };
    try {
      await this.#join(key, lease, joining, value);
      const fence = await this.#waitForTurn(key, joining);
      if (lease.remainingMs() === 0) throw lease.signal.reason;
      return new Lock(this, key, fence, lease);
    } catch (error) {
      const loss: CalamusError | undefined = lease.signal.reason;
      await lease.revoke({ timeoutMs: CLEAN_UP_MS }).catch(ignore);
      if (loss) throw new NotCommittedError(loss.message, loss.reason, loss.node);
      throw asWriteError(error);
    } finally {
      waiting.abort();
    }
  }

  /** Takes the lock only if it is free. */
  async tryAcquire(options: LockOptions): Promise<Lock | undefined> {
    const taken = new Error("the lock is taken");
    const onWait = () => {
      throw taken;
    };
    try {
      return await this.acquire({ ...options, onWait });
    } catch (error) {
      if (error === taken) return undefined;
      throw error;
    }
  }

  /** Waits for a change to a key after a position. */
  async changed(key: Buffer, from: Position | undefined, signal?: AbortSignal): Promise<void> {
    const options = { from, signal, keysOnly: true };
    const watch = await Watch.open(this.cluster, this.tree, onlyKey(key), options);
    await watch.next().finally(() => watch.close());
  }

  /** Keys of a lock `NAME/OTHER` and proclaimed values share the prefix, but are longer. */
  #contender({ key, value, version }: Entry): Contender | undefined {
    const id = key.toString("latin1", this.prefix.length);
    if (!/^[0-9a-f]{16}$/i.test(id)) return undefined;
    return { key, leaseId: BigInt(`0x${id}`), fence: version, description: value.toString() };
  }

  async #join(key: Buffer, lease: Lease, options: LockOptions, value?: Buffer): Promise<void> {
    const { description = "", signal } = options;
    const puts = [op.put(this.tree, key, description, { lease })];
    if (value) puts.push(op.put(this.tree, valueKey(key), value, { lease }));
    const when = [guard.missing(this.tree, key)];
    try {
      await txn(this.cluster, puts, { when, signal, idempotent: true });
    } catch (error) {
      // With that reason, an earlier attempt has written the key.
      if (!hasReason(error, "guards_after_unknown")) throw error;
    }
  }

  /** Returns the fencing number. */
  async #waitForTurn(key: Buffer, { signal, onWait }: LockOptions): Promise<bigint> {
    for (;;) {
      try {
        const { contenders, position } = await this.read({ signal });
        const place = contenders.findIndex((contender) => contender.key.equals(key));
        const own = contenders[place];
        const before = contenders[place - 1];
        if (!own) throw lockLost();
        if (!before) return own.fence;
        onWait?.(contenders.slice(0, place));
        await this.changed(before.key, position, signal);
      } catch (error) {
        if (!isTemporary(error) && !(error instanceof PositionLostError)) throw error;
        await sleep(RETRY_DELAY_MS, signal);
      }
    }
  }
}

/**
 * A lock that this client holds. A process can stall beyond its lease without noticing. So guard
 * each write with `guard()`, and pass `fence` to other systems.
 */
export class Lock implements AsyncDisposable {
  readonly #queue: Queue;
  #loss?: AbortController;

  constructor(
    queue: Queue,
    /** The key that stands for this holder. */
    readonly key: Buffer,
    /** A number that is higher for each later holder. It is the version of `key`. */
    readonly fence: bigint,
    /** Keys that are written with this lease end with the lock. */
    readonly lease: Lease,
  ) {
    this.#queue = queue;
  }

  /** A guard that holds only as long as this lock is held. */
  guard(): Guard {
    return guard.version(this.#queue.tree, this.key, "==", this.fence);
  }

  /** Aborts once another client may hold the lock. Its first use opens a watch. */
  get signal(): AbortSignal {
    // Each use of the lease's signal checks the clock.
    const leaseLoss = this.lease.signal;
    if (!this.#loss) {
      this.#loss = childOf(leaseLoss);
      void this.#watchKey(this.#loss);
    }
    return this.#loss.signal;
  }

  /** Waits for `signal`, and returns why: as `Lease.lost`, or `lock_lost` if the key is gone. */
  lost(): Promise<CalamusError> {
    return reasonOf(this.signal);
  }

  /** Releases the lock. If this throws, the lock is released after its time to live. */
  release(options: CallOptions = {}): Promise<void> {
    return this.lease.revoke(options);
  }

  /** Releases the lock. Never throws. */
  [Symbol.asyncDispose](): Promise<void> {
    return this.lease[Symbol.asyncDispose]();
  }

  async #watchKey(loss: AbortController): Promise<void> {
    const { cluster, tree } = this.#queue;
    const { signal } = loss;
    while (!signal.aborted) {
      try {
        const { entry, info } = await get(cluster, tree, this.key, { signal });
        if (entry?.version !== this.fence) break;
        await this.#queue.changed(this.key, info.position, signal);
      } catch (error) {
        if (hasReason(error, "no_such_tree")) break;
        await sleep(RETRY_DELAY_MS, signal);
      }
    }
    loss.abort(lockLost());
  }
}
