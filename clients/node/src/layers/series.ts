/**
 * Collections of time series.
 *
 * An append is repeated after an unknown outcome, because it writes the same values again. A delete,
 * a drop or a change of the retention is not.
 */

import { isDeepStrictEqual } from "node:util";
import type { ReadOptions } from "../api/reads.js";
import { txn } from "../api/writes.js";
import { collectionName, EMPTY, toWhole } from "../model/bytes.js";
import { extension } from "../model/extension.js";
import { warnOnce } from "../model/notices.js";
import type { CallOptions } from "../model/options.js";
import { nextPageOf, Paged } from "../model/paged.js";
import {
  type Appended,
  type Part,
  type Series,
  type SeriesSamples,
  split,
  toAppended,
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

export interface SetRetentionOptions extends CallOptions {
  /** Frees the space of all that has expired now. Nothing brings that data back. */
  atOnce?: boolean;
}

/** The hour in which expired data is hidden but still stored. */
export interface RetentionGrace {
  /** It lasts at least so long. */
  readonly leftMs: number;
  /** The retention that brings all of the data back. */
  readonly undo: Retention;
  /** The database's version admits a leader that would end the grace early. */
  readonly needsUpgrade: boolean;
}

/** What a retention removes, counted just before it was set. */
export interface RetentionRemoval {
  readonly samples: number;
  /** The samples, expired now or earlier, whose rollups are removed too. */
  readonly rolledUpSamples: number;
  /** The numbers are projected from a part of a large collection. */
  readonly isEstimate: boolean;
}

export interface DeleteSamplesOptions extends CallOptions {
  /** Without it, a condition that holds only because no series has its label is a `bad_query`. */
  allowUnknownLabels?: boolean;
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
  /** The samples before this time have expired. */
  readonly expiredBeforeMs?: number;
  readonly grace?: RetentionGrace;
  /** Only from `setRetention`, if the retention is shorter or is set during a grace. */
  readonly removal?: RetentionRemoval;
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
    let total: Appended = { tooOld: 0 };
    for (const part of split([...series].map(toSeriesMessage))) {
      const appended = await this.#appendPart(part, options);
      total = { ...total, ...appended, tooOld: total.tooOld + appended.tooOld };
    }
    return total;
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
  async delete(selected: Selection, options: DeleteSamplesOptions = {}): Promise<number> {
    const selection = selectionToDelete(this.collection, selected);
    const allowUnknownLabels = Boolean(options.allowUnknownLabels);
    let deleted = 0;
    let page = EMPTY;
    do {
      const request = { selection, page, allowUnknownLabels };
      const part = await this.#calls.once(rpc.deleteSamples, request, options);
      this.#calls.cluster.noteTxn(part.txn);
      deleted += Number(part.deleted);
      if (part.unknownLabels.length > 0 && !allowUnknownLabels) {
        const labels = part.unknownLabels.join(", ");
        warnOnce(`a delete names labels that no series of "${this.collection}" has: ${labels}`);
      }
      page = part.nextPage;
    } while (page.length > 0);
    return deleted;
  }

  /**
   * Sets how long data is kept, and creates the collection if it is missing. The result's `removal`
   * counts what a shorter retention hides. For an hour, setting `grace.undo` brings that back.
   */
  async setRetention(
    retention: Retention,
    options: SetRetentionOptions = {},
  ): Promise<SeriesCollectionInfo> {
    const samplesMs = BigInt(toWhole("samplesMs", retention.samplesMs ?? 0));
    const rollupsMs = BigInt(toWhole("rollupsMs", retention.rollupsMs ?? 0));
    const request = {
      collection: this.collection,
      retention: { samplesMs, rollupsMs },
      atOnce: Boolean(options.atOnce),
    };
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
      return toAppended(response);
    }
    const operation = extension({ $case: "appendSamples", value: request });
    const { results } = await txn(cluster, [operation], { ...options, idempotent: true });
    if (results[0]?.kind !== "appendSamples") throw missingResult();
    const { kind: _, ...appended } = results[0];
    return appended;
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
  const { name, retention, newestMs, expiredBeforeMs, grace, removal } = collection;
  return {
    name,
    retention: toRetention(retention),
    series: Number(collection.series),
    foldedSamples: Number(collection.foldedSamples),
    unfoldedSamples: Number(collection.unfoldedSamples),
    bytes: Number(collection.bytes),
    blockBytes: Number(collection.blockBytes),
    newestMs: newestMs === undefined ? undefined : Number(newestMs),
    expiredBeforeMs: expiredBeforeMs === undefined ? undefined : Number(expiredBeforeMs),
    grace: grace && { ...grace, leftMs: Number(grace.leftMs), undo: toRetention(grace.undo) },
    removal: removal && {
      ...removal,
      samples: Number(removal.samples),
      rolledUpSamples: Number(removal.rolledUpSamples),
    },
  };
}

function toRetention(retention: pb.SeriesRetention | undefined): Retention {
  const kept = (ms?: bigint) => (ms ? Number(ms) : undefined);
  return { samplesMs: kept(retention?.samplesMs), rollupsMs: kept(retention?.rollupsMs) };
}
