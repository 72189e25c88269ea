// The view of what the nodes remember: the figures of the last hour or week, and the events.

import { chart, highest } from "./charts.js";
import { field, fill, h, notice, panel, patch, select } from "./dom.js";
import { EventList, mergeEvents } from "./events.js";
import { duration, messageOf, rate, size, visible } from "./format.js";

/** @typedef {import("./protobuf.js").Message} Message */
/** @typedef {import("./charts.js").Point} Point */
/**
 * @typedef {object} Unit
 * @property {(value: number) => string} format
 * @property {number} least
 * @property {(sent: any) => number | undefined} read
 * @property {(points: Point[]) => number | undefined} summarize for the legend
 */

const HOUR = 3600;
const DAY = 24 * HOUR;
/** The number of classes `node-N` in style.css. */
const COLORS = 7;

/**
 * In seconds. The time axis grows by `windows`, so that a young cluster's points are not crowded into a corner.
 * @type {Record<string, {title: string, period: number, pause: number, windows: number[]}>}
 */
const SPANS = {
  HISTORY_SPAN_HOUR: { title: "Last hour", period: 10, pause: 3, windows: [30, 120, 300, 900, 1800, HOUR] },
  HISTORY_SPAN_WEEK: { title: "Last week", period: 300, pause: 60, windows: [HOUR, 6 * HOUR, DAY, 3 * DAY, 7 * DAY] },
};

/** @type {Unit} */
const RATE = { format: rate, least: 10, read: Number, summarize: highest };
/** A percentile is 0 while there are no calls. @type {Unit} */
const LATENCY = {
  format: duration,
  least: 0.001,
  read: (seconds) => seconds || undefined,
  summarize: (points) => highest(points) || undefined,
};
/** @type {Unit} */
const SIZE = {
  format: (mebibytes) => size(mebibytes * 2 ** 20),
  least: 1,
  read: (bytes) => (bytes === undefined ? undefined : Number(bytes) / 2 ** 20),
  summarize: (points) => points.at(-1)?.value,
};

/** @type {[title: string, field: string, unit: Unit][]} */
const CHARTS = [
  ["Commits per second", "commits_per_second", RATE],
  ["Gets per second", "gets_per_second", RATE],
  ["Failures per second", "failures_per_second", RATE],
  ["Transaction p99", "txn_p99_seconds", LATENCY],
  ["Get p99", "get_p99_seconds", LATENCY],
  ["Journal sync p99", "sync_p99_seconds", LATENCY],
  ["Memory", "memory_bytes", SIZE],
  ["Data file", "data_bytes", SIZE],
  ["Free disk", "free_disk_bytes", SIZE],
];

/** @type {import("./pages.js").Page} */
const page = {
  name: "history",
  title: "History",
  order: 20,
  isAllowed: (rights) => rights.seesStatus,
  create: (root, connection) => new HistoryView(root, connection),
};
export default page;

class HistoryView {
  #dueAt = 0;
  /** Counts the reads, so that a slow answer cannot replace a newer one. */
  #reads = 0;
  #span = select(Object.entries(SPANS).map(([name, { title }]) => [name, title]));
  #problems = h("div", { role: "alert", class: "stack" });
  #figures = h("div");
  #events = new EventList();

  /**
   * @param {HTMLElement} root
   * @param {import("./rpc.js").Connection} connection
   */
  constructor(root, connection) {
    this.root = root;
    this.connection = connection;
    this.#span.addEventListener("change", () => this.#read());
    const tools = h("div", { class: "toolbar" }, field("Figures of", this.#span));
    fill(root, tools, this.#problems, this.#figures, this.#events.panel);
  }

  open() {
    this.#read();
  }

  /** It does not wait for the history, so a slow member cannot delay the health in the header. */
  async refresh() {
    if (!this.root.hidden && performance.now() >= this.#dueAt) this.#read();
    return undefined;
  }

  async #read() {
    const number = ++this.#reads;
    const span = this.#span.value;
    this.#dueAt = Infinity;
    try {
      const { nodes } = await this.connection.call("History/Read", { all_nodes: true, span });
      if (number !== this.#reads) return;
      this.#show(nodes, span);
    } catch (error) {
      if (number !== this.#reads) return;
      patch(this.#problems, notice("bad", `The history cannot be read: ${messageOf(error)}`));
    }
    this.#dueAt = performance.now() + 1000 * SPANS[span].pause;
  }

  /** @type {(nodes: Message[], span: string) => void} */
  #show(nodes, span) {
    const missing = nodes.filter((node) => node.error);
    const warnings = missing.map(({ name, error }) => visible(`The history of ${name} is missing: ${error}`));
    patch(this.#problems, ...warnings.map((text) => notice("warn", text)));
    const events = mergeEvents(nodes);
    patch(this.#figures, figures(nodes, events, span));
    this.#events.show(events);
  }
}

/** @param {Message} point */
const ageOf = (point) => Number(point.age_ms) / 1000;

/**
 * Gives each period of the last `seconds` a point at both its ends, so that a lone period is visible too.
 * @type {(periods: Message[], valueOf: (period: Message) => number | undefined, seconds: number) => Point[]}
 */
function steps(periods, valueOf, seconds) {
  const points = [];
  for (const period of periods) {
    const endAge = ageOf(period);
    if (endAge > seconds) continue;
    const startAge = Math.min(seconds, endAge + Number(period.length_ms) / 1000);
    const value = valueOf(period);
    points.push({ age: startAge, value }, { age: endAge, value });
  }
  return points;
}

/** @type {(nodes: Message[], events: import("./events.js").MergedEvent[], span: string) => HTMLElement} */
function figures(nodes, events, span) {
  const { period, windows } = SPANS[span];
  const covered = Math.max(0, ...nodes.flatMap((node) => node.points.slice(0, 1).map(ageOf)));
  const seconds = windows.find((length) => length >= covered) ?? Math.max(...windows);
  const marked = events.filter(({ kind, trouble, age }) => (trouble || kind === "KIND_ELECTION") && age <= seconds);
  const time = { seconds, gapSeconds: 2 * period, marks: marked.map((event) => event.age) };

  const charts = CHARTS.map(([title, name, unit]) => {
    const lines = nodes.map((node, at) => {
      const points = steps(node.points, (one) => unit.read(one[name]), seconds);
      const figure = points.length ? unit.summarize(points) : undefined;
      return { name: visible(node.name), color: `node-${at % COLORS}`, points, figure };
    });
    return chart({ title, ...unit }, lines, time);
  });
  const remark =
    `a point for every ${duration(period)}; numbers are the peaks of rates and latencies, and the newest sizes; ` +
    "dashes mark elections and troubles";
  return panel("Figures", remark, h("div", { class: "charts past" }, ...charts));
}
