/** Lets the reads of a transaction see its own writes. */

import { encodeInt, fitsInt64 } from "../model/bytes.js";
import { Failure, NotCommittedError } from "../model/errors.js";
import { contains } from "../model/range.js";
import { type Entry, integerOf } from "../model/results.js";
import type * as pb from "../proto.js";

/** What a transaction has done to a key. It never changes, so a read can keep it while it waits. */
export interface Own {
  readonly key: Buffer;
  /** The key's value before the adds. */
  readonly base: Buffer | "deleted" | "stored";
  readonly adds: readonly bigint[];
}

/** A key that exists for the transaction, with its entry in the snapshot. */
export interface Row {
  readonly own: Own;
  readonly stored?: Entry;
}

/** Latin-1 maps each byte to one character. */
function idOf(key: Buffer): string {
  return key.toString("latin1");
}

/** The writes to one tree. */
export class Overlay {
  constructor(
    private readonly keys = new Map<string, Own>(),
    /** Deleted ranges. Each of `keys` is newer than the ranges that contain it. */
    private readonly cleared: pb.Range[] = [],
  ) {}

  get isEmpty(): boolean {
    return this.keys.size === 0 && this.cleared.length === 0;
  }

  get(key: Buffer): Own {
    const written = this.keys.get(idOf(key));
    if (written) return written;
    const isCleared = this.cleared.some((range) => contains(range, key));
    return { key, base: isCleared ? "deleted" : "stored", adds: [] };
  }

  set(key: Buffer, base: Buffer | "deleted"): void {
    this.keys.set(idOf(key), { key, base, adds: [] });
  }

  add(key: Buffer, amount: bigint): void {
    const own = this.get(key);
    this.keys.set(idOf(key), { ...own, adds: [...own.adds, amount] });
  }

  clear(range: pb.Range): void {
    for (const [id] of this.#within(range)) this.keys.delete(id);
    this.cleared.push(range);
  }

  /** A copy for a scan of `range`, which later writes do not change. */
  copy(range: pb.Range): Overlay {
    return new Overlay(new Map(this.#within(range)), [...this.cleared]);
  }

  /** The keys that exist in `range`, in ascending order, if the snapshot has `entries` there. */
  merge(range: pb.Range, entries: Entry[]): Row[] {
    const rows = new Map<string, Row>();
    for (const [id, own] of this.#within(range)) rows.set(id, { own });
    for (const stored of entries) rows.set(idOf(stored.key), { own: this.get(stored.key), stored });
    return [...rows.values()]
      .filter(({ own }) => own.base !== "deleted" || own.adds.length > 0)
      .sort((a, b) => a.own.key.compare(b.own.key));
  }

  #within(range: pb.Range): [string, Own][] {
    return [...this.keys].filter(([, own]) => contains(range, own.key));
  }
}

/** The entry as the commit would leave it. Throws `not_an_integer` or `overflow` as that would. */
export function entryOf({ own, stored }: Row): Entry | undefined {
  // The caller gets copies, which it may change.
  const key = Buffer.from(own.key);
  let entry = own.base === "stored" ? stored : undefined;
  if (typeof own.base !== "string") entry = { key, value: Buffer.from(own.base), version: 0n };
  if (own.adds.length === 0) return entry;

  let sum = integerOf(entry, NotCommittedError);
  for (const amount of own.adds) {
    sum += amount;
    if (!fitsInt64(sum)) {
      const message = `adding ${amount} to "${key}" exceeds 64 bits; use another key`;
      throw new Failure("overflow", message).to(NotCommittedError);
    }
  }
  return { key, value: encodeInt(sum), version: 0n };
}
