// Reads the series of one plot, with a bounded number of points for each.

/** @typedef {import("./catalog.js").Read} Read */
/** @typedef {import("./labels.js").Label} Label */
/** @typedef {import("./protobuf.js").Message} Message */
/** A sample, or the mean and the extremes of a rollup. @typedef {{time: number, value: number, least: number, most: number}} Point */
/** @typedef {{labels: Label[], points: Point[], isCut: boolean}} Curve */
/** @typedef {{collection: string, start?: number, end?: number}} Period */
/** @typedef {{name: string, title: string, unit: string}} Resolution */

/** As many as there are colours. */
const MOST_CURVES = 7;
export const MOST_POINTS = 30_000;
/** A series may have more labels than a query may have matchers. */
const FIRST_MATCHERS = 16;

/** The finest comes first. @type {Resolution[]} */
export const RESOLUTIONS = [
  { name: "RESOLUTION_SAMPLES", title: "Samples", unit: "sample" },
  { name: "RESOLUTION_HOURS", title: "Hours", unit: "hour" },
  { name: "RESOLUTION_DAYS", title: "Days", unit: "day" },
];

/**
 * Finds the series of the plot that begins at `page`.
 * @type {(read: Read, selection: Message, page?: Uint8Array) => Promise<{series: Label[][], next?: Uint8Array}>}
 */
export async function findSeries(read, selection, page) {
  /** @type {Label[][]} */
  const series = [];
  do {
    const limit = MOST_CURVES - series.length;
    const found = await read("TimeSeries/Query", { selection, resolution: "RESOLUTION_LABELS", limit, page });
    for (const { labels } of found.series) series.push(labels);
    page = found.next_page.length ? found.next_page : undefined;
  } while (page && series.length < MOST_CURVES);
  return { series, next: page };
}

/**
 * Uses the first resolution at which the period has points, but not too many. Otherwise it uses the last one.
 * @param {Read} read
 * @param {Label[][]} series
 * @param {Period} period
 * @param {Resolution[]} resolutions
 * @returns {Promise<{curves: Curve[], resolution: Resolution}>}
 */
export async function readCurves(read, series, period, [resolution, ...coarser]) {
  const curves = await Promise.all(series.map((labels) => readCurve(read, labels, period, resolution)));
  // Rollups may outlive their samples, so an empty period is worth another try too.
  const fits = curves.some(({ points }) => points.length > 0) && !curves.some(({ isCut }) => isCut);
  return fits || !coarser.length ? { curves, resolution } : readCurves(read, series, period, coarser);
}

/** @type {(read: Read, labels: Label[], period: Period, resolution: Resolution) => Promise<Curve>} */
async function readCurve(read, labels, { collection, start, end }, resolution) {
  const selection = {
    collection,
    matchers: await matchersOfOnly(read, collection, labels),
    start_ms: start,
    end_ms: end,
  };
  /** @type {Point[]} */
  let points = [];
  let page;
  do {
    const limit = MOST_POINTS + 1 - points.length;
    const found = await read("TimeSeries/Query", { selection, resolution: resolution.name, limit, page });
    for (const series of found.series) {
      if (!differenceOf(labels, series.labels)) points = points.concat(pointsOf(series));
    }
    page = found.next_page;
  } while (page.length && points.length <= MOST_POINTS);
  return { labels, points: points.slice(0, MOST_POINTS), isCut: points.length > MOST_POINTS };
}

/**
 * Adds matchers until no other series matches. An empty value excludes the series that have a further label.
 * @type {(read: Read, collection: string, labels: Label[]) => Promise<Label[]>}
 */
async function matchersOfOnly(read, collection, labels) {
  const matchers = labels.slice(0, FIRST_MATCHERS);
  for (;;) {
    const { series } = await findSeries(read, { collection, matchers });
    const difference = series.map((other) => differenceOf(labels, other)).find(Boolean);
    if (!difference) return matchers;
    matchers.push({ name: difference.name, value: valueOf(labels, difference.name) });
  }
}

/** @type {(labels: Label[], name: string) => string} */
const valueOf = (labels, name) => labels.find((label) => label.name === name)?.value ?? "";

/** @type {(one: Label[], other: Label[]) => Label | undefined} */
const differenceOf = (one, other) => [...one, ...other].find(({ name }) => valueOf(one, name) !== valueOf(other, name));

/** @type {(series: Message) => Point[]} */
function pointsOf({ times_ms, values, rollups }) {
  const points = [];
  for (const [at, value] of values.entries()) {
    points.push({ time: Number(times_ms[at]), value, least: value, most: value });
  }
  for (const { start_ms, count, sum, minimum, maximum } of rollups) {
    points.push({ time: Number(start_ms), value: sum / Number(count), least: minimum, most: maximum });
  }
  return points;
}
