import { type Bytes, keyIn, toBytes, toInt64, toWhole, treeName } from "../model/bytes.js";
import { Failure, NotCommittedError } from "../model/errors.js";
import { extension } from "../model/extension.js";
import {
  type AddOptions,
  type Operation,
  op,
  type PageOptions,
  type PutOptions,
} from "../model/op.js";
import { PAGE_ITEMS } from "../model/paged.js";
import {
  documentsOf,
  type IndexQuery,
  type SearchOptions,
  type TextMatches,
  toIndexPage,
  toIndexQuery,
  toTextMatches,
  toTextQuery,
} from "../model/queries.js";
import { type KeyRange, rangeToDelete, toRange } from "../model/range.js";
import { type Entry, integerOf } from "../model/results.js";
import type { SeriesSamples } from "../model/samples.js";
import type * as pb from "../proto.js";
import { entryOf, Overlay, type Row } from "./overlay.js";
import type { Snapshot } from "./snapshot.js";
import type { Work } from "./work.js";

/**
 * One attempt of `Client.run`, on plain trees. A missing tree is empty.
 *
 * A read sees one snapshot, and the writes that were made before the read was called. Reads throw
 * `NotCommittedError`: let it pass, and `run` decides whether to try again.
 */
export class Transaction {
  readonly #work: Work;
  readonly #snapshot: Snapshot;
  readonly #writes: Operation[];
  readonly #overlays = new Map<string, Overlay>();

  constructor(work: Work, snapshot: Snapshot, writes: Operation[]) {
    this.#work = work;
    this.#snapshot = snapshot;
    this.#writes = writes;
  }

  /** Reads a key. Returns undefined if it is missing. */
  get(tree: string, key: Bytes): Promise<Entry | undefined> {
    return this.#work.track(this.#get(tree, key));
  }

  /** Reads an integer. A missing key counts as 0, and another value throws `not_an_integer`. */
  getInt(tree: string, key: Bytes): Promise<bigint> {
    return this.#work.track(
      this.#get(tree, key).then((entry) => integerOf(entry, NotCommittedError)),
    );
  }

  /** Reads a range. Any change to the part that was read conflicts, also a new key. */
  scan(tree: string, range: KeyRange = {}, options: PageOptions = {}): Promise<Entry[]> {
    return this.#work.track(this.#scan(tree, range, options));
  }

  /** Counts the keys of a range. Only an insert or a delete conflicts. */
  count(tree: string, range: KeyRange = {}): Promise<number> {
    return this.#work.track(this.#count(tree, range));
  }

  /**
   * As `Index.query`. A document that enters, leaves or changes the answer conflicts. An index cannot
   * show own writes, so after a write to the same tree it fails with `query_after_write`.
   */
  query(tree: string, index: string, query: IndexQuery = {}): Promise<Entry[]> {
    return this.#work.track(this.#query(tree, index, query));
  }

  /**
   * As `TextIndex.search`. A change of the matches, their order or their total conflicts. It must
   * come before any write to the tree, as `query` must.
   */
  search(
    tree: string,
    index: string,
    query: string,
    options: SearchOptions = {},
  ): Promise<TextMatches> {
    return this.#work.track(this.#search(tree, index, query, options));
  }

  /** Writes a value at the commit. */
  put(tree: string, key: Bytes, value: Bytes, options: PutOptions = {}): void {
    this.#work.checkWritable();
    const overlay = this.#overlay(tree);
    this.#writes.push(op.put(tree, key, value, options));
    overlay.set(toBytes(key), toBytes(value));
  }

  /** Adds to an integer at the commit. Unless the key is read, that conflicts with nothing. */
  add(tree: string, key: Bytes, amount: bigint | number, options: AddOptions = {}): void {
    this.#work.checkWritable();
    const overlay = this.#overlay(tree);
    this.#writes.push(op.add(tree, key, amount, options));
    overlay.add(toBytes(key), toInt64(amount));
  }

  /** Deletes a key at the commit, if it exists. */
  delete(tree: string, key: Bytes): void {
    this.#work.checkWritable();
    const value = keyIn(tree, key);
    this.#overlay(tree).set(value.key, "deleted");
    this.#writes.push(extension({ $case: "discard", value }));
  }

  /** Deletes a range at the commit. */
  deleteRange(tree: string, range: KeyRange): void {
    this.#work.checkWritable();
    const value = { tree, range: rangeToDelete(range) };
    this.#overlay(tree).clear(value.range);
    this.#writes.push(extension({ $case: "discardRange", value }));
  }

  /** Adds to a counter at the commit. That conflicts with nothing. */
  addToCounter(collection: string, name: string, amount: bigint | number): void {
    this.#work.checkWritable();
    this.#writes.push(op.addToCounter(collection, name, amount));
  }

  /** Appends samples at the commit. That conflicts with nothing. */
  appendSamples(collection: string, series: Iterable<SeriesSamples>): void {
    this.#work.checkWritable();
    this.#writes.push(op.appendSamples(collection, series));
  }

  #overlay(tree: string): Overlay {
    this.#work.checkReadable();
    const overlay = this.#overlays.get(treeName(tree)) ?? new Overlay();
    this.#overlays.set(tree, overlay);
    return overlay;
  }

  async #get(tree: string, key: Bytes): Promise<Entry | undefined> {
    const own = this.#overlay(tree).get(toBytes(key));
    if (own.base !== "stored") return entryOf({ own });
    const keys = { $case: "key", value: own.key } as const;
    const request = { tree, keys, limit: 0, reverse: false, keysOnly: false };
    const { entries } = await this.#snapshot.read(request);
    return entryOf({ own, stored: entries[0] });
  }

  async #scan(tree: string, range: KeyRange, options: PageOptions): Promise<Entry[]> {
    const entries: Entry[] = [];
    for await (const rows of this.#pages(tree, range, options)) {
      for (const row of rows) {
        const entry = entryOf(row);
        if (entry) entries.push(entry);
      }
    }
    return entries;
  }

  async #count(tree: string, range: KeyRange): Promise<number> {
    let count = 0;
    for await (const rows of this.#pages(tree, range, { keysOnly: true })) count += rows.length;
    return count;
  }

  #checkUnwritten(tree: string, index: string): void {
    if (this.#overlay(tree).isEmpty) return;
    const message = `the index "${index}" cannot show this transaction's writes to "${tree}"`;
    const advice = "query before the first write to that tree";
    throw new Failure("query_after_write", message).to(NotCommittedError, advice);
  }

  async #search(tree: string, index: string, query: string, options: SearchOptions) {
    this.#checkUnwritten(tree, index);
    const keys = { $case: "search", value: toTextQuery(tree, index, query, options) } as const;
    const request = { tree, keys, limit: 0, reverse: false, keysOnly: false };
    const { found } = await this.#snapshot.read(request);
    return toTextMatches(found);
  }

  async #query(tree: string, index: string, query: IndexQuery): Promise<Entry[]> {
    this.#checkUnwritten(tree, index);
    const documents = documentsOf(query, async (part) => {
      const keys = { $case: "query", value: toIndexQuery(tree, index, part) } as const;
      const request = { tree, keys, limit: 0, reverse: false, keysOnly: false };
      return toIndexPage(await this.#snapshot.read(request));
    });
    return documents.toArray();
  }

  async *#pages(
    tree: string,
    range: KeyRange,
    options: PageOptions & { keysOnly?: boolean },
  ): AsyncGenerator<Row[]> {
    const reverse = Boolean(options.reverse);
    const keysOnly = Boolean(options.keysOnly);
    let rest: pb.Range | undefined = toRange(range);
    const overlay = this.#overlay(tree).copy(rest);
    let wanted = toWhole("limit", options.limit ?? Infinity);
    // Pages grow while own deletes hide their entries, so that each of those costs no round trip.
    let hidden = 0;
    while (rest && wanted > 0) {
      const keys: pb.SnapshotRequest["keys"] = { $case: "range", value: rest };
      const limit = Math.min(Math.max(wanted, hidden), PAGE_ITEMS);
      const page = await this.#snapshot.read({ tree, keys, limit, reverse, keysOnly });
      const covered = page.check.keys?.$case === "range" ? page.check.keys.value : rest;
      const rows = overlay.merge(covered, page.entries);
      if (reverse) rows.reverse();
      yield rows.slice(0, wanted);
      wanted -= rows.length;
      hidden += Math.max(page.entries.length - rows.length, 0);
      rest = page.rest;
    }
  }
}
