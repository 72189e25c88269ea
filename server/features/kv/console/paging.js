// Reads a tree one page at a time. A page keeps only the beginning of each value, and large values end it early.

import { after, before, clip, from } from "./spans.js";

/** @typedef {import("./spans.js").Span} Span */
/** @typedef {{key: Uint8Array, version: bigint, size: number, beginning: Uint8Array}} Row */
/** @typedef {{tree: string, spans: Span[], consistency: string}} Query the spans are sorted */
/**
 * The first or, in reverse, the last page within the bounds. Only a multi-value tree needs the `earlier` page.
 * @typedef {{bounds: Span, reverse: boolean, earlier?: Cursor}} Cursor
 */
/** @typedef {{rows: Row[], previous?: Cursor, next?: Cursor, isMultiValue?: boolean}} Page */

const PAGE_ROWS = 50;
const PAGE_BYTES = 8 << 20;
const BEGINNING_BYTES = 200;

/**
 * @param {import("./rpc.js").Connection} connection
 * @param {Query} query
 * @param {Cursor} cursor
 * @returns {Promise<Page>}
 */
export async function readPage(connection, { tree, spans, consistency }, cursor) {
  /** @type {(cursor: Cursor, limit: number, keys_only: boolean) => Promise<Row[]>} */
  async function scan({ bounds, reverse }, limit, keys_only) {
    const [rows, ranges] = [/** @type {Row[]} */ ([]), clip(spans, bounds)];
    let bytes = 0;
    for (const range of reverse ? ranges.reverse() : ranges) {
      const request = { tree, range, reverse, keys_only, consistency, limit: limit - rows.length };
      for await (const { entries } of connection.stream("Kv/Scan", request)) {
        for (const { key, value, version } of entries) {
          // These are copies, because a view would keep the whole response alive.
          rows.push({ key: key.slice(), version, size: value.length, beginning: value.slice(0, BEGINNING_BYTES) });
          if ((bytes += value.length) >= PAGE_BYTES) return rows;
        }
      }
      if (rows.length === limit) break;
    }
    return rows;
  }
  const ifAny = async (/** @type {Cursor} */ cursor) => ((await scan(cursor, 1, true)).length ? cursor : undefined);

  const rows = await scan(cursor, PAGE_ROWS, false);
  if (cursor.reverse) rows.reverse();
  // An empty page has its neighbours on the other side of its bounds.
  const { start, end } = cursor.bounds;
  const last = rows.at(-1);
  const [previous, next] = await Promise.all([
    last || start.length ? ifAny({ bounds: before(rows[0]?.key ?? start), reverse: true }) : undefined,
    last || end.length ? ifAny({ bounds: last ? after(last.key) : from(end), reverse: false }) : undefined,
  ]);
  return { rows, previous, next };
}
