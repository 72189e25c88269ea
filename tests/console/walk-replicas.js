// The tree of replicas, and the console of a replica, on a cluster with one member and two replicas.

import assert from "node:assert/strict";
import { Tab, shows } from "./tab.js";

/** @typedef {{setup: import("./tab.js").Setup, cluster: import("./cluster.js").Cluster}} Stage */

const MARKUP = "<b>bold</b>";

/** @param {Tab} tab */
async function openReplicas(tab) {
  await tab.page.getByRole("link", { name: "Replicas", exact: true }).click();
  return { summary: tab.panel("Summary of the replicas"), tree: tab.panel("Tree of replicas") };
}

/**
 * Makes a thousand replicas of one. The last lags, and has odd texts.
 * @param {Record<string, any>} listed
 */
function multiply(listed) {
  listed.replicas = Array.from({ length: 1000 }, (_, at) => ({
    ...listed.replicas[0],
    name: `edge-${at}`,
    depth: 1 + (at % 4),
  }));
  Object.assign(listed.replicas[999], {
    name: MARKUP,
    state: `${MARKUP}\n${"x".repeat(5000)}`,
    depth: 2 ** 32 - 1,
    is_current: false,
    age_micros: 90_000_000n,
    applied_txn: 1000n,
    newest_txn: 3500n,
  });
  listed.standbys = [{ name: "old", address: "old.invalid:7001", must_be_fenced: true }];
}

/** @type {Record<string, (stage: Stage) => Promise<void>>} */
export const steps = {
  async "finds the one of a thousand replicas that lags, in a list that the test alters"({ setup, cluster }) {
    const tab = await Tab.open(setup, cluster.origin(cluster.members[0]));
    await tab.alter("Replicas/List", multiply);
    const { summary, tree } = await openReplicas(tab);
    await shows(summary, /Replicas1,000.*old at .* has not heard of the promotion.*1 replica is not current/);
    assert.equal(await tree.getByRole("rowheader").count(), 100);
    await tab.press("Next");
    await shows(tree, /edge-100.*101 to 200 of 1,000/);
    await tab.type("Find replicas", "edge-77");
    await shows(tree, "1 to 11 of 11");
    await tab.look("many-replicas");

    await tab.type("Find replicas", "");
    await tree.getByLabel("Only those that need attention").check();
    await shows(tree, /not current2,500 txns90 s.*1 to 1 of 1/);
    await shows(tree.getByRole("rowheader"), MARKUP);
    await shows(tree.getByRole("cell"), `${MARKUP}\\nxxx`);
    assert.equal(await tree.locator("b, a").count(), 0);
    await tab.look("odd-replica");
    await tab.close();
  },

  async "shows replicas, a missing stand-by and a revoked name, but surveys only while open"({ setup, cluster }) {
    const [member] = cluster.members;
    await cluster.testbed.call("standby", { name: "s1" });
    const tab = await Tab.open(setup, cluster.origin(member));
    let surveys = 0;
    tab.page.on("request", (request) => (surveys += Number(request.url().endsWith("Replicas/List"))));
    while (tab.polls < 2) await tab.page.waitForRequest("**/Status");
    assert.equal(surveys, 0);

    const { summary, tree } = await openReplicas(tab);
    await shows(summary, /All current.*Replicas3.*Stand-by nodes1/);
    await shows(tree.getByRole("row"), /^s1.*stand-byn1following.*none[\d.]+ m?s/);
    await cluster.kill("s1");
    await cluster.run(["replica", "revoke", "r2"]);
    await shows(summary, /Replicas1.*s1 at .* is a stand-by that follows no member/);
    await shows(tab.panel("Revoked"), "r2");
    await tab.look("replicas");
    await tab.close();
  },

  async "works on a replica, with and without its cluster"({ setup, cluster }) {
    const [member] = cluster.members;
    await cluster.load("orders", ["first", "second"]);
    const tab = await Tab.open(setup, cluster.origin(cluster.replicas[0]));
    await shows(tab.panel("Summary"), /Replica follows.*r1 is a replica.*Leadern1/);
    assert.equal(await tab.panel("Summary").getByRole("link").getAttribute("href"), `${cluster.origin(member)}/`);
    await tab.look("on-replica");

    await tab.openTree("orders");
    await tab.press("first");
    await tab.press("Delete");
    await tab.press("Delete it");
    await shows(tab.entry, "Deleted.");
    await tab.press("Close");
    await tab.lists(["second"]);

    const { summary, tree } = await openReplicas(tab);
    await shows(summary, /All current.*the tree from r1 down/);
    await cluster.kill(member.name);
    await shows(tab.page.getByRole("banner"), "Replica lags");
    await shows(tree.getByRole("row"), /^r1.*not current/);
    await tab.close();
  },
};
