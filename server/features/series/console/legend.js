// The table below a plot. It names each curve, and gives its extremes and its value at the pointer.

import { formatTime, formatValue } from "./axes.js";
import { fill, h, small, table } from "./dom.js";
import { NONE, count, counted } from "./format.js";
import { nameOf } from "./labels.js";
import { colorOf, extremes } from "./plot.js";

/** @typedef {import("./curves.js").Point} Point */

export class Legend {
  #rows;

  /**
   * @param {import("./curves.js").Curve[]} curves
   * @param {string} unit what a point stands for
   * @param {(name: string) => void} onChoose
   */
  constructor(curves, unit, onChoose) {
    this.#rows = curves.map(({ labels, points }, number) => {
      const name = nameOf(labels);
      const link = h("button", { class: `link key ${colorOf(number)}`, onclick: () => onChoose(name) }, name);
      const values = points.flatMap(({ least, most }) => [least, most]).filter((value) => !Number.isNaN(value));
      const [least = NONE, most = NONE] = extremes(values).map((value) => formatValue(value));
      return { link, points, least, most, reading: h("div") };
    });
    this.element = table(
      "found cards",
      [
        ["Series", (row) => [row.link, small(describePoints(row.points, unit))], "code"],
        ["Minimum", (row) => row.least, "number"],
        ["Maximum", (row) => row.most, "number"],
        [unit === "sample" ? "Value" : "Mean", (row) => row.reading, "number amount"],
      ],
      this.#rows,
    );
    this.showAt();
  }

  /** Shows the point of each curve that is nearest to a time. The default is its last point. */
  showAt(time = Infinity) {
    for (const { points, reading } of this.#rows) {
      const point = nearest(points, time);
      if (point) fill(reading, h("b", {}, formatValue(point.value)), small(formatTime(point.time)));
      else fill(reading, NONE);
    }
  }
}

/** @type {(points: Point[], unit: string) => string} */
function describePoints(points, unit) {
  const notNumbers = points.filter(({ value }) => Number.isNaN(value)).length;
  return counted(points.length, unit) + (notNumbers ? `, ${count(notNumbers)} NaN` : "");
}

/** @type {(points: Point[], time: number) => Point | undefined} */
function nearest(points, time) {
  const next = points.findIndex((point) => point.time >= time);
  if (next < 0) return points.at(-1);
  const [before, after] = [points[next - 1], points[next]];
  return before && time - before.time < after.time - time ? before : after;
}
