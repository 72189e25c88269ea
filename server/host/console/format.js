// Numbers, sizes and times for people.

import { escape, utf8 } from "./bytes.js";

/** @typedef {number | bigint} Amount */

/** Stands for a number that is not known. */
export const NONE = "–";

/** @param {Amount} amount */
export const count = (amount) => amount.toLocaleString("en-US");

/** @type {(amount: Amount, one: string, many?: string) => string} */
export const counted = (amount, one, many = `${one}s`) => `${count(amount)} ${Number(amount) === 1 ? one : many}`;

/** @param {Amount} bytes */
export function size(bytes) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  let [value, unit] = [Number(bytes), 0];
  for (; value >= 1000 && unit + 1 < units.length; unit++) value /= 1024;
  return `${value.toFixed(unit > 0 && value < 100 ? 1 : 0)} ${units[unit]}`;
}

/**
 * Rounds up, so that a rare event is not shown as 0.
 * @param {number} perSecond
 */
export const rate = (perSecond) =>
  perSecond < 10_000 ? count(Math.ceil(perSecond)) : `${Math.round(perSecond / 1000)}k`;

/** @param {Amount} amount in seconds */
export function duration(amount) {
  const seconds = Number(amount);
  if (seconds === 0) return "0 s";
  if (seconds < 1) return `${(seconds * 1000).toFixed(seconds < 0.001 ? 2 : seconds < 0.01 ? 1 : 0)} ms`;
  if (seconds < 120) return `${Math.round(seconds)} s`;
  if (seconds < 7200) return `${Math.round(seconds / 60)} min`;
  return seconds < 172_800 ? `${Math.round(seconds / 3600)} h` : `${Math.round(seconds / 86_400)} days`;
}

/**
 * A percentile, which is 0 while there are no calls.
 * @param {number | undefined} seconds
 */
export const latency = (seconds) => (seconds ? duration(seconds) : NONE);

/**
 * A text from elsewhere, with escapes for the characters that would hide or reorder it.
 * @param {string} text
 */
export const visible = (text) => escape(utf8.encode(text));

/** A tree's name, in the notation of keys. */
export const treeName = visible;

/** @param {unknown} error */
export const messageOf = (error) => (error instanceof Error ? error.message : String(error));
