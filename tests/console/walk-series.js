// The plots of time series. The browser logs an error for a shape with a coordinate that is not a number.

import assert from "node:assert/strict";
import { shows } from "./tab.js";

/** @typedef {import("./tab.js").Tab} Tab */

const START = Date.parse("2013-01-01T00:00Z");
const HOUR = 3_600_000;

/** @type {(labels: Record<string, string>, values: number[], stepMs?: number) => object} */
const seriesOf = (labels, values, stepMs = HOUR) => ({
  labels: Object.entries(labels).map(([name, value]) => ({ name, value })),
  times_ms: values.map((_, at) => START + at * stepMs),
  values,
});

/**
 * Writes a collection, and opens it.
 * @type {(tab: Tab, collection: string, series: object[]) => Promise<import("playwright-core").Locator>}
 */
async function plot(tab, collection, series) {
  await tab.call("TimeSeries/Append", { collection, series });
  await tab.openItem("Series", collection);
  await tab.panel("Series").locator(".values").waitFor();
  return tab.panel("Series");
}

/** @param {import("playwright-core").Locator} element */
const boxOf = async (element) => (await element.boundingBox()) ?? assert.fail(`${element} is not visible`);

/** @type {Record<string, (stage: {tab: Tab}) => Promise<void>>} */
export const steps = {
  async "plots old samples at once, and narrows them by labels and times"({ tab }) {
    const series = ["Oslo", "Paris", "Rome"].map((city, n) => {
      const temperature = (/** @type {number} */ hour) =>
        8 * n - 5 + 3 * Math.sin(hour / 3.82) + 4 * Math.sin(hour / 41 + n);
      const values = Array.from({ length: 14 * 24 }, (_, hour) => Number(temperature(hour).toFixed(1)));
      return seriesOf({ __name__: "temperature", city }, values);
    });
    const view = await plot(tab, "climate", series);
    await shows(view, "3 series from 2013-01-01 00:00 to 2013-01-14 23:00 UTC");
    await tab.look("series");
    await view.getByLabel("Resolution").selectOption("Days");
    await shows(view.getByRole("rowheader"), "14 days");
    await tab.look("series-days");
    await view.getByLabel("Resolution").selectOption("Automatic");
    await tab.press("Last day");
    await shows(view, "from 2013-01-13 23:00 to");
    await tab.submit({
      Labels: 'temperature{city=~"O.*|R.*", city != Rome}',
      From: "2013-01-02",
      Until: "2013-01-02 06",
    });
    await tab.lists(['temperature{city="Oslo"}6 samples'], "Series");

    for (const [field, typed, text] of [
      ["From", "2013-02-30", "“From” is not a time"],
      ["From", "2015", "must be later"],
      ["From", "2013-06", "nothing in this period"],
      ["Labels", "city=", "“Labels” is not valid"],
      ["Labels", 'city=~"("', "cannot be read"],
      ["Labels", "city=Atlantis", "No series matches"],
    ]) {
      await tab.submit({ Labels: "", From: "", Until: "2014", [field]: typed });
      await shows(view.locator("> :not([aria-busy])"), text);
    }
  },

  async "draws a negative value at its tick, a gap for NaN, and infinities at the edges"({ tab }) {
    const view = await plot(tab, "odd", [seriesOf({ a: "b" }, [-20, 10, NaN, 5, Infinity, -Infinity, 0, 30, 20])]);
    await shows(view.getByRole("row"), /9 samples, 1 NaN-∞∞20/);
    const line = (await view.locator(".line").first().getAttribute("d")) ?? "";
    const runs = line
      .split("M")
      .slice(1)
      .map((run) => run.split("L"));
    assert.deepEqual(
      runs.map((run) => run.length),
      [2, 1, 3],
    );
    const tick = await view.locator(".values").getByText("-20").getAttribute("y");
    assert.equal(runs[0][0].split(" ")[1], Number(tick).toFixed(1));
    assert.match((await view.locator(".infinite").getAttribute("d")) ?? "", /^(M[^M]+){2}$/);

    const { x, y, width } = await boxOf(view.locator(".times path").first());
    await tab.page.mouse.move(x + width * 0.22, y + 50);
    await shows(view.getByRole("cell"), "NaN2013-01-01 02:00");
    await tab.page.mouse.down();
    await tab.page.mouse.move(x + width * 0.93, y + 50);
    await tab.page.mouse.up();
    await shows(view, "from 2013-01-01 02:00 to 2013-01-01 07:00");
    await tab.look("series-odd");
  },

  async "has an axis for any values"({ tab }) {
    const { MAX_VALUE, MIN_VALUE, EPSILON } = Number;
    const cases = [
      [0],
      [NaN],
      [Infinity],
      [-7, -7],
      [-MAX_VALUE, MAX_VALUE],
      [0, MIN_VALUE],
      [1, 1 + EPSILON],
      [1e12, 1e12 + 1],
    ];
    const view = await plot(
      tab,
      "extremes",
      cases.map((values, n) => seriesOf({ n: String(n) }, values, 10 ** (2 * n))),
    );
    await tab.press("Next");
    await shows(view, "Page 2: 1 series");
    await view.getByLabel("Resolution").selectOption("Days");
    await shows(view, /Page 2: 1 series.*each day/);
    await view.getByLabel("Resolution").selectOption("Samples");
    for (const [n, values] of cases.entries()) {
      await tab.submit({ Labels: `n=${n}` });
      await tab.lists(
        [`{n="${n}"}${values.length > 1 ? "2 samples" : "1 sample"}${n === 1 ? ", 1 NaN" : ""}`],
        "Series",
      );
      await view.locator(".values").waitFor();
      const ticks = await view.locator(".values text").allTextContents();
      assert.ok(ticks.length > 1 && new Set(ticks).size === ticks.length, `${values} has the ticks ${ticks}`);
    }
  },

  async "tells apart series with many labels, of which one has all those of another"({ tab }) {
    const labels = Object.fromEntries(Array.from({ length: 40 }, (_, n) => [`label${n}`, "x"]));
    const view = await plot(tab, "nested", [seriesOf({ ...labels, more: "y" }, [1, 1]), seriesOf(labels, [2, 2, 2])]);
    assert.deepEqual(await view.getByRole("rowheader").locator("small").allTextContents(), ["2 samples", "3 samples"]);
  },

  async "shows too many samples by the hour, and loses no peak"({ tab }) {
    const values = Array.from({ length: 30_500 }, (_, at) => (at === 12_345 ? 100 : at % 2));
    const view = await plot(tab, "dense", [seriesOf({ a: "b" }, values, 10_000)]);
    await shows(view.getByRole("row"), "85 hours");
    assert.ok((await boxOf(view.locator(".spread"))).height > 250);
    await view.getByLabel("Resolution").selectOption("Samples");
    await shows(view, "Only the first 30,000 samples");
    assert.ok((await boxOf(view.locator(".line"))).height > 250);
  },
};
