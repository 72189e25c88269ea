// The view of the time series: the collections, and a plot of the series that a filter selects.
//
//   labels   the filter, and the names of series
//   curves   reads the points
//   plot     draws them, with axes and legend

import { Answer } from "./answer.js";
import { DAY, HOUR, formatTime, parseTime } from "./axes.js";
import { Catalog } from "./catalog.js";
import { MOST_POINTS, RESOLUTIONS, findSeries, readCurves } from "./curves.js";
import { VERBATIM, button, empty, field, form, h, notice, panel, select, small } from "./dom.js";
import { counted, duration, size, visible } from "./format.js";
import { parseFilter } from "./labels.js";
import { Legend } from "./legend.js";
import { Plot } from "./plot.js";

/** @typedef {import("./protobuf.js").Message} Message */
/** The form's fields, as they were typed. @typedef {{filter: string, from: string, until: string, resolution: string}} Question */

/** These periods end at the collection's newest sample. */
const PERIODS = { "Last hour": HOUR, "Last day": DAY, "Last week": 7 * DAY, "Last 30 days": 30 * DAY };

/** @type {import("./catalog.js").Kind} */
const COLLECTIONS = {
  page: "series",
  title: "Collections",
  ifNone: "There are no time series that you may read. Import a CSV file, let Prometheus write here, or add a sample:",
  example: "calamus series add weather temperature 21.5",
  list: async (read) => (await read("TimeSeries/ListCollections", {})).collections,
  namesOf: ({ name }) => ({ collection: name }),
  describe: describeCollection,
  open: (collection, read) => new PlotForm(collection, read),
};

/** @type {import("./pages.js").Page} */
const page = {
  name: "series",
  title: "Series",
  group: "Data",
  order: 34,
  isAllowed: () => true,
  create: (root, connection) => new Catalog(root, connection, COLLECTIONS),
};
export default page;

/** @param {Message} collection */
function describeCollection({ series, folded_samples, unfolded_samples, bytes, retention }) {
  const samples = counted(folded_samples + unfolded_samples, "sample");
  const kept = (/** @type {bigint} */ ms) => (ms ? duration(Number(ms) / 1000) : "ever");
  return [
    small(`${counted(series, "series", "series")} · ${samples} · ${size(bytes)}`),
    retention?.samples_ms > 0 &&
      small(`keeps samples for ${kept(retention.samples_ms)}, rollups for ${kept(retention.rollups_ms)}`),
  ];
}

class PlotForm {
  #answer = new Answer("The series");
  #filter = h("input", { ...VERBATIM, placeholder: 'all series, or such as: temperature city=Oslo sensor=~"roof.*"' });
  #from = h("input", { ...VERBATIM, placeholder: "the first sample" });
  #until = h("input", { ...VERBATIM, placeholder: "the last sample" });
  #resolution = select([["", "Automatic"]]);
  /** The filter of the plot, and the cursors that lead to its page. Another period keeps that page. */
  #shown = { filter: "", trail: /** @type {Uint8Array[]} */ ([]) };

  /**
   * @param {Message} collection
   * @param {import("./catalog.js").Read} read
   */
  constructor(collection, read) {
    this.collection = collection;
    this.read = read;
    this.#resolution.append(...RESOLUTIONS.map(({ name, title }) => h("option", { value: name }, title)));
    this.#resolution.addEventListener("change", () => this.#ask());
    const periods = Object.entries(PERIODS).map(([label, ms]) =>
      button(label, () => this.#showLast(ms), { class: "link" }),
    );
    const all = button("All times", () => this.#showPeriod(), { class: "link" });
    const question = form(
      { class: "question" },
      () => this.#ask(),
      h("div", { class: "whole" }, field("Labels", this.#filter)),
      field("From", this.#from),
      field("Until", this.#until),
      field("Resolution", this.#resolution),
      h("button", { class: "primary" }, "Plot"),
      h("small", { class: "links" }, all, ...periods, "Times are in UTC. Drag across the plot to zoom in."),
    );
    this.element = panel("Series", `of ${visible(collection.name)}`, question, this.#answer.element);
  }

  /** @param {Message} collection */
  update(collection) {
    this.collection = collection;
    this.#ask();
  }

  /** @param {number} ms */
  #showLast(ms) {
    this.#showPeriod(Number(this.collection.newest_ms ?? Date.now()) - ms);
  }

  /** @type {(start?: number, end?: number) => void} */
  #showPeriod(start, end) {
    this.#from.value = start === undefined ? "" : formatTime(start);
    this.#until.value = end === undefined ? "" : formatTime(end);
    this.#ask();
  }

  /** @param {string} filter */
  #showOnly(filter) {
    this.#filter.value = filter;
    this.#ask();
  }

  #ask() {
    const filter = this.#filter.value;
    const question = { filter, from: this.#from.value, until: this.#until.value, resolution: this.#resolution.value };
    /** @type {import("./answer.js").PageReader<Uint8Array>} */
    const readPage = (page, trail) => {
      this.#shown = { filter, trail };
      return this.#readPage(question, page);
    };
    this.#answer.loadPage(readPage, filter === this.#shown.filter ? this.#shown.trail : []);
  }

  /**
   * @param {Question} question
   * @param {Uint8Array} [page]
   */
  async #readPage(question, page) {
    const collection = this.collection.name;
    const period = { collection, ...periodOf(question) };
    const { series, next } = await findSeries(this.read, { collection, matchers: parseFilter(question.filter) }, page);
    const extent = counted(series.length, "series", "series");
    if (!series.length) return { content: [empty(page ? "There are no more series." : "No series matches.")], extent };

    const resolutions = RESOLUTIONS.filter(({ name }) => !question.resolution || name === question.resolution);
    const { curves, resolution } = await readCurves(this.read, series, period, resolutions);
    if (curves.every(({ points }) => !points.length)) {
      return {
        content: [empty("These series have nothing in this period. “All times” shows what they have.")],
        extent,
        next,
      };
    }

    const { unit } = resolution;
    const legend = new Legend(curves, unit, (name) => this.#showOnly(name));
    const plot = new Plot(curves, period, {
      onPoint: (time) => legend.showAt(time),
      onZoom: (start, end) => this.#showPeriod(start, end),
    });
    const warning = `Only the first ${counted(MOST_POINTS, unit)} of each series are shown. Choose a shorter period.`;
    const meaning = unit === "sample" ? "" : `, as the mean and the range of each ${unit}`;
    const content = [curves.some(({ isCut }) => isCut) && notice("warn", warning), plot.element, legend.element];
    return { content, extent: `${extent} ${plot.extent}${meaning}`, next };
  }
}

/** @param {Question} question */
function periodOf({ from, until }) {
  const start = parseTime("From", from);
  const end = parseTime("Until", until);
  if ((start ?? -Infinity) >= (end ?? Infinity)) throw new Error("“Until” must be later than “From”.");
  return { start, end };
}
