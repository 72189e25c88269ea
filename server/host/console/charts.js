// Line charts over the time until now. Ages are in seconds.

import { h, svg } from "./dom.js";
import { NONE, duration } from "./format.js";

/** @typedef {{age: number, value: number | undefined}} Point */
/**
 * @typedef {object} Line
 * @property {string} name
 * @property {string} color a class of style.css
 * @property {Point[]} points in order of time
 * @property {number | undefined} figure what the legend shows
 */
/**
 * @typedef {object} Scale
 * @property {string} title
 * @property {(value: number) => string} format
 * @property {number} least the lowest top of the axis
 */
/**
 * @typedef {object} TimeAxis
 * @property {number} seconds its length
 * @property {number} gapSeconds a longer time between two points is drawn as a gap
 * @property {number[]} [marks] the ages that get a vertical line
 */

const WIDTH = 1000;
const HEIGHT = 100;

/**
 * The next of 1, 2, 5, 10, 20 and so on.
 * @param {number} value
 */
export function roundUp(value) {
  const power = 10 ** Math.floor(Math.log10(value));
  return power * ([1, 2, 5].find((step) => step * power >= value) ?? 10);
}

/** @param {Point[]} points */
export const highest = (points) => Math.max(0, ...points.map(({ value }) => value ?? 0));

/** @type {(age: number, time: TimeAxis) => string} */
const xOf = (age, time) => (WIDTH * (1 - age / time.seconds)).toFixed(1);

/** @type {(points: Point[], top: number, time: TimeAxis) => string} */
function pathOf(points, top, time) {
  let path = "";
  let previousAge = Infinity;
  for (const { age, value } of points) {
    if (value === undefined) continue;
    const point = `${xOf(age, time)} ${(HEIGHT * (1 - value / top)).toFixed(1)}`;
    // A line of no length makes a lone point visible, as a dot.
    path += Math.abs(age - previousAge) > time.gapSeconds ? `M${point}h0` : `L${point}`;
    previousAge = age;
  }
  return path;
}

/** @type {(scale: Scale, lines: Line[], time: TimeAxis) => HTMLElement} */
export function chart({ title, format, least }, lines, time) {
  const top = roundUp(Math.max(least, ...lines.map((line) => highest(line.points))));
  const legend = lines.map(({ name, color, figure }) =>
    h("span", { class: `key ${color}` }, `${name} `, h("b", {}, figure === undefined ? NONE : format(figure))),
  );
  const paths = lines.map(({ color, points }) => svg("path", { class: `line ${color}`, d: pathOf(points, top, time) }));
  const plot = svg(
    "svg",
    { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", "aria-hidden": "true" },
    svg("path", { class: "grid", d: [0, HEIGHT / 2, HEIGHT].map((y) => `M0 ${y}H${WIDTH}`).join("") }),
    time.marks &&
      svg("path", { class: "marks", d: time.marks.map((age) => `M${xOf(age, time)} 0V${HEIGHT}`).join("") }),
    ...paths.reverse(),
  );
  return h(
    "figure",
    { "aria-label": title },
    h("figcaption", {}, h("h3", {}, title), h("div", { class: "legend" }, ...legend)),
    h("div", { class: "axis" }, format(top)),
    plot,
    h("div", { class: "axis" }, h("span", {}, `${duration(time.seconds)} ago`), h("span", {}, "now")),
  );
}
