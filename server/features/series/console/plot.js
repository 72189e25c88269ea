// Draws curves between two axes. NaN interrupts a line. So does an infinity, which is a triangle at the edge.

import { formatTime, shareOf, timeAxis, valueAxis } from "./axes.js";
import { fill, h, svg } from "./dom.js";

/** @typedef {import("./curves.js").Curve} Curve */
/** @typedef {import("./curves.js").Point} Point */
/**
 * @typedef {object} Listener
 * @property {(time?: number) => void} onPoint the pointer is at this time, or has left
 * @property {(start: number, end: number) => void} onZoom the user has dragged across this period
 */

// All lengths are pixels.
const HEIGHT = 340;
const TOP = 10;
const BOTTOM = HEIGHT - 28;
const MARGIN = 8;
const CHARACTER_WIDTH = 7;
const TIME_TICK_WIDTH = 85;
const LEAST_DRAG = 6;
/** A curve with no more points than this has a dot for each. */
const MOST_DOTS = 60;

/** The class of style.css that colours a curve. @param {number} number */
export const colorOf = (number) => `node-${number}`;

/**
 * The least and the greatest number, or nothing if there is none.
 * @param {number[]} numbers
 */
export function extremes(numbers) {
  if (!numbers.length) return [];
  return [numbers.reduce((a, b) => Math.min(a, b)), numbers.reduce((a, b) => Math.max(a, b))];
}

export class Plot {
  #pointer = svg("rect", { class: "pointer", y: TOP, height: BOTTOM - TOP });
  #canvas = svg("svg", { height: HEIGHT, role: "img" });
  element = h("figure", { class: "plot" }, this.#canvas);
  #values;
  #times;
  #left;
  #right = 0;
  /** @type {number | undefined} */
  #dragStart;

  /**
   * @param {Curve[]} curves at least one has a point
   * @param {import("./curves.js").Period} period an open end is where the points end
   * @param {Listener} listener
   */
  constructor(curves, { start, end }, listener) {
    this.curves = curves;
    const points = curves.flatMap((curve) => curve.points);
    const [first, last] = extremes(points.map(({ time }) => time));
    const [least = 0, most = 0] = extremes(
      points.flatMap((point) => [point.least, point.most]).filter(Number.isFinite),
    );
    this.#times = timeAxis(start ?? first, end ?? last, 1);
    this.#values = valueAxis(least, most);
    this.#left = MARGIN + CHARACTER_WIDTH * Math.max(1, ...this.#values.ticks.map(({ text }) => text.length));
    this.extent = `from ${formatTime(first)} to ${formatTime(last)} UTC`;
    this.#canvas.ariaLabel = `A plot ${this.extent}`;
    this.#listen(listener);

    const observer = new ResizeObserver(([{ contentRect }]) => {
      if (!this.element.isConnected) observer.disconnect();
      else if (contentRect.width > 0) this.#draw(contentRect.width);
    });
    observer.observe(this.element);
  }

  /** @param {number} time */
  #x(time) {
    return this.#left + shareOf(this.#times, time) * (this.#right - this.#left);
  }

  /** @param {number} value */
  #y(value) {
    return clamp(BOTTOM - shareOf(this.#values, value) * (BOTTOM - TOP), TOP, BOTTOM);
  }

  /** @param {number} x */
  #timeAt(x) {
    const { low, high } = this.#times;
    return Math.round(low + ((x - this.#left) / (this.#right - this.#left)) * (high - low));
  }

  /** @type {(time: number, value: number) => string} */
  #place(time, value) {
    return `${this.#x(time).toFixed(1)} ${this.#y(value).toFixed(1)}`;
  }

  /** @param {number} width */
  #draw(width) {
    this.#right = width - MARGIN;
    const mostTicks = Math.max(1, (this.#right - this.#left) / TIME_TICK_WIDTH);
    this.#times = timeAxis(this.#times.low, this.#times.high, mostTicks);
    const curves = this.curves.map(({ points }, number) =>
      svg("g", { class: colorOf(number) }, ...this.#curve(points)),
    );
    fill(this.#canvas, this.#timeTicks(width), this.#valueTicks(), ...curves.reverse(), this.#pointer);
  }

  #valueTicks() {
    const ticks = this.#values.ticks.flatMap(({ at, text }) => [
      svg("path", { class: at === 0 ? "zero" : "grid", d: `M${this.#left} ${this.#y(at)}H${this.#right}` }),
      svg("text", { x: this.#left - MARGIN, y: this.#y(at), dy: "0.35em", "text-anchor": "end" }, text),
    ]);
    return svg("g", { class: "values" }, ...ticks);
  }

  /** @param {number} width */
  #timeTicks(width) {
    const ticks = this.#times.ticks.flatMap(({ at, text }) => {
      const x = this.#x(at);
      const halfWidth = (text.length * CHARACTER_WIDTH) / 2;
      const fits = halfWidth <= x && x <= width - halfWidth;
      return [
        svg("path", { class: "grid", d: `M${x} ${TOP}V${BOTTOM}` }),
        fits && svg("text", { x, y: HEIGHT - MARGIN, "text-anchor": "middle" }, text),
      ];
    });
    const frame = svg("path", { class: "grid", fill: "none", d: `M${this.#left} ${TOP}V${BOTTOM}H${this.#right}` });
    return svg("g", { class: "times" }, frame, ...ticks);
  }

  /** @param {Point[]} points */
  #curve(points) {
    let [spread, line, dots] = ["", "", ""];
    for (const run of finiteRuns(points)) {
      const shown = this.#thinned(run);
      const places = shown.map(({ time, value }) => this.#place(time, value));
      line += `M${places.join("L")}`;
      if (run.length === 1 || points.length <= MOST_DOTS) dots += places.map((place) => `M${place}h0`).join("");
      if (shown.some(({ least, most }) => least < most)) {
        const upper = shown.map(({ time, most }) => this.#place(time, most));
        const lower = shown.map(({ time, least }) => this.#place(time, least));
        spread += `M${upper.concat(lower.reverse()).join("L")}Z`;
      }
    }
    const paths = { spread, line, "line dots": dots, infinite: this.#triangles(points) };
    return Object.entries(paths).map(([kind, d]) => d !== "" && svg("path", { class: kind, d }));
  }

  /** @param {Point[]} points */
  #triangles(points) {
    const triangles = new Set();
    for (const { time, least, most } of points) {
      const x = Math.round(this.#x(time));
      if (most === Infinity) triangles.add(`M${x} ${TOP}h5l-5 -8l-5 8Z`);
      if (least === -Infinity) triangles.add(`M${x} ${BOTTOM}h5l-5 8l-5 -8Z`);
    }
    return [...triangles].join("");
  }

  /**
   * Keeps the first, the lowest, the highest and the last point in each column of pixels, so that no peak is lost.
   * @param {Point[]} run
   */
  #thinned(run) {
    /** @type {Map<number, Record<"first" | "lowest" | "highest" | "last", Point>>} */
    const columns = new Map();
    for (const point of run) {
      const x = Math.round(this.#x(point.time));
      const column = columns.get(x) ?? { first: point, lowest: point, highest: point, last: point };
      if (point.least < column.lowest.least) column.lowest = point;
      if (point.most > column.highest.most) column.highest = point;
      column.last = point;
      columns.set(x, column);
    }
    const kept = new Set([...columns.values()].flatMap(Object.values));
    return run.filter((point) => kept.has(point));
  }

  /** @param {Listener} listener */
  #listen({ onPoint, onZoom }) {
    const canvas = this.#canvas;
    const xOf = (/** @type {PointerEvent} */ event) =>
      clamp(event.clientX - canvas.getBoundingClientRect().left, this.#left, this.#right);
    const draggedTo = (/** @type {PointerEvent} */ event) => extremes([this.#dragStart ?? xOf(event), xOf(event)]);

    canvas.addEventListener("pointerdown", (event) => {
      if (event.button !== 0) return;
      this.#dragStart = xOf(event);
      canvas.setPointerCapture(event.pointerId);
    });
    canvas.addEventListener("pointermove", (event) => {
      const [from, to] = draggedTo(event);
      this.#pointer.setAttribute("x", String(from));
      this.#pointer.setAttribute("width", String(to - from + 1));
      onPoint(this.#timeAt(xOf(event)));
    });
    canvas.addEventListener("pointerup", (event) => {
      const [from, to] = draggedTo(event);
      this.#dragStart = undefined;
      if (to - from >= LEAST_DRAG) onZoom(this.#timeAt(from), this.#timeAt(to) + 1);
    });
    canvas.addEventListener("pointerleave", () => {
      this.#dragStart = undefined;
      this.#pointer.setAttribute("width", "0");
      onPoint();
    });
  }
}

/** @type {(number: number, least: number, most: number) => number} */
const clamp = (number, least, most) => Math.min(Math.max(number, least), most);

/**
 * Splits the points at each value that is not finite.
 * @param {Point[]} points
 */
function finiteRuns(points) {
  /** @type {Point[][]} */
  const runs = [[]];
  for (const point of points) {
    if (Number.isFinite(point.value)) runs[runs.length - 1].push(point);
    else runs.push([]);
  }
  return runs.filter((run) => run.length > 0);
}
