// JSON is laid out token by token, never from parsed values: large numbers, repeated names and escapes stay as written.

import { h } from "./dom.js";

const TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|[{[]\s*[}\]]|[{}[\],:]|[^\s{}[\],:"]+/g;
const SCALAR = /("[^"\\]*(?:\\.[^"\\]*)*":?|[\w.+-]+)/;

/** Deeper levels are not indented further, so that the result is at most a fixed multiple of the input. */
const DEEPEST = 20;

/** @param {string} text */
export function isJson(text) {
  try {
    JSON.parse(text);
    return true;
  } catch {
    return false;
  }
}

/** @param {string} json */
export function indent(json) {
  let depth = 0;
  const newLine = (/** @type {number} */ change) => `\n${"  ".repeat(Math.min((depth += change), DEEPEST))}`;
  const pieces = (json.match(TOKEN) ?? []).map((token) => {
    if (token === "{" || token === "[") return token + newLine(1);
    if (token === "}" || token === "]") return newLine(-1) + token;
    if (token === ",") return token + newLine(0);
    if (token === ":") return ": ";
    return /^[{[]/.test(token) ? token.replace(/\s/g, "") : token;
  });
  return pieces.join("");
}

/** @param {string} indented the result of `indent`, or its beginning */
export function highlight(indented) {
  const kind = (/** @type {string} */ token) =>
    token.endsWith(":") ? "name" : token.startsWith('"') ? "string" : "literal";
  return indented.split(SCALAR).map((part, at) => (at % 2 ? h("span", { class: `json-${kind(part)}` }, part) : part));
}
