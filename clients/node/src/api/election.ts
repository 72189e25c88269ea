/**
 * An election: a lock whose holder publishes a value, such as its address.
 *
 * The value has a key of its own, so that a new value does not change the fencing number.
 */

import { isDeepStrictEqual } from "node:util";
import { type Bytes, EMPTY, toBytes } from "../model/bytes.js";
import { PositionLostError } from "../model/errors.js";
import { op } from "../model/op.js";
import type { CallOptions } from "../model/options.js";
import { type Lock, type LockOptions, lockLost, type Queue, valueKey } from "./lock.js";
import { Watch } from "./watch.js";
import { txn } from "./writes.js";

/** The leader of an election, as others see it. */
export interface Leader {
  readonly key: Buffer;
  readonly fence: bigint;
  /** The value that it last proclaimed. */
  readonly value: Buffer;
}

/** A named election. Created by `Client.election`. */
export class Election {
  readonly #queue: Queue;

  constructor(queue: Queue) {
    this.#queue = queue;
  }

  /** Waits until this client leads, and publishes `value`. It throws as `Client.lock`. */
  async campaign(value: Bytes, options: LockOptions): Promise<Leadership> {
    return new Leadership(this.#queue, await this.#queue.acquire(options, toBytes(value)));
  }

  /** The current leader, if there is one. Throws `ReadError`. */
  async leader(options: CallOptions = {}): Promise<Leader | undefined> {
    const { entries, contenders } = await this.#queue.read(options);
    const [first] = contenders;
    if (!first) return undefined;
    const published = valueKey(first.key);
    const value = entries.find((entry) => entry.key.equals(published))?.value ?? EMPTY;
    return { key: first.key, fence: first.fence, value };
  }

  /**
   * Yields the current leader, and then each other leader or value. Undefined means that none
   * leads. States that pass quickly may be skipped. Throws `ReadError`.
   */
  async *observe(options: CallOptions = {}): AsyncGenerator<Leader | undefined, void> {
    const { cluster, tree, prefix } = this.#queue;
    let reported: Leader | undefined | "nothing" = "nothing";
    for (;;) {
      // The watch begins before the read, so it reports every change after that read.
      const watch = await Watch.open(cluster, tree, { prefix }, { ...options, keysOnly: true });
      try {
        for (;;) {
          const leader = await this.leader(options);
          if (!isDeepStrictEqual(leader, reported)) yield leader;
          reported = leader;
          await watch.next();
        }
      } catch (error) {
        if (!(error instanceof PositionLostError)) throw error;
      } finally {
        watch.close();
      }
    }
  }
}

/** This client's leadership. Created by `Election.campaign`. */
export class Leadership implements AsyncDisposable {
  readonly #queue: Queue;

  constructor(
    queue: Queue,
    /** The lock of the leadership, with its guard, fencing number and signal. */
    readonly lock: Lock,
  ) {
    this.#queue = queue;
  }

  /** Publishes a new value. It throws as `Client.txn`, with `lock_lost` if another may lead. */
  async proclaim(value: Bytes, options: CallOptions = {}): Promise<void> {
    const { cluster, tree } = this.#queue;
    const put = op.put(tree, valueKey(this.lock.key), value, { lease: this.lock.lease });
    const { guardsHeld } = await txn(cluster, [put], { ...options, when: [this.lock.guard()] });
    if (!guardsHeld) throw lockLost();
  }

  /** Lets the next contender lead. It throws as `Lock.release`. */
  resign(options: CallOptions = {}): Promise<void> {
    return this.lock.release(options);
  }

  /** Resigns. Never throws. */
  [Symbol.asyncDispose](): Promise<void> {
    return this.lock[Symbol.asyncDispose]();
  }
}
