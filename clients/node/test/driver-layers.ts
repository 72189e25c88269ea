/** The driver's calls and operations for indexes, counters and time series. */

import type * as calamus from "calamus-client";
import { op } from "calamus-client";
import { bytes, type Message, showEntry, text } from "./driver-wire.js";

type Bound = { value: calamus.IndexValue; exclusive?: boolean };
type WireCounter = ReturnType<typeof showCounter>;

export interface LayerMessage extends Message {
  index: string;
  /** A text index has paths, and a secondary one objects. */
  fields: string[] & calamus.IndexField[];
  unique?: boolean;
  language?: string;
  skip_other_values?: boolean;
  upgrade_format?: boolean;
  equal?: calamus.IndexValue[];
  lower?: Bound;
  upper?: Bound;
  keys_only?: boolean;
  page?: string;
  query: string;
  plain?: boolean;
  at_once?: boolean;
  allow_unknown_labels?: boolean;
  offset?: number;
  collection: string;
  source: string;
  counter: string;
  counters: WireCounter[];
  series: calamus.SeriesSamples[];
  matchers?: [label: string, operator: keyof typeof CONDITIONS, value: string][];
  start_ms?: number;
  end_ms?: number;
  resolution?: calamus.SeriesQuery["resolution"];
  samples_ms?: number;
  rollups_ms?: number;
  ops: LayerMessage[];
  otherwise?: LayerMessage[];
}

export type Calls<Result = unknown> = Record<string, (message: LayerMessage) => Result>;

const WAIT = { timeoutMs: 30_000 };

const CONDITIONS = {
  "=": (value: string) => value,
  "!=": (not: string) => ({ not }),
  "=~": (matches: string) => ({ matches }),
  "!~": (notMatches: string) => ({ notMatches }),
};

export const LAYER_OPERATIONS: Calls<calamus.Operation> = {
  index_page: (m) => op.queryIndex(m.tree, m.index, indexQueryOf(m)),
  text_search: (m) => op.searchText(m.tree, m.index, m.query, searchOf(m)),
  counter_add: (m) => op.addToCounter(m.collection, m.counter, BigInt(m.amount)),
  counter_reset: (m) => op.resetCounter(m.collection, m.counter),
  series_append: (m) => op.appendSamples(m.collection, m.series),
};

export function layerCalls(db: () => calamus.Client): Calls {
  return { ...indexCalls(db), ...textCalls(db), ...counterCalls(db), ...seriesCalls(db) };
}

export function layerCallsInRun(txn: () => calamus.Transaction): Calls {
  return {
    index_query: async (m) => (await txn().query(m.tree, m.index, indexQueryOf(m))).map(showEntry),
    text_search: async (m) =>
      showMatches(await txn().search(m.tree, m.index, m.query, searchOf(m))),
    counter_add: (m) => txn().addToCounter(m.collection, m.counter, BigInt(m.amount)),
    series_append: (m) => txn().appendSamples(m.collection, m.series),
  };
}

function indexCalls(db: () => calamus.Client): Calls {
  const index = (m: LayerMessage) => db().index(m.tree, m.index);
  return {
    async index_create(m) {
      const definition = {
        fields: m.fields,
        unique: m.unique,
        skipOtherValues: m.skip_other_values,
      };
      await index(m).create(definition, { upgradeFormat: m.upgrade_format });
    },
    async index_wait(m) {
      await index(m).waitUntilReady(WAIT);
    },
    index_status: async (m) => showStatus(await index(m).status()),
    index_drop: (m) => index(m).drop(),
    index_list: async () => (await db().listIndexes()).map(showIndex),
    index_query: async (m) => (await index(m).query(indexQueryOf(m)).toArray()).map(showEntry),
    index_page: async (m) => showIndexPage(await index(m).queryPage(indexQueryOf(m))),
  };
}

function textCalls(db: () => calamus.Client): Calls {
  const index = (m: LayerMessage) => db().textIndex(m.tree, m.index);
  return {
    async text_create(m) {
      const definition = {
        fields: m.fields,
        language: m.language,
        skipOtherValues: m.skip_other_values,
      };
      await index(m).create(definition, { upgradeFormat: m.upgrade_format });
    },
    async text_wait(m) {
      await index(m).waitUntilReady(WAIT);
    },
    text_status: async (m) => showStatus(await index(m).status()),
    async text_rebuild(m) {
      await index(m).rebuild();
      return (await index(m).waitUntilRebuilt(WAIT)).state;
    },
    text_drop: (m) => index(m).drop(),
    text_list: async () => (await db().listTextIndexes()).map(showIndex),
    text_search: async (m) => showMatches(await index(m).search(m.query, searchOf(m))),
  };
}

function counterCalls(db: () => calamus.Client): Calls {
  const counters = (m: LayerMessage) => db().counters(m.collection);
  return {
    counter_add: async (m) => `${await counters(m).add(m.counter, BigInt(m.amount))}`,
    counter_reset: async (m) => `${await counters(m).reset(m.counter)}`,
    counter_get: async (m) => showCounter(await counters(m).get(m.counter)),
    counter_list: async (m) => (await counters(m).list(m.prefix).toArray()).map(showCounter),
    counter_merge: (m) => counters(m).merge(m.counters.map(counterOf)),
    counter_merge_from: (m) => counters(m).merge(db().counters(m.source).list()),
    counter_drop: (m) => counters(m).drop(),
    counter_collections: () => db().listCounterCollections(),
  };
}

function seriesCalls(db: () => calamus.Client): Calls {
  const series = (m: LayerMessage) => db().series(m.collection);
  return {
    series_append: async (m) => (await series(m).append(m.series)).tooOld,
    series_query: async (m) => (await series(m).query(seriesQueryOf(m)).toArray()).map(showSeries),
    async series_page(m) {
      const page = await series(m).queryPage(seriesQueryOf(m));
      return { series: page.series.map(showSeries), next_page: showToken(page.nextPage) };
    },
    series_delete: (m) =>
      series(m).delete(selectionOf(m), { allowUnknownLabels: m.allow_unknown_labels }),
    async series_retention(m) {
      const retention = { samplesMs: m.samples_ms, rollupsMs: m.rollups_ms };
      const { removal, grace } = await series(m).setRetention(retention, { atOnce: m.at_once });
      return { removed: removal?.samples ?? 0, can_undo: grace !== undefined };
    },
    series_drop: (m) => series(m).drop(),
    series_collections: async () => (await db().listSeriesCollections()).map(showCollection),
  };
}

function pageOf({ limit, page }: LayerMessage) {
  return { limit, page: page === undefined ? undefined : bytes(page) };
}

function indexQueryOf(m: LayerMessage): calamus.IndexQuery {
  return {
    equal: m.equal,
    [m.lower?.exclusive ? "gt" : "gte"]: m.lower?.value,
    [m.upper?.exclusive ? "lt" : "lte"]: m.upper?.value,
    reverse: m.reverse,
    keysOnly: m.keys_only,
    ...pageOf(m),
  };
}

function searchOf(m: LayerMessage): calamus.SearchOptions {
  return { limit: m.limit, offset: m.offset, plain: m.plain, keysOnly: m.keys_only };
}

function selectionOf(m: LayerMessage): calamus.Selection {
  const labels: Record<string, calamus.LabelCondition[]> = Object.create(null);
  for (const [label, operator, value] of m.matchers ?? []) {
    labels[label] ??= [];
    labels[label].push(CONDITIONS[operator](value));
  }
  const selection: calamus.Selection = { labels };
  if (m.start_ms !== undefined) selection.startMs = m.start_ms;
  if (m.end_ms !== undefined) selection.endMs = m.end_ms;
  return selection;
}

function seriesQueryOf(m: LayerMessage): calamus.SeriesQuery {
  return { ...selectionOf(m), ...pageOf(m), resolution: m.resolution };
}

function counterOf(counter: WireCounter): calamus.Counter {
  const cells = counter.cells.map((cell) => ({
    site: cell.site,
    sequence: BigInt(cell.sequence),
    total: BigInt(cell.total),
    resetSequence: BigInt(cell.reset_sequence),
    resetTotal: BigInt(cell.reset_total),
  }));
  return { name: counter.name, value: BigInt(counter.value), cells };
}

/** Returns undefined for the result of any other operation. */
export function showLayerResult(result: calamus.OpResult) {
  switch (result.kind) {
    case "queryIndex":
      return showIndexPage(result);
    case "searchText":
      return showMatches(result);
    case "counter":
      return `${result.value}`;
    case "appendSamples":
      return result.tooOld;
    default:
      return undefined;
  }
}

function showStatus(status: calamus.IndexStatus | undefined) {
  return status && { warnings: [], ...status };
}

function showToken(nextPage: Buffer | undefined) {
  return nextPage ? text(nextPage) : null;
}

function showIndex({ tree, name, definition, status }: calamus.IndexInfo | calamus.TextIndexInfo) {
  return { tree, name, ...definition, state: status.state };
}

function showIndexPage({ entries, nextPage, warnings = [] }: calamus.IndexPage) {
  return { entries: entries.map(showEntry), next_page: showToken(nextPage), warnings };
}

function showMatches({ matches, total, warnings = [] }: calamus.TextMatches) {
  return {
    matches: matches.map((match) => ({ ...showEntry(match), score: match.score })),
    total,
    warnings,
  };
}

function showCounter(counter: calamus.Counter) {
  const cells = counter.cells.map((cell) => ({
    site: cell.site,
    sequence: `${cell.sequence}`,
    total: `${cell.total}`,
    reset_sequence: `${cell.resetSequence}`,
    reset_total: `${cell.resetTotal}`,
  }));
  return { name: counter.name, value: `${counter.value}`, cells };
}

function showSeries(series: calamus.Series) {
  const rollups = series.rollups.map(({ startMs, ...rest }) => ({ start_ms: startMs, ...rest }));
  return { ...series, rollups };
}

function showCollection({ name, series, retention }: calamus.SeriesCollectionInfo) {
  const { samplesMs = 0, rollupsMs = 0 } = retention;
  return { name, series, samples_ms: samplesMs, rollups_ms: rollupsMs };
}
