/** Answers that a node gives page by page. */

import { toUint32, toWhole } from "./bytes.js";

/** The most items that a node returns for one operation or one read of a snapshot. */
export const PAGE_ITEMS = 1000;

export interface PageRequest {
  /** The most items to return. */
  limit?: number;
  /** Continues at the `nextPage` of the same query. */
  page?: Uint8Array;
}

/** On the wire, a limit of 0 asks for the node's default. */
export function pageLimit(limit: number | undefined): number {
  if (limit === 0) throw new RangeError("the limit of a page is 0; pass 1 or more");
  return toUint32("limit", limit ?? 0);
}

/** On the wire, the last page has an empty token. */
export function nextPageOf(token: Buffer | undefined): Buffer | undefined {
  return token?.length ? token : undefined;
}

export interface PageSource<Item, Cursor> {
  /** The most items of all pages together. */
  limit?: number;
  first?: Cursor;
  /** `counted` is how much of the limit the page uses. The default is one for each item. */
  read(
    cursor: Cursor | undefined,
    limit: number,
  ): Promise<{ items: Item[]; next?: Cursor; counted?: number }>;
}

/**
 * An answer that you read with `for await` or `toArray()`. A page is read only when it is needed,
 * and has its own snapshot and timeout. So an item that changes meanwhile may be missed or repeated.
 */
export class Paged<Item, Cursor = unknown> implements AsyncIterable<Item> {
  readonly #source: PageSource<Item, Cursor>;

  constructor(source: PageSource<Item, Cursor>) {
    this.#source = source;
  }

  /** Reads all items into memory. */
  async toArray(): Promise<Item[]> {
    const pages: Item[][] = [];
    for await (const page of this.#pages()) pages.push(page);
    return pages.flat();
  }

  async *[Symbol.asyncIterator](): AsyncGenerator<Item, void> {
    for await (const page of this.#pages()) yield* page;
  }

  async *#pages(): AsyncGenerator<Item[], void> {
    let wanted = toWhole("limit", this.#source.limit ?? Infinity);
    let cursor = this.#source.first;
    while (wanted > 0) {
      const { items, next, counted = items.length } = await this.#source.read(cursor, wanted);
      yield items;
      if (next === undefined) return;
      wanted -= counted;
      cursor = next;
    }
  }
}
