/** Waiting and cancellation. Each `end` is a time in milliseconds on the clock of `now`. */

import { performance } from "node:perf_hooks";
import { Failure, ignore } from "./errors.js";

/** `setTimeout` fires at once for a longer delay. */
export const MAX_DELAY_MS = 2 ** 31 - 1;

/** What ends a wait. */
export interface Limit {
  readonly end: number;
  readonly signal?: AbortSignal;
}

export function now(): number {
  return performance.now();
}

export function leftMs(end: number): number {
  return Math.min(Math.max(end - now(), 0), MAX_DELAY_MS);
}

/** Each signal gets one listener, because Node warns of more than ten. */
const listeners = new WeakMap<AbortSignal, Set<() => void>>();

/** Calls `listener` once the signal has aborted. Returns a function that stops listening. */
export function onAbort(signal: AbortSignal | undefined, listener: () => void): () => void {
  if (!signal) return ignore;
  if (signal.aborted) {
    listener();
    return ignore;
  }
  const all = listeners.get(signal) ?? new Set();
  if (!listeners.has(signal)) {
    listeners.set(signal, all);
    signal.addEventListener("abort", () => {
      for (const each of all) each();
    });
  }
  all.add(listener);
  return () => all.delete(listener);
}

/** A controller that also aborts with any of `parents`. Abort it to detach it from them. */
export function childOf(...parents: (AbortSignal | undefined)[]): AbortController {
  const child = new AbortController();
  for (const parent of parents) {
    const detach = onAbort(parent, () => child.abort(parent?.reason));
    onAbort(child.signal, detach);
  }
  return child;
}

/** Returns early, without an error, if the signal aborts. */
export async function sleep(delayMs: number, signal?: AbortSignal): Promise<void> {
  const woken = Promise.withResolvers<void>();
  const timer = setTimeout(woken.resolve, Math.min(delayMs, MAX_DELAY_MS));
  const detach = onAbort(signal, woken.resolve);
  await woken.promise;
  clearTimeout(timer);
  detach();
}

/** Waits for shared work, which continues if the limit ends the wait with a `Failure`. */
export async function within<T>(
  work: Promise<T>,
  limit: Limit,
  message = "no node answered in time; check `calamus cluster status`",
): Promise<T> {
  const result = Promise.withResolvers<T>();
  const expire = () => result.reject(new Failure("timeout", message, { retryable: true }));
  const timer = setTimeout(expire, leftMs(limit.end));
  const detach = onAbort(limit.signal, () => result.reject(Failure.aborted(limit.signal)));
  work.then(result.resolve, result.reject);
  try {
    return await result.promise;
  } finally {
    clearTimeout(timer);
    detach();
  }
}
