// Times and values as text, and the axes of a plot. Times are milliseconds since 1970, and are shown in UTC.

import { roundUp } from "./charts.js";

/** @typedef {{at: number, text: string}} Tick */
/** @typedef {{low: number, high: number, ticks: Tick[]}} Axis */

const SECOND = 1000;
const MINUTE = 60 * SECOND;
export const HOUR = 60 * MINUTE;
export const DAY = 24 * HOUR;
const MONTH = 30 * DAY;

/** The distances between ticks from a second to a fortnight. Longer ones follow the calendar. */
const TIME_STEPS = [
  ...[1, 2, 5, 15, 30].map((seconds) => seconds * SECOND),
  ...[1, 2, 5, 15, 30].map((minutes) => minutes * MINUTE),
  ...[1, 3, 6, 12].map((hours) => hours * HOUR),
  ...[1, 2, 7, 14].map((days) => days * DAY),
];
const VALUE_TICKS = 7;
const FIRST_DATE = "0000-01-01T00:00:00.000Z";

/**
 * Such as "2024-03-01 12:30". Seconds and milliseconds appear unless they are 0.
 * @param {number} time
 */
export function formatTime(time) {
  const iso = new Date(time).toISOString();
  return iso.replace("T", " ").replace(/((:00)?\.000)?Z$/, "");
}

/**
 * Reads a time down to any of its parts. Throws an error that names the field.
 * @type {(field: string, typed: string) => number | undefined}
 */
export function parseTime(field, typed) {
  const text = typed.trim();
  if (!text) return undefined;
  const beginning = text.replace(" ", "T").replace(/Z$/, "");
  const iso = beginning + FIRST_DATE.slice(beginning.length);
  const date = new Date(iso);
  const endsWithPart = /(^\d{4}|[-T:]\d\d|\.\d+)$/.test(beginning);
  // The comparison refuses a 30 February, which `Date` takes for a day in March.
  if (endsWithPart && date.toJSON() === iso) return date.getTime();
  throw new Error(`“${field}” is not a time. Write it in UTC, such as 2024-03-01 or 2024-03-01 12:30.`);
}

/** @param {number} value */
export function formatValue(value, digits = 6) {
  if (value === 0) return "0";
  const isPlain = Math.abs(value) >= 1e-4 && Math.abs(value) < 1e9;
  const wholeDigits = isPlain ? Math.abs(value).toFixed(0).length : 0;
  const maximumSignificantDigits = Math.max(digits, wholeDigits);
  return value.toLocaleString("en-US", { notation: isPlain ? "standard" : "scientific", maximumSignificantDigits });
}

/**
 * 0 at the low end, and 1 at the high end. Halves cannot overflow when they are subtracted.
 * @type {(axis: Axis, at: number) => number}
 */
export const shareOf = ({ low, high }, at) => (at / 2 - low / 2) / (high / 2 - low / 2);

/** @type {(step: number, low: number, high: number) => number[]} */
function multiples(step, low, high) {
  const first = Math.ceil(low / step);
  const length = Math.floor(high / step) - first + 1;
  return Array.from({ length }, (_, at) => (first + at) * step);
}

/**
 * An axis with some margin around two finite values.
 * @type {(least: number, most: number) => Axis}
 */
export function valueAxis(least, most) {
  const magnitude = Math.max(Math.abs(least), Math.abs(most));
  let margin = most / 20 - least / 20;
  // Ticks need values that a double can tell apart.
  if (margin <= magnitude * 1e-14) margin = magnitude / 10;
  if (margin < 1e-300) margin = 1;
  const low = Math.max(least - margin, -Number.MAX_VALUE);
  const high = Math.min(most + margin, Number.MAX_VALUE);
  const step = roundUp(high / VALUE_TICKS - low / VALUE_TICKS);
  return { low, high, ticks: multiples(step, low, high).map((at) => ({ at, text: formatValue(at, 15) })) };
}

/** @type {(first: number, last: number, mostTicks: number) => Axis} */
export function timeAxis(first, last, mostTicks) {
  const margin = first < last ? 0 : MINUTE;
  const [low, high] = [first - margin, last + margin];
  const leastStep = Math.max(1, (high - low) / mostTicks);
  const step = leastStep < SECOND ? roundUp(leastStep) : TIME_STEPS.find((step) => step >= leastStep);
  const ticks = step ? multiples(step, low, high).map(clockTick) : monthTicks(low, high, leastStep / MONTH);
  return { low, high, ticks };
}

/**
 * Midnight shows the date.
 * @param {number} at
 */
function clockTick(at) {
  const [date, clock] = formatTime(at).split(" ");
  return { at, text: at % DAY === 0 ? date : clock };
}

/** @type {(low: number, high: number, leastMonths: number) => Tick[]} */
function monthTicks(low, high, leastMonths) {
  const step = [1, 2, 3, 6].find((months) => months >= leastMonths) ?? 12 * roundUp(leastMonths / 12);
  const monthOf = (/** @type {Date} */ date) => 12 * date.getUTCFullYear() + date.getUTCMonth();
  const months = multiples(step, monthOf(new Date(low - 1)) + 1, monthOf(new Date(high)));
  const pattern = step < 12 ? "YYYY-MM" : "YYYY";
  return months.map((month) => {
    const at = new Date(0).setUTCFullYear(0, month);
    return { at, text: formatTime(at).slice(0, pattern.length) };
  });
}
