/**
 * Notices work that the body of `run` has left behind.
 *
 * The transaction refuses all use once the body has returned. A commit of the earlier writes would
 * then be half a transaction. Such work shows itself by waiting for a read, or by a late call.
 */

import { setImmediate } from "node:timers/promises";
import { Failure, ignore, NotCommittedError } from "../model/errors.js";

export const ENDED = new Failure(
  "transaction_ended",
  "the transaction's attempt has ended; use it only inside `run`, and await all work that uses it",
);

/** A promise that knows whether any code waits for it. `await` calls the `then` of a subclass. */
class Read<T> extends Promise<T> {
  #hasWaiter = false;
  /** The results of `catch`, through which code may wait too. */
  readonly #caught: Read<unknown>[] = [];

  get isAwaited(): boolean {
    return this.#hasWaiter || this.#caught.some((read) => read.isAwaited);
  }

  /** A plain promise would compare as NaN, and be stored as "[object Promise]" or "{}". */
  [Symbol.toPrimitive](): never {
    throw new TypeError("a read of a transaction is used as a value, but is a promise; await it");
  }

  toJSON(): never {
    return this[Symbol.toPrimitive]();
  }

  // biome-ignore lint/suspicious/noThenProperty: it is a promise
  override then<Value = T, Recovered = never>(
    onValue?: ((value: T) => Value | PromiseLike<Value>) | null,
    onError?: ((error: unknown) => Recovered | PromiseLike<Recovered>) | null,
  ): Promise<Value | Recovered> {
    const next = super.then(onValue, onError) as Read<Value | Recovered>;
    if (onValue) this.#hasWaiter = true;
    else this.#caught.push(next);
    return next;
  }
}

export class Work {
  hasEnded = false;
  wasUsedLate = false;
  /** The reads that have not ended before the body. */
  readonly #open = new Set<Read<unknown>>();

  checkOpen(): void {
    if (!this.hasEnded) return;
    this.wasUsedLate = true;
    throw ENDED.to(NotCommittedError);
  }

  track<T>(running: Promise<T>): Promise<T> {
    const read = new Read<T>((resolve, reject) => running.then(resolve, reject));
    // A failover fails all running reads, and the body may await only the first of them. The others
    // must not end the process as unhandled rejections.
    read.catch(ignore);
    const close = () => {
      if (!this.hasEnded) this.#open.delete(read);
    };
    this.#open.add(read);
    running.then(close, close);
    return read;
  }

  /** Whether the ended body has left no work. A read whose result nothing waits for is none. */
  async isComplete(): Promise<boolean> {
    // Work that waits for no input gets its turn.
    await setImmediate();
    return !this.wasUsedLate && ![...this.#open].some((read) => read.isAwaited);
  }
}
