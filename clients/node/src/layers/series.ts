/**
 * Collections of time series.
 *
 * An append is repeated after an unknown outcome, because it writes the same values again. A delete,
 * a drop or a change of the retention is not.
 */

import { isDeepStrictEqual } from "node:util";
import type { ReadOptions } from "../api/reads.js";
import { txn } from "../api/writes.js";
import { checkFields, collectionName, EMPTY, toWhole } from "../model/bytes.js";
import { extension } from "../model/extension.js";
import type { CallOptions } from "../model/options.js";
import { nextPageOf, Paged } from "../model/paged.js";
import {
  type Appended,
  type Part,
  type Series,
  type SeriesSamples,
  split,
  toSeries,
  toSeriesMessage,
} from "../model/samples.js";
import type * as pb from "../proto.js";
import { rpc } from "../transport/methods.js";
import { type LayerCalls, missingResult } from "./calls.js";
import { type Selection, type SeriesQuery, selectionToDelete, toSeriesQuery } from "./selection.js";

/** A larger append gets a call of its own, so that it does not delay the shared stream. */
const STREAMED_BYTES = 16 << 10;

/**
 * How long data is kept; undefined or 0 for ever. It counts back from the earlier of the clock and
 * the collection's newest sample.
 */
export interface Retention {
  samplesMs?: number;
  /** At least as long as the samples. */
  rollupsMs?: number;
}

export interface SeriesPage {
  /** In the order of their creation. The last one may continue on the next page. */
  readonly series: Series[];
  /** Undefined after the last page. An earlier page may be short, or even empty. */
  readonly nextPage: Buffer | undefined;
}

export interface SeriesCollectionInfo {
  readonly name: string;
  readonly retention: Retention;
  readonly series: number;
  /** The samples in compressed blocks, and those that wait to be folded. Queries see both. */
  readonly foldedSamples: number;
  readonly unfoldedSamples: number;
  /** The size of all its pages, and of those that hold blocks. */
  readonly bytes: number;
  readonly blockBytes: number;
  /** The latest time that was ever written. */
  readonly newestMs: number | undefined;
}

/** A collection of time series, which the first append creates. `Client.series` returns it. */
export class SeriesCollection {
  readonly #calls: LayerCalls;
  readonly collection: string;

  constructor(calls: LayerCalls, collection: string) {
    this.#calls = calls;
    this.collection = collectionName(collection);
  }

  /**
   * Writes samples, in any order and number. The last write for a time wins, so the call is safe to
   * repeat. More than 10,000 series, 100,000 samples or about 2 MiB are written in parts, each with
   * its own timeout. After an error, the earlier parts stay.
   */
  async append(series: Iterable<SeriesSamples>, options: CallOptions = {}): Promise<Appended> {
    let tooOld = 0;
    for (const part of split([...series].map(toSeriesMessage))) {
      const appended = await this.#appendPart(part, options);
      tooOld += appended.tooOld;
    }
    return { tooOld };
  }

  /**
   * Reads series, in the order of their creation. `for await` yields a long series in several
   * pieces, and `toArray()` joins them. Fails with `bad_query`.
   */
  query(query: SeriesQuery = {}, options: ReadOptions = {}): Paged<Series> {
    const kept = structuredClone(query);
    const read = async (page: Uint8Array | undefined, limit: number) => {
      const { series, nextPage } = await this.queryPage({ ...kept, page, limit }, options);
      return { items: series, next: nextPage, counted: countItems(series) };
    };
    return new PagedSeries({ limit: kept.limit, first: kept.page, read });
  }

  /** Reads one page of about 1 MiB at most. Pass its `nextPage` as `page` to continue. */
  async queryPage(query: SeriesQuery = {}, options: ReadOptions = {}): Promise<SeriesPage> {
    const request = toSeriesQuery(this.collection, query);
    const { series, nextPage } = await this.#calls.read(rpc.querySeries, request, options);
    return { series: series.map(toSeries), nextPage: nextPageOf(nextPage) };
  }

  /**
   * Deletes the selected samples, corrects their rollups, and returns their number. It runs in
   * parts, each with its own timeout. After an error, the earlier parts stay deleted.
   */
  async delete(selected: Selection, options: CallOptions = {}): Promise<number> {
    const selection = selectionToDelete(this.collection, selected);
    let deleted = 0;
    let page = EMPTY;
    do {
      const part = await this.#calls.once(rpc.deleteSamples, { selection, page }, options);
      this.#calls.cluster.noteTxn(part.txn);
      deleted += Number(part.deleted);
      page = part.nextPage;
    } while (page.length > 0);
    return deleted;
  }

  /** Sets how long data is kept, and creates the collection if it is missing. */
  async setRetention(
    retention: Retention,
    options: CallOptions = {},
  ): Promise<SeriesCollectionInfo> {
    checkFields("the retention", retention, ["samplesMs", "rollupsMs"]);
    const samplesMs = BigInt(toWhole("samplesMs", retention.samplesMs ?? 0));
    const rollupsMs = BigInt(toWhole("rollupsMs", retention.rollupsMs ?? 0));
    const request = { collection: this.collection, retention: { samplesMs, rollupsMs } };
    return toCollectionInfo(await this.#calls.once(rpc.setRetention, request, options));
  }

  /** Drops the collection with all its data, and returns whether it existed. */
  async drop(options: CallOptions = {}): Promise<boolean> {
    const request = { collection: this.collection };
    const { dropped } = await this.#calls.once(rpc.dropSeriesCollection, request, options);
    return dropped;
  }

  async #appendPart({ series, bytes }: Part, options: CallOptions): Promise<Appended> {
    const { cluster } = this.#calls;
    const request = { collection: this.collection, series };
    if (bytes > STREAMED_BYTES) {
      const response = await this.#calls.repeatable(rpc.appendSamples, request, options);
      cluster.noteTxn(response.txn);
      return { tooOld: Number(response.tooOld) };
    }
    const operation = extension({ $case: "appendSamples", value: request });
    const { results } = await txn(cluster, [operation], { ...options, idempotent: true });
    if (results[0]?.kind !== "appendSamples") throw missingResult();
    return results[0];
  }
}

class PagedSeries extends Paged<Series, Uint8Array> {
  override async toArray(): Promise<Series[]> {
    const all: Series[] = [];
    for await (const piece of this) {
      const last = all.at(-1);
      if (last && isDeepStrictEqual(last.labels, piece.labels)) {
        for (const sample of piece.samples) last.samples.push(sample);
        for (const rollup of piece.rollups) last.rollups.push(rollup);
      } else {
        all.push(piece);
      }
    }
    return all;
  }
}

/** Counts samples and rollups. A series without any counts as its set of labels. */
function countItems(series: Series[]): number {
  let items = 0;
  for (const { samples, rollups } of series) items += Math.max(samples.length + rollups.length, 1);
  return items;
}

export async function listSeriesCollections(calls: LayerCalls, options: ReadOptions) {
  const { collections } = await calls.read(rpc.listSeriesCollections, {}, options);
  return collections.map(toCollectionInfo);
}

function toCollectionInfo(collection: pb.SeriesCollection): SeriesCollectionInfo {
  const { name, retention, newestMs } = collection;
  const kept = (ms?: bigint) => (ms ? Number(ms) : undefined);
  return {
    name,
    retention: { samplesMs: kept(retention?.samplesMs), rollupsMs: kept(retention?.rollupsMs) },
    series: Number(collection.series),
    foldedSamples: Number(collection.foldedSamples),
    unfoldedSamples: Number(collection.unfoldedSamples),
    bytes: Number(collection.bytes),
    blockBytes: Number(collection.blockBytes),
    newestMs: newestMs === undefined ? undefined : Number(newestMs),
  };
}
