// The last minutes of rates and latencies, second by second. The page collects them while it is visible.

import { chart, highest } from "./charts.js";
import { h } from "./dom.js";
import { duration, rate } from "./format.js";

/** @typedef {import("./health.js").Snapshot} Snapshot */
/** @typedef {(snapshot: Snapshot) => number | undefined} Measure */
/**
 * @typedef {object} Chart
 * @property {string} title
 * @property {(value: number) => string} format
 * @property {number} least the lowest top of its axis
 * @property {Record<string, Measure>} lines
 */
/** @typedef {{at: number, values: Map<Measure, number | undefined>}} Sample */

const KEPT_SECONDS = 300;
/** The time axis grows in these steps, so that the first samples are not crowded into a corner. */
const WINDOWS = [30, 60, 120, KEPT_SECONDS];
/** A longer time between two samples is drawn as a gap. */
const GAP_SECONDS = 4;

/** @type {(of: (activity: import("./protobuf.js").Message) => number | undefined) => Measure} */
const total = (of) => (snapshot) => snapshot.activities.reduce((sum, activity) => sum + (of(activity) ?? 0), 0);

/**
 * Percentiles cannot be added up, so this shows the slowest node.
 * @type {(title: string, calls: string) => Chart}
 */
function latencies(title, calls) {
  /** @type {(percentile: string) => Measure} */
  const slowest = (percentile) => (snapshot) =>
    Math.max(0, ...snapshot.activities.map((activity) => activity[calls]?.[percentile] ?? 0)) || undefined;
  return { title, format: duration, least: 0.001, lines: { p50: slowest("p50_seconds"), p99: slowest("p99_seconds") } };
}

/** @type {Chart[]} */
const CHARTS = [
  {
    title: "Per second",
    format: rate,
    least: 10,
    lines: {
      commits: (snapshot) => snapshot.activityOf(snapshot.leader)?.commits_per_second,
      gets: total((activity) => activity.gets?.per_second),
      failures: total((activity) => activity.failures_per_second),
    },
  },
  latencies("Transaction latency", "txns"),
  latencies("Get latency", "gets"),
  latencies("Journal sync", "syncs"),
];

export class Charts {
  /** Newest first. @type {Sample[]} */
  #samples = [];

  /** @param {Snapshot} snapshot */
  add(snapshot) {
    const at = Date.now() / 1000;
    const measures = CHARTS.flatMap(({ lines }) => Object.values(lines));
    const kept = this.#samples.filter((sample) => sample.at < at && at - sample.at <= KEPT_SECONDS);
    this.#samples = [{ at, values: new Map(measures.map((measure) => [measure, measure(snapshot)])) }, ...kept];
  }

  draw() {
    return h("div", { class: "charts" }, ...CHARTS.map((shown) => this.#figure(shown)));
  }

  get #window() {
    const covered = this.#samples[0].at - this.#samples[this.#samples.length - 1].at;
    return WINDOWS.find((seconds) => seconds >= covered) ?? KEPT_SECONDS;
  }

  /** @param {Chart} shown */
  #figure(shown) {
    const now = this.#samples[0].at;
    const lines = Object.entries(shown.lines).map(([name, measure], number) => {
      const points = this.#samples.map(({ at, values }) => ({ age: now - at, value: values.get(measure) }));
      // A red line along the bottom would look like failures.
      return { name, color: `series-${number}`, points: highest(points) ? points : [], figure: points[0].value };
    });
    return chart(shown, lines, { seconds: this.#window, gapSeconds: GAP_SECONDS });
  }
}
