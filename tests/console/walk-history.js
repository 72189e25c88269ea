// What a page shows of the time before it was opened.

import assert from "node:assert/strict";
import { Tab, shows } from "./tab.js";

/** @typedef {{setup: import("./tab.js").Setup, cluster: import("./cluster.js").Cluster}} Stage */

/** @param {Tab} tab */
const eventsOf = (tab) => tab.panel("Events").getByRole("row");

/**
 * A week with a daily rhythm, and a day without points.
 * @param {number} scale
 */
function weekOfPoints(scale) {
  const points = [];
  for (let periods = 2015; periods >= 0; periods--) {
    if (periods > 600 && periods < 888) continue;
    const load = scale * (1.2 + Math.sin((2 * Math.PI * periods) / 288));
    points.push({ age_ms: periods * 300_000, commits_per_second: 1000 * load, txn_p99_seconds: load / 500 });
  }
  return points;
}

/** @type {Record<string, (stage: Stage) => Promise<void>>} */
export const steps = {
  async "shows a failover and the load before it, in a page opened afterwards"({ setup, cluster }) {
    const { leader, followers } = await cluster.roles();
    const keys = Array.from({ length: 500 }, (_, at) => `key ${at}`);
    await cluster.load("before", keys);
    await cluster.kill(leader.name);
    await cluster.put("after", "key", "value");

    const tab = await Tab.open(setup, cluster.origin(followers[0]));
    await tab.go("History");
    const events = eventsOf(tab);
    const [first, second] = followers.map(({ name }) => name);
    await shows(events, new RegExp(`${leader.name} leads in term \\d+${first}, ${second}$`));
    await shows(events, new RegExp(`(${first}|${second}) leads in term \\d+${first}, ${second}$`));
    await shows(events, `${leader.name} does not answer the leader`);
    await shows(tab.page.getByRole("alert"), `The history of ${leader.name} is missing`);
    await shows(tab.page.getByRole("figure", { name: "Commits per second" }), new RegExp(`${second} [1-9]`));
    await tab.look("history");

    await cluster.restart(leader);
    await shows(events, `${leader.name} started`);
    await shows(events, `${leader.name} answers the leader again`);
    await tab.page.getByRole("alert").waitFor({ state: "hidden" });
    await cluster.run(["cluster", "observe", leader.name]);
    await tab.page.getByLabel("Events of").selectOption("Membership");
    await shows(events.nth(1), new RegExp(`${leader.name} no longer votes.*${first}, .*${second}`));
    assert.equal(await events.getByText("leads in term").count(), 0);

    await tab.page.getByLabel("Figures of").selectOption("Last week");
    await shows(tab.panel("Figures"), /every 5 min.*Memoryn1 [\d.]+ MiB/);
    await tab.close();
  },

  async "draws a whole week and many events, from a history that the test alters"({ setup, cluster }) {
    const tab = await Tab.open(setup, cluster.origin(cluster.members[0]));
    await tab.alter("History/Read", ({ nodes }) => {
      for (const [at, node] of nodes.entries()) Object.assign(node, { points: weekOfPoints(at + 1), events: [] });
      nodes[0].name = "<img src=x onerror=alert(1)>";
      nodes[1].events = Array.from({ length: 60 }, (_, at) => ({
        age_ms: at * 1e6,
        kind: "KIND_BACKUP",
        text: "done",
      }));
      nodes[2].events = [{ age_ms: 3e8, kind: "KIND_DAMAGE", text: "<b>page</b>\u202e7", trouble: true }];
    });
    await tab.go("History");
    await tab.page.getByLabel("Figures of").selectOption("Last week");
    const commits = tab.page.getByRole("figure", { name: "Commits per second" });
    await shows(commits, /<img src=x onerror=alert\(1\)> 2,200.*7 days ago/);
    const line = await commits.locator(".line").first().getAttribute("d");
    assert.equal(line?.match(/M/g)?.length, 2, "the missing day is a gap");

    assert.equal(await eventsOf(tab).getByRole("rowheader").count(), 50);
    await tab.press("Show older events");
    assert.equal(await eventsOf(tab).getByRole("rowheader").count(), 61);
    await tab.page.getByLabel("Events of").selectOption("Troubles");
    await shows(eventsOf(tab).nth(1), "<b>page</b>\\xe2\\x80\\xae7");
    await tab.look("week");
    await tab.close();
  },
};
