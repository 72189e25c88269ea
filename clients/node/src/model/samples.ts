/** The data of time series, and its division into requests. Times are milliseconds since 1970. */

import type * as pb from "../proto.js";
import { checkFields, entriesOf, toText } from "./bytes.js";

/** They identify a series. `__name__` names what is measured. An empty value is no label. */
export type Labels = Readonly<Record<string, string>>;

export type Sample = readonly [timeMs: number, value: number];

/** Samples to append to one series, in any order. */
export interface SeriesSamples {
  readonly labels: Labels;
  readonly samples: Iterable<Sample>;
}

/** A series in the answer to a query. Its times ascend. */
export interface Series {
  readonly labels: Labels;
  readonly samples: Sample[];
  /** Only a query for hours or days returns them. */
  readonly rollups: Rollup[];
}

/** The samples of one hour or day in UTC, without those that are NaN. */
export interface Rollup {
  readonly startMs: number;
  readonly count: number;
  readonly sum: number;
  readonly mean: number;
  readonly minimum: number;
  readonly maximum: number;
  /** The mean of the squared distances from the mean. */
  readonly variance: number;
}

export interface Appended {
  /** The samples that were left out, because they are older than the retention. */
  readonly tooOld: number;
  /**
   * Set if a much newer sample has made all before this time expire at one stroke. A longer
   * retention brings them back within an hour.
   */
  readonly expiredBeforeMs?: number;
}

export function toAppended({ tooOld, expiredBeforeMs }: pb.AppendSamplesResponse): Appended {
  if (expiredBeforeMs === undefined) return { tooOld: Number(tooOld) };
  return { tooOld: Number(tooOld), expiredBeforeMs: Number(expiredBeforeMs) };
}

/** The node's limits for one append. */
const APPEND_SERIES = 10_000;
const APPEND_SAMPLES = 100_000;
/** The size at which an append takes no further series. */
const APPEND_BYTES = 2 << 20;
/** About what the protocol takes for a sample, and for a label besides its texts. */
const SAMPLE_BYTES = 14;
const LABEL_BYTES = 6;

export function toTime(field: string, timeMs: number): bigint {
  if (Number.isSafeInteger(timeMs)) return BigInt(timeMs);
  throw new RangeError(`${field} is ${timeMs}; pass whole milliseconds, such as Date.now()`);
}

export function toSeriesMessage(series: SeriesSamples & { rollups?: Rollup[] }): pb.Series {
  checkFields("a series", series, ["labels", "samples", "rollups"]);
  const { labels, samples, rollups } = series;
  if (rollups?.length) {
    throw new TypeError("a series has rollups, which cannot be appended; query its samples");
  }
  const message: pb.Series = { labels: [], timesMs: [], values: [], rollups: [] };
  for (const [name, value] of entriesOf("labels", labels)) {
    message.labels.push({ name, value: toText(`the label ${name}`, value) });
  }
  for (const [timeMs, value, surplus] of samples as Iterable<[...Sample, unknown?]>) {
    if (surplus !== undefined) {
      throw new TypeError(`the sample at ${timeMs} has over two items; pass [timeMs, value]`);
    }
    if (typeof value !== "number") {
      throw new TypeError(`the sample at ${timeMs} has the type ${typeof value}; pass a number`);
    }
    message.timesMs.push(toTime("a sample's time", timeMs));
    message.values.push(value);
  }
  return message;
}

export function toSeries({ labels, timesMs, values, rollups }: pb.Series): Series {
  return {
    labels: Object.fromEntries(labels.map(({ name, value }) => [name, value])),
    samples: values.map((value, at) => [Number(timesMs[at]), value]),
    rollups: rollups.map(toRollup),
  };
}

function toRollup(rollup: pb.Rollup): Rollup {
  const count = Number(rollup.count);
  return { ...rollup, startMs: Number(rollup.startMs), count, mean: rollup.sum / count };
}

/** The series of one append. */
export class Part {
  readonly series: pb.Series[] = [];
  bytes = 0;
  #samples = 0;

  hasRoomFor(piece: pb.Series): boolean {
    const isFull = this.series.length === APPEND_SERIES || this.bytes >= APPEND_BYTES;
    return !isFull && this.#samples + piece.values.length <= APPEND_SAMPLES;
  }

  add(piece: pb.Series): void {
    this.series.push(piece);
    this.#samples += piece.values.length;
    this.bytes += piece.values.length * SAMPLE_BYTES;
    for (const { name, value } of piece.labels) {
      this.bytes += LABEL_BYTES + Buffer.byteLength(name + value);
    }
  }
}

/** The parts keep the order of the samples, because the last write for a time wins. */
export function* split(all: pb.Series[]): Generator<Part, void> {
  let part = new Part();
  for (const series of all) {
    for (let start = 0; start < series.values.length; start += APPEND_SAMPLES) {
      const timesMs = series.timesMs.slice(start, start + APPEND_SAMPLES);
      const values = series.values.slice(start, start + APPEND_SAMPLES);
      const piece = { ...series, timesMs, values };
      if (!part.hasRoomFor(piece)) {
        yield part;
        part = new Part();
      }
      part.add(piece);
    }
  }
  if (part.series.length > 0) yield part;
}
