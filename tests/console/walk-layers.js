// Indexes, text search and counters, and who may see them. `walk-series` has the plots.

import assert from "node:assert/strict";
import { join } from "node:path";
import { HOSTILE, SHOWN, Tab, shows } from "./tab.js";
import { openAsNewUser } from "./walk-actions.js";

/** @typedef {import("./walk-actions.js").Stage} Stage */

/** @param {number} n */
const keyOf = (n) => `city/${String(n).padStart(2, "0")}`;

/** @type {(first: number, length: number, step: number) => string[]} */
const keys = (first, length, step) => Array.from({ length }, (_, at) => keyOf(first + at * step));

/**
 * Creates one of each kind, with this name for all its parts.
 * @type {(stage: Stage, name: string) => Promise<void>}
 */
async function createAllNamed({ tab, cluster }, name) {
  await cluster.put(name, name, JSON.stringify({ [name]: `wren ${name}` }));
  const index = { tree: name, name };
  await tab.call("Indexes/Create", { definition: { ...index, fields: [{ path: name }] }, upgrade_format: true });
  await tab.call("TextIndexes/Create", { definition: { ...index, fields: [name] } });
  await tab.call("Counters/Add", { add: { collection: name, name, amount: -3n } });
  const series = [{ labels: [{ name, value: `"${name}\\` }], times_ms: [0], values: [1] }];
  await tab.call("TimeSeries/Append", { collection: name, series });
}

/** @type {Record<string, (stage: Stage) => Promise<void>>} */
export const steps = {
  async "an empty view shows a command that fills it"({ tab, cluster }) {
    const cities = keys(0, 60, 1).map((id, n) => ({
      id,
      name: n === 7 ? "Port Royal Port" : `Port of Town${n}`,
      country: n % 2 ? "NO" : "12",
      population: 1000 * n,
      ...(n === 7 && { history: `${"é ".repeat(300)}the end` }),
    }));
    await cluster.run(
      ["load", "--tree", "cities", "--key", "id"],
      cities.map((city) => JSON.stringify(city)).join("\n"),
    );
    for (const [view, ...consent] of [["Indexes", "--upgrade-format"], ["Text"], ["Counters"], ["Series"]]) {
      await tab.openItem(view);
      const example = tab.page.locator(`#${view.toLowerCase()}-view .example`);
      const [, ...words] = (await example.innerText()).split(" ");
      await tab.look(`no-${view.toLowerCase()}`);
      await cluster.run([...words, ...consent]);
      await tab.press("Refresh");
      await example.waitFor({ state: "detached" });
    }
  },

  async "queries an index by values and ranges, page by page"({ tab }) {
    await tab.openItem("Indexes");
    await tab.submit({ "country equals": "NO" });
    await tab.lists(keys(59, 25, -2), "Documents");
    await tab.press("Next");
    await tab.lists(keys(9, 5, -2), "Documents");
    await tab.look("indexes");
    await tab.panel("Documents").locator("summary").click();
    await tab.panel("Documents").getByText("the end").waitFor();
    await tab.press("Previous");
    await tab.lists(keys(59, 25, -2), "Documents");

    await tab.page.getByLabel("Order").selectOption("Reversed");
    await tab.submit({ "country equals": '"12"', "population at least": "2000", "population at most": "6e3" });
    await tab.lists(keys(2, 3, 2), "Documents");
    for (const [typed, text] of [
      ["12", "No document matches"],
      ["", "Fill in “country equals”"],
      ["[1]", '"country" has an array'],
    ]) {
      await tab.submit({ "country equals": typed });
      await shows(tab.panel("Documents"), text);
    }
  },

  async "follows a build until it fails"({ tab }) {
    let isHeld = true;
    await tab.alter("Indexes/List", ({ indexes }) => {
      if (isHeld) Object.assign(indexes.at(-1).status, { state: "STATE_BUILDING", built_keys: 20n });
    });
    const definition = { tree: "cities", name: "one_each", fields: [{ path: "country" }], unique: true };
    await tab.call("Indexes/Create", { definition });
    await tab.openItem("Indexes", "cities / one_each");
    await shows(tab.panel("Indexes"), "building · 20 of 60 keys");
    await shows(tab.panel("Documents"), "is being built");
    isHeld = false;
    await shows(tab.panel("Documents"), /The build has failed.*city\/0/);
    await tab.look("failed-index");
  },

  async "searches, with the best match first"({ tab }) {
    const matches = tab.panel("Matches");
    await tab.openItem("Text");
    await tab.submit({ Words: "port" });
    await shows(matches, "1 to 20 of 60 matches");
    await shows(matches.getByRole("row").nth(1), keyOf(7));
    await tab.press("Next");
    await shows(matches, "21 to 40 of 60 matches");
    await tab.submit({ Words: "roy* OR town12" });
    await shows(matches.getByRole("status"), /^2 matches/);
    assert.ok(Number(await matches.getByRole("cell").last().innerText()) > 1);
    await tab.look("text");
    await tab.submit({ Words: "(port" });
    await shows(matches, "taken as plain words");
    await tab.submit({ Words: "atlantis" });
    await shows(matches, "No document matches");
  },

  async "shows counters with all their digits, and by site"({ tab }) {
    const site = "f".repeat(32);
    const cells = [{ site, sequence: 9n, total: String(10n ** 19n + 7n), reset_sequence: 1n, reset_total: "7" }];
    const counters = keys(0, 52, 1).map((name) => ({ name, cells }));
    await tab.call("Counters/Merge", { collection: "merged", counters });
    await tab.call("Counters/Add", { add: { collection: "merged", name: keyOf(51), amount: -1n } });
    await tab.openItem("Counters", "merged");
    await tab.press("Next");
    await tab.lists(keys(50, 2, 1), "Counters");
    await shows(tab.panel("Counters"), "9,999,999,999,999,999,999");
    await tab.page.getByText("2 sites").click();
    await shows(tab.panel("Counters").getByRole("listitem"), `10,000,000,000,000,000,000 since a reset at 7${site}`);
    await tab.look("counters");
    await tab.submit({ "Name begins with": "city/1" });
    await tab.lists(keys(10, 10, 1), "Counters");
  },

  async "shows hostile names as text"(stage) {
    const { tab } = stage;
    const tail = `?#%${"w".repeat(60)}`;
    const shown = SHOWN + tail;
    await createAllNamed(stage, HOSTILE + tail);

    await tab.openItem("Indexes", `${shown} / ${shown}`);
    await tab.lists([shown], "Documents");
    await tab.look("hostile-index");
    await tab.openItem("Text", `${shown} / ${shown}`);
    await tab.submit({ Words: "wren" });
    await tab.lists([shown], "Matches");
    await tab.openItem("Counters", shown);
    await tab.lists([shown], "Counters");
    await tab.openItem("Series", shown);
    // The name of a series is a filter that finds it.
    await tab.press(`{"${shown}"="\\"${shown}\\\\"}`);
    await shows(tab.panel("Series").locator("> :not([aria-busy])"), "1 series from 1970-01-01");
    await tab.look("hostile-series");
    assert.equal(await tab.page.locator("img").count(), 0);
    assert.doesNotMatch((await tab.page.locator("main").textContent()) ?? "", /\u202e/);

    await tab.call("TimeSeries/DropCollection", { collection: HOSTILE + tail });
    await tab.press("Refresh");
    await shows(tab.page.locator("#series-view"), `“${shown}” does not exist`);
  },
};

/** These need a cluster with access control. @type {Record<string, (stage: Omit<Stage, "tab">) => Promise<void>>} */
export const accessSteps = {
  async "shows a user only the indexes, counters and series that the user may read"({ setup, cluster }) {
    const origin = cluster.origin(cluster.members[0]);
    const [certPath, keyPath] = ["tls.crt", "tls.key"].map((name) => join(cluster.certs, "admin", name));
    const admin = await Tab.open(setup, origin, { clientCertificates: [{ origin, certPath, keyPath }] });
    for (const name of ["public", "partly", "secret"]) await createAllNamed({ setup, cluster, tab: admin }, name);
    await admin.close();
    await cluster.run(["role", "grant", "guest", "--read", "--tree", "public"]);
    await cluster.run(["role", "grant", "guest", "--read", "--tree", "partly", "--prefix", "part"]);

    const tab = await openAsNewUser(setup, cluster, "gus", "guest");
    const readable = {
      indexes: ["public / public"],
      text: ["public / public"],
      counters: ["partly", "public"],
      series: ["public"],
    };
    for (const [page, names] of Object.entries(readable)) {
      const view = tab.page.locator(`#${page}-view`);
      await tab.page.goto(`${origin}/#${page}?tree=secret&index=secret&collection=secret`);
      await shows(view, "does not exist, or you may not read it");
      assert.deepEqual(await view.getByRole("link").allTextContents(), names);
    }
    await tab.openItem("Counters", "partly");
    await tab.lists(["partly"], "Counters");
    await tab.submit({ "Name begins with": "" });
    await shows(tab.panel("Counters").getByRole("alert"), "may not read");

    await tab.openItem("Indexes");
    await tab.lists(["public"], "Documents");
    await cluster.run(["role", "revoke", "guest", "--read", "--tree", "public"]);
    await tab.press("Find");
    await shows(tab.panel("Documents").getByRole("alert"), "may not read");
    await tab.press("Refresh");
    await shows(tab.panel("Indexes"), "no indexes that you may read");
    await tab.close();
  },
};
