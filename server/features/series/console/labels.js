// The labels of a series as text, and the filter that selects by them. Both are written as in Prometheus.

import { unescape, utf8 } from "./bytes.js";
import { visible } from "./format.js";

/** @typedef {{name: string, value: string}} Label */
/** @typedef {Label & {operator?: string}} Matcher */

const METRIC = "__name__";

/** @type {Record<string, string>} */
const OPERATORS = {
  "=": "OPERATOR_EQUAL",
  "!=": "OPERATOR_NOT_EQUAL",
  "=~": "OPERATOR_MATCHES",
  "!~": "OPERATOR_NOT_MATCHES",
};

const QUOTED = String.raw`"(?:[^"\\]|\\.)*"`;
const NAME = String.raw`${QUOTED}|[^\s,{}"=!~]+`;
const VALUE = String.raw`${QUOTED}|[^\s,{}"]+`;
const CONDITION = new RegExp(String.raw`^(${NAME})(?:\s*(=~|!~|!=|=(?!~))\s*(${VALUE}))?`, "u");
const SEPARATORS = /^[\s,{}]+/;

/** @param {string} text */
const quoted = (text) => `"${visible(text).replaceAll('"', '\\"')}"`;

/** @param {string} name */
const quotedIfNeeded = (name) => (/^[\p{L}\p{N}_:.-]+$/u.test(name) ? name : quoted(name));

/** @param {string} word */
function unquoted(word) {
  if (!word.startsWith('"')) return word;
  const escaped = word.slice(1, -1).replace(/\\./gu, (pair) => (pair === '\\"' ? '"' : pair));
  return utf8.decode(unescape(escaped));
}

/**
 * Such as `temperature{city="Oslo"}`. It is also a valid filter.
 * @param {Label[]} labels
 */
export function nameOf(labels) {
  const metric = labels.find(({ name }) => name === METRIC);
  const others = labels.filter((label) => label !== metric);
  const pairs = others.map(({ name, value }) => `${quotedIfNeeded(name)}=${quoted(value)}`);
  const braces = `{${pairs.join(", ")}}`;
  if (!metric) return braces;
  return quotedIfNeeded(metric.value) + (others.length ? braces : "");
}

/**
 * Braces, commas and most quotes may be left out. Throws if the text is no filter.
 * @type {(filter: string) => Matcher[]}
 */
export function parseFilter(filter) {
  const matchers = [];
  let rest = filter.replace(SEPARATORS, "");
  while (rest) {
    const found = CONDITION.exec(rest);
    if (!found) throw new Error(`“Labels” is not valid from “${rest}” on. Write conditions such as city="Oslo".`);
    const [condition, name, sign, value] = found;
    if (sign) matchers.push({ name: unquoted(name), operator: OPERATORS[sign], value: unquoted(value) });
    else matchers.push({ name: METRIC, value: unquoted(name) });
    rest = rest.slice(condition.length).replace(SEPARATORS, "");
  }
  return matchers;
}
