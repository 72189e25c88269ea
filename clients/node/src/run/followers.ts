/**
 * Follows the code that receives a read after the body has returned, through its further waits.
 *
 * Promise hooks slow the whole process, so they are on only from such a read until the commit.
 * Other code of the same turn may be followed too. That delays the commit, and never fails it.
 */

import { nextTick } from "node:process";
import { setImmediate } from "node:timers/promises";
import v8 from "node:v8";

export class Followers {
  /** The `await`s and `then`s of that code which have not ended. */
  readonly #waits = new Set<Promise<unknown>>();
  #isTheirTurn = false;
  #hasStopped = false;
  #removeHooks?: ReturnType<typeof v8.promiseHooks.createHook>;

  get areWaiting(): boolean {
    return this.#waits.size > 0;
  }

  /** Resolves in a new turn of the event loop, and follows all code that runs in it. */
  async nextTurn(): Promise<void> {
    await setImmediate();
    if (this.#hasStopped) return;
    this.#removeHooks ??= v8.promiseHooks.createHook({
      init: (promise, parent) => {
        if (this.#isTheirTurn && parent !== undefined) this.#waits.add(promise);
      },
      before: (promise) => {
        if (this.#waits.delete(promise)) this.#followTurn();
      },
      settled: (promise) => this.#waits.delete(promise),
    });
    this.#followTurn();
  }

  stop(): void {
    this.#hasStopped = true;
    this.#removeHooks?.();
    this.#waits.clear();
  }

  #followTurn(): void {
    this.#isTheirTurn = true;
    // A tick that a microtask requests comes after all microtasks.
    nextTick(() => {
      this.#isTheirTurn = false;
    });
  }
}
