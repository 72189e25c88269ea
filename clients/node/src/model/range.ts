/** Ranges of keys. */

import { inspect } from "node:util";
import type * as pb from "../proto.js";
import { type Bytes, EMPTY, toBytes } from "./bytes.js";

/** The keys with a prefix, or from `start` up to but not including `end`. `{}` has all keys. */
export type KeyRange =
  { prefix: Bytes; start?: never; end?: never } | { prefix?: never; start?: Bytes; end?: Bytes };

const LOWEST_KEY = Buffer.of(0);

/** It is strict, because a range with a misspelt field would cover the whole tree. */
export function toRange(range: KeyRange): pb.Range {
  if (!isRange(range)) {
    throw new TypeError(`${inspect(range)} is not a range; pass { prefix }, { start, end } or {}`);
  }
  const prefix = toBytes(range.prefix ?? EMPTY);
  const start = toBytes(range.start ?? EMPTY);
  // No key is below an empty end, but on the wire that end means no bound.
  const end = range.end?.length === 0 ? LOWEST_KEY : toBytes(range.end ?? EMPTY);
  return { prefix, start, end };
}

/** Also refuses a bound without a value, because an unset variable would delete too much. */
export function rangeToDelete(range: KeyRange): pb.Range {
  const checked = toRange(range);
  for (const [name, bound] of Object.entries(range)) {
    if (bound === undefined || bound === null) {
      throw new TypeError(`the ${name} of a range to delete is ${bound}; omit it for no bound`);
    }
  }
  return checked;
}

function isRange(range: KeyRange): boolean {
  if (Object.prototype.toString.call(range) !== "[object Object]") return false;
  const hasPrefix = range.prefix !== undefined && range.prefix !== null;
  const allowed = hasPrefix ? ["prefix"] : ["start", "end"];
  return Object.keys(range).every((field) => allowed.includes(field));
}

export function onlyKey(key: Buffer): KeyRange {
  return { start: key, end: Buffer.concat([key, LOWEST_KEY]) };
}

export function contains({ prefix, start, end }: pb.Range, key: Buffer): boolean {
  if (prefix.length > 0) return prefix.equals(key.subarray(0, prefix.length));
  return key.compare(start) >= 0 && (end.length === 0 || key.compare(end) < 0);
}
