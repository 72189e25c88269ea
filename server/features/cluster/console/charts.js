// The last minutes of rates and latencies. The page collects them while it is visible; the nodes keep no history.

import { h, svg } from "./dom.js";
import { NONE, duration, rate } from "./format.js";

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
const HEIGHT = 100;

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

/**
 * The next of 1, 2, 5, 10, 20 and so on.
 * @param {number} value
 */
export function roundUp(value) {
  const power = 10 ** Math.floor(Math.log10(value));
  return power * ([1, 2, 5].find((step) => step * power >= value) ?? 10);
}

export class Charts {
  /** Newest first. @type {Sample[]} */
  #samples = [];

  /** @param {Snapshot} snapshot */
  add(snapshot) {
    const at = Date.now() / 1000;
    const measures = CHARTS.flatMap((chart) => Object.values(chart.lines));
    const kept = this.#samples.filter((sample) => sample.at < at && at - sample.at <= KEPT_SECONDS);
    this.#samples = [{ at, values: new Map(measures.map((measure) => [measure, measure(snapshot)])) }, ...kept];
  }

  draw() {
    return h("div", { class: "charts" }, ...CHARTS.map((chart) => this.#figure(chart)));
  }

  get #window() {
    const covered = this.#samples[0].at - this.#samples[this.#samples.length - 1].at;
    return WINDOWS.find((seconds) => seconds >= covered) ?? KEPT_SECONDS;
  }

  /** @param {Chart} chart */
  #figure({ title, format, least, lines }) {
    const measures = Object.values(lines);
    const top = roundUp(
      Math.max(least, ...this.#samples.flatMap(({ values }) => measures.map((one) => values.get(one) ?? 0))),
    );
    const legend = Object.entries(lines).map(([name, measure], at) => {
      const value = this.#samples[0].values.get(measure);
      return h(
        "span",
        { class: `key series-${at}` },
        `${name} `,
        h("b", {}, value === undefined ? NONE : format(value)),
      );
    });
    const plot = svg(
      "svg",
      { viewBox: `0 0 ${this.#window} ${HEIGHT}`, preserveAspectRatio: "none", "aria-hidden": "true" },
      svg("path", { class: "grid", d: [0, HEIGHT / 2, HEIGHT].map((y) => `M0 ${y}H${this.#window}`).join("") }),
      ...measures
        .map((measure, at) => svg("path", { class: `line series-${at}`, d: this.#path(measure, top) }))
        .reverse(),
    );
    return h(
      "figure",
      { "aria-label": title },
      h("figcaption", {}, h("h3", {}, title), h("div", { class: "legend" }, ...legend)),
      h("div", { class: "axis" }, format(top)),
      plot,
      h("div", { class: "axis" }, h("span", {}, `${duration(this.#window)} ago`), h("span", {}, "now")),
    );
  }

  /** @type {(measure: Measure, top: number) => string} */
  #path(measure, top) {
    // A red line along the bottom would look like failures.
    if (!this.#samples.some(({ values }) => values.get(measure))) return "";
    const start = this.#samples[0].at - this.#window;
    let [path, previous] = ["", Infinity];
    for (const { at, values } of this.#samples) {
      const value = values.get(measure);
      if (value === undefined) continue;
      const point = `${(at - start).toFixed(1)} ${(HEIGHT * (1 - value / top)).toFixed(1)}`;
      // A line of no length makes a lone sample visible, as a dot.
      path += previous - at > GAP_SECONDS ? `M${point}h0` : `L${point}`;
      previous = at;
    }
    return path;
  }
}
