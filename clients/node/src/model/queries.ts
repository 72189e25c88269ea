/** Queries of secondary and text indexes, and their answers. */

import type * as pb from "../proto.js";
import { EMPTY, toBytes, toText, toUint32, treeName } from "./bytes.js";
import { warningsOf, warnOnce } from "./notices.js";
import { nextPageOf, PAGE_ITEMS, Paged, type PageRequest, pageLimit } from "./paged.js";
import type { Entry } from "./results.js";

/** `null` also matches a missing field and an empty array. A `bigint` keeps all its digits. */
export type IndexValue = null | boolean | number | bigint | string;

/**
 * Which documents to read. The bounds concern the field after those of `equal`. A range with one
 * bound ends with the type of that bound: `{ lt: 5 }` finds no null.
 */
export interface IndexQuery extends PageRequest {
  /** The values of the leading fields. */
  equal?: readonly IndexValue[];
  gt?: IndexValue;
  gte?: IndexValue;
  lt?: IndexValue;
  lte?: IndexValue;
  /** Reverses the order, which is that of the index and then that of the keys. */
  reverse?: boolean;
  /** Omits the values and the versions. */
  keysOnly?: boolean;
}

export interface IndexPage {
  readonly entries: Entry[];
  /** Undefined after the last page. An earlier page may be short, or even empty. */
  readonly nextPage: Buffer | undefined;
  /** Why the answer may miss what it is meant to find. Absent if nothing is known. */
  readonly warnings?: string[];
}

export interface SearchOptions {
  /** The most matches: 1 to 1,000. The default is 10. They have about 1 MiB at most. */
  limit?: number;
  /** Skips so many better matches, up to 10,000. */
  offset?: number;
  /** Takes the query as words without operators, so that `DO NOT DISTURB` excludes nothing. */
  plain?: boolean;
  /** Omits the values and the versions. */
  keysOnly?: boolean;
}

export interface TextMatch extends Entry {
  /** BM25. A higher score is better. */
  readonly score: number;
}

export interface TextMatches {
  /** The best first. */
  readonly matches: TextMatch[];
  /** All documents that match, whatever the limit and the offset. */
  readonly total: number;
  /** Why the answer may miss what it is meant to find. Absent if nothing is known. */
  readonly warnings?: string[];
}

/** The message that asks for one page. */
export function toIndexQuery(tree: string, index: string, query: IndexQuery): pb.IndexQuery {
  const { equal = [], reverse = false, keysOnly = false, page = EMPTY } = query;
  if (!Array.isArray(equal)) throw new TypeError("equal is not an array; pass [value]");
  return {
    tree: treeName(tree),
    index: toText("an index's name", index),
    equal: equal.map((value) => toJson("equal", value)),
    lower: toBound(query, "gt", "gte"),
    upper: toBound(query, "lt", "lte"),
    reverse,
    keysOnly,
    limit: Math.min(pageLimit(query.limit), PAGE_ITEMS),
    page: toBytes(page),
  };
}

function toBound(query: IndexQuery, exclusive: "gt" | "lt", inclusive: "gte" | "lte") {
  const [field, second] = [exclusive, inclusive].filter((name) => query[name] !== undefined);
  if (second) throw new TypeError(`the query has both ${field} and ${second}; pass one of them`);
  return field && { value: toJson(field, query[field]), exclusive: field === exclusive };
}

/** `JSON.stringify` alone would turn NaN into null, and refuse a bigint. */
function toJson(field: string, value: unknown): string {
  if (typeof value === "string") return JSON.stringify(value);
  const isNumber = typeof value === "bigint" || Number.isFinite(value);
  if (isNumber || value === null || typeof value === "boolean") return String(value);
  throw new TypeError(`${field} has ${value}; pass null, a boolean, a finite number or a string`);
}

export function toIndexPage(page: pb.IndexPage | undefined): IndexPage {
  return {
    entries: page?.entries ?? [],
    nextPage: nextPageOf(page?.nextPage),
    ...warningsOf(page),
  };
}

export function toTextQuery(
  tree: string,
  index: string,
  query: string,
  options: SearchOptions,
): pb.TextQuery {
  return {
    tree: treeName(tree),
    index: toText("an index's name", index),
    query: options.plain ? quoteWords(query) : query,
    limit: pageLimit(options.limit),
    offset: toUint32("offset", options.offset ?? 0),
    keysOnly: options.keysOnly ?? false,
  };
}

function quoteWords(text: string): string {
  const words = text.match(/[^\s"“”„*]+/g) ?? [];
  return words.map((word) => `"${word}"`).join(" ");
}

export function toTextMatches(found: pb.TextMatches | undefined): TextMatches {
  const { matches = [], total = 0n } = found ?? {};
  return {
    matches: matches.flatMap(({ entry, score }) => (entry ? [{ ...entry, score }] : [])),
    total: Number(total),
    ...warningsOf(found),
  };
}

/** The documents of all pages. Later changes to `query` have no effect on them. */
export function documentsOf(
  query: IndexQuery,
  readPage: (query: IndexQuery) => Promise<IndexPage>,
): Paged<Entry> {
  const kept = structuredClone(query);
  return new Paged({
    limit: kept.limit,
    first: kept.page,
    async read(page, limit) {
      const { entries, nextPage, warnings = [] } = await readPage({ ...kept, page, limit });
      for (const warning of warnings) warnOnce(warning);
      return { items: entries, next: nextPage };
    },
  });
}
