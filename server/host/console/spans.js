// Ranges of keys.

import { compare, concat } from "./bytes.js";

/**
 * The keys k with start <= k < end. An empty end is no bound, as in the protocol.
 * @typedef {{start: Uint8Array, end: Uint8Array}} Span
 */

const OPEN = new Uint8Array();
/** A bound may be no longer than a key. */
const LONGEST_KEY = 2048;

/** @type {Span} */
export const ALL = { start: OPEN, end: OPEN };

/** @type {(key: Uint8Array) => Span} */
export const from = (key) => ({ start: key, end: OPEN });

/** @type {(key: Uint8Array) => Span} */
export function after(key) {
  if (key.length < LONGEST_KEY) return from(concat([key, Uint8Array.of(0)]));
  const { end } = withPrefix(key);
  return end.length ? from(end) : { start: key, end: key };
}

/** @type {(key: Uint8Array) => Span} */
export const before = (key) => ({ start: OPEN, end: key });

/** @type {(prefix: Uint8Array) => Span} */
export function withPrefix(prefix) {
  const end = prefix.slice(0, prefix.findLastIndex((byte) => byte < 0xff) + 1);
  if (end.length) end[end.length - 1]++;
  return { start: prefix, end };
}

/** @type {(span: Span, key: Uint8Array) => boolean} */
const endsAfter = ({ end }, key) => end.length === 0 || compare(key, end) < 0;

/** @type {(span: Span, key: Uint8Array) => boolean} */
export const contains = (span, key) => compare(span.start, key) <= 0 && endsAfter(span, key);

/**
 * The parts of `spans` that lie within `bounds`.
 * @type {(spans: Span[], bounds: Span) => Span[]}
 */
export const clip = (spans, bounds) =>
  spans
    .map(({ start, end }) => ({
      start: compare(start, bounds.start) > 0 ? start : bounds.start,
      end: end.length > 0 && endsAfter(bounds, end) ? end : bounds.end,
    }))
    .filter((span) => endsAfter(span, span.start));

/**
 * The same keys as sorted spans with gaps between them.
 * @param {Span[]} spans
 */
export function merge(spans) {
  /** @type {Span[]} */
  const merged = [];
  for (const { start, end } of spans.toSorted((a, b) => compare(a.start, b.start))) {
    const last = merged.at(-1);
    if (!last || (last.end.length > 0 && compare(last.end, start) < 0)) merged.push({ start, end });
    else if (end.length === 0 || !endsAfter(last, end)) last.end = end;
  }
  return merged;
}

/** @param {Span[]} merged */
export const isAll = (merged) => merged.some(({ start, end }) => start.length === 0 && end.length === 0);
