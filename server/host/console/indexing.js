// What the views of secondary and text indexes share.

import { escape } from "./bytes.js";
import { badge, h, notice, small } from "./dom.js";
import { count, counted, size, visible } from "./format.js";

/** @typedef {import("./dom.js").Child} Child */
/** @typedef {import("./protobuf.js").Message} Message */

const BEGINNING_BYTES = 240;
const SHOWN_BYTES = 1 << 16;

/** @param {Message} index */
export const namesOf = ({ definition }) => ({ tree: definition.tree, index: definition.name });

/** @param {Message} index */
export const isBuilding = ({ status }) => status.state === "STATE_BUILDING";

/** @param {Message} index */
export const isReady = ({ status }) => status.state === "STATE_READY";

/** @type {(index: Message) => Child[]} */
export const describeStatus = (index) => [...describeState(index), ...describeWarnings(index.status)];

/** @type {(message: Message) => Child[]} */
export const describeWarnings = ({ warnings }) =>
  warnings.map((/** @type {string} */ text) => small(badge("warn", "warning"), ` ${visible(text)}`));

/** @type {(index: Message) => Child[]} */
function describeState(index) {
  const { built_keys, tree_keys, skipped, bytes } = index.status;
  const keys = counted(tree_keys, "key");
  if (isBuilding(index)) {
    const progress = h("progress", { "aria-label": "Build", value: Number(built_keys), max: Number(tree_keys) });
    return [small(badge("warn", "building"), ` · ${count(built_keys)} of ${keys}`), progress];
  }
  if (!isReady(index)) return [small(badge("bad", "failed"))];
  return [small(badge("good", "ready"), ` · ${keys} · ${size(bytes)}`, skipped > 0 && ` · ${count(skipped)} skipped`)];
}

/** @param {Message} index */
export function whyNotReady(index) {
  if (isBuilding(index)) return notice("quiet", "This index is being built. You can query it as soon as it is ready.");
  return notice(
    "bad",
    h("strong", {}, "The build has failed."),
    h("p", {}, visible(index.status.failure)),
    h("p", {}, "Remove that cause. Then create the index again, with the same definition."),
  );
}

/**
 * A long document shows its beginning until the user opens it.
 * @param {Uint8Array} value
 */
export function preview(value) {
  if (value.length <= BEGINNING_BYTES) return escape(value);
  const content = h("div", {}, beginningOf(value, SHOWN_BYTES));
  const summary = h("summary", {}, h("span", {}, beginningOf(value, BEGINNING_BYTES)));
  return h("details", { class: "document" }, summary, content, small(`${size(value.length)} in all`));
}

/**
 * Cuts between two characters of UTF-8.
 * @type {(value: Uint8Array, mostBytes: number) => string}
 */
function beginningOf(value, mostBytes) {
  if (value.length <= mostBytes) return escape(value);
  const end = value.subarray(0, mostBytes + 1).findLastIndex((byte) => (byte & 0xc0) !== 0x80);
  return `${escape(value.subarray(0, end > 0 ? end : mostBytes))}…`;
}
