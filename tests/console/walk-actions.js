// Users, locks, leases and the actions, on a cluster with access control. Each action is tried after its right was
// taken away, and with a lost answer.

import assert from "node:assert/strict";
import { once } from "node:events";
import { writeFile } from "node:fs/promises";
import { join } from "node:path";
import { HOSTILE, SHOWN, Tab, shows } from "./tab.js";

/** @typedef {import("./cluster.js").Cluster} Cluster */
/** @typedef {import("./tab.js").Setup} Setup */
/** @typedef {{setup: Setup, cluster: Cluster, tab: Tab}} Stage */

const PASSWORD = "a long password";
const ALL_DATA = ["--read", "--write", "--all-trees"];

/** @type {(setup: Setup, cluster: Cluster, user: string, role: string) => Promise<Tab>} */
export async function openAsNewUser(setup, cluster, user, role) {
  const file = join(cluster.dir, "password");
  await writeFile(file, PASSWORD);
  await cluster.run(["user", "add", user, "--role", role, "--new-password-file", file]);
  const tab = await Tab.open(setup, cluster.origin(cluster.members[0]));
  await tab.page.getByLabel("User").fill(user);
  await tab.page.getByLabel("Password").fill(PASSWORD);
  await tab.page.keyboard.press("Enter");
  await shows(tab.page.getByRole("banner"), "Sign out");
  return tab;
}

/**
 * Gives the first node two backup targets, of which one is a file and cannot work, and signs an operator in.
 * @type {(setup: Setup, cluster: Cluster) => Promise<Stage>}
 */
export async function prepare(setup, cluster) {
  const [node] = cluster.members;
  const config = join(cluster.dir, "targets.toml");
  const near = `[backup.targets.near]\nurl = "file://${cluster.dir}/near"\n`;
  await writeFile(config, `${near}[backup.targets.broken]\nurl = "file://${config}/below"\n`);
  await cluster.kill(node.name);
  await cluster.run(["role", "grant", "operator", ...ALL_DATA, "--status", "--backup", "--membership", "--users"]);
  await cluster.restart(node, "--config", config);
  await cluster.run(["cluster", "wait"]);
  return { setup, cluster, tab: await openAsNewUser(setup, cluster, "olga", "operator") };
}

/** @param {Tab} tab */
const outcomeOf = (tab) => tab.page.getByRole("dialog").getByRole("alert");

/**
 * Confirms the open dialog while the operator lacks a right. The node must refuse.
 * @type {(stage: Stage, right: string[], verb: string) => Promise<void>}
 */
async function confirmWithout({ cluster, tab }, right, verb) {
  await cluster.run(["role", "revoke", "operator", ...right]);
  await tab.press(verb);
  await shows(outcomeOf(tab), /^(Nothing was|The \w+ has failed).*may not/);
  await cluster.run(["role", "grant", "operator", ...right]);
}

/** @type {(tab: Tab, method: string) => Promise<void>} */
async function retryAndLoseAnswer(tab, method) {
  await tab.loseAnswer(method);
  await tab.press("Try again");
  await shows(outcomeOf(tab), "The outcome is unknown");
}

/** @type {(tab: Tab, outcome: string | RegExp) => Promise<void>} */
async function retryAndClose(tab, outcome) {
  await tab.press("Try again");
  await shows(outcomeOf(tab), outcome);
  await tab.press("Close");
}

/** @type {(tab: Tab, panel: string, text: string) => import("playwright-core").Locator} */
const rowOf = (tab, panel, text) => tab.panel(panel).getByRole("row").filter({ hasText: text });

/**
 * Starts a contender, and waits until its key is in the queue. Its command ends with this process' pipe.
 * @type {(cluster: Cluster, value: string) => Promise<import("node:child_process").ChildProcess>}
 */
async function contend(cluster, value) {
  const child = cluster.spawn("elect", HOSTILE, "--value", value, "--ttl", "120", "--", "cat");
  while (child.exitCode === null) {
    const keys = await cluster.run(["scan", "locks"]);
    if (keys.includes(value)) return child;
  }
  throw new Error(`calamus elect has ended: ${child.stderr.read()}`);
}

/** @type {Record<string, (stage: Stage) => Promise<void>>} */
export const steps = {
  async "lists users and roles, with hostile names"({ cluster, tab }) {
    await cluster.run(["role", "grant", HOSTILE, "--read", "--tree", HOSTILE, "--prefix", "<b>", "--backup"]);
    await cluster.run(["user", "add", HOSTILE, "--role", HOSTILE]);
    await tab.go("Users");
    await shows(tab.panel("Users"), `${SHOWN}${SHOWN}certificate`);
    await shows(tab.panel("Roles"), `read the keys that begin with “<b>” in “${SHOWN}”backup${SHOWN}`);
    await shows(rowOf(tab, "Roles", "operator"), /all keys in all trees.*olga/);
    await tab.look("users");
  },

  async "shows a lock's holder and queue, and revokes their leases"(stage) {
    const { cluster, tab } = stage;
    await tab.go("Locks");
    await shows(tab.panel("Locks"), "No lock is held here");
    await cluster.put("locks", "not a lock", "");
    const holderEnded = once(await contend(cluster, "<i>first</i>"), "exit");
    await contend(cluster, "second");
    await contend(cluster, "third");
    await tab.press("Refresh");
    await shows(tab.panel("Locks"), /1 lock.*<i>first<\/i>.*holds.*second.*number 1.*third.*number 2/);
    await shows(rowOf(tab, "Locks", "holds"), `${SHOWN}process `);
    await tab.look("locks");

    await rowOf(tab, "Locks", "holds").getByRole("button").click();
    await shows(tab.page.getByRole("dialog"), `locks ${SHOWN}/`);
    await tab.page.getByLabel("To confirm").fill("revoke");
    await confirmWithout(stage, ALL_DATA, "Revoke");
    assert.match(await cluster.run(["scan", "locks"]), /first/);
    await retryAndLoseAnswer(tab, "Leases/Revoke");
    await tab.look("revoke");
    await retryAndClose(tab, "had already ended");
    await holderEnded;
    await shows(rowOf(tab, "Locks", "holds"), "second");

    await tab.go("Leases");
    await shows(tab.panel("Leases"), "2 leases");
    await shows(rowOf(tab, "Leases", `locks ${SHOWN}/`), /admin\d+ (s|min)of 2 min/);
    await tab.look("leases");
    await tab.panel("Leases").getByRole("button", { name: "Revoke" }).first().click();
    await tab.page.getByLabel("To confirm").fill("revoke");
    await tab.press("Revoke");
    await shows(outcomeOf(tab), "The lease has ended, with 2 keys.");
    await tab.press("Close");
    await shows(tab.panel("Leases"), "1 lease");
  },

  async "pages through the leases"({ cluster, tab }) {
    for (let granted = 0; granted < 21; granted++) await cluster.run(["lease", "grant", "1h"]);
    await tab.press("Refresh");
    await shows(tab.panel("Leases"), "20 leases");
    await tab.press("Next");
    await shows(tab.panel("Leases"), "2 leases");
    await tab.press("Previous");
    await shows(tab.panel("Leases"), "20 leases");
  },

  async "names no holder of a queue that it has read in part"({ cluster, tab }) {
    const crowd = Array.from({ length: 1001 }, (_, at) => `b/${String(at).padStart(16, "0")}`);
    await cluster.load("crowded", ["a/00000000000000ff", ...crowd]);
    await tab.go("Locks");
    await tab.type("Tree", "crowded");
    await tab.press("Show");
    await tab.page.getByText("Only the first 1,000 keys were read").waitFor();
    assert.equal(await tab.page.getByText("holds", { exact: true }).count(), 1);
    await tab.type("Name begins with", "a");
    await tab.page.keyboard.press("Enter");
    await shows(tab.panel("Locks"), /1 lock.*lease 255holds/);
  },

  async "offers no action without its right"({ setup, cluster }) {
    await cluster.run(["role", "grant", "viewer", "--status", "--read", "--all-trees"]);
    await cluster.run(["role", "grant", "viewer", "--write", "--tree", "locks", "--prefix", "own/"]);
    const tab = await openAsNewUser(setup, cluster, "vera", "viewer");
    const views = await tab.views.allTextContents();
    assert.deepEqual(views, ["Cluster", "History", "Data", "Locks", "Leases", "Replicas", "Databases"]);
    const actions = tab.page.getByRole("button", { name: /Transfer|Revoke|Drop/ });
    for (const [view, panel, text] of [
      ["Cluster", "Nodes", "leader"],
      ["Locks", "Locks", "holds"],
      ["Leases", "Leases", "No leases here"],
    ]) {
      await tab.go(view);
      await shows(tab.panel(panel), text);
      assert.equal(await actions.count(), 0, view);
    }
    await tab.openTree("locks");
    assert.equal(await actions.count(), 0);
    await tab.close();
  },

  async "drops a tree after its name is typed, and only once"(stage) {
    const { cluster, tab } = stage;
    await cluster.put(HOSTILE, "old", "value");
    await tab.openTree(SHOWN);
    await tab.press("Drop tree");
    await shows(tab.page.getByRole("dialog"), "it held 1 entry");
    await tab.page.getByLabel("To confirm").fill("another name");
    await tab.page.keyboard.press("Enter");
    assert.ok(await tab.page.getByRole("button", { name: "Drop", exact: true }).isDisabled());
    await tab.page.getByLabel("To confirm").fill(SHOWN);
    await tab.look("drop");
    await confirmWithout(stage, ALL_DATA, "Drop");
    assert.match(await cluster.get(HOSTILE, "old"), /value/);

    await retryAndLoseAnswer(tab, "Kv/Txn");
    await cluster.put(HOSTILE, "new", "value");
    await retryAndClose(tab, "The tree is dropped.");
    await tab.openTree(SHOWN);
    await tab.lists(["new"]);
  },

  async "backs up, and remembers a success and a failure"(stage) {
    const { tab } = stage;
    await tab.go("Backups");
    await rowOf(tab, "Targets", "near").getByRole("button").click();
    await tab.page.getByRole("dialog").getByLabel("Kind").selectOption("Full");
    await confirmWithout(stage, ["--backup"], "Back up");
    await retryAndLoseAnswer(tab, "Backup/Run");
    await retryAndClose(tab, "The full backup is complete");
    await shows(rowOf(tab, "Targets", "near"), /agofull, .* up to transaction \d+/);

    await rowOf(tab, "Targets", "broken").getByRole("button").click();
    await tab.press("Back up");
    await shows(outcomeOf(tab), "The backup has failed.");
    await tab.press("Close");
    await tab.page.getByText("The last backup to broken has failed").waitFor();
    await tab.look("targets");
    await tab.go("History");
    await shows(tab.panel("Events"), /A backup to broken failed.*A full backup to near finished/);
  },

  async "transfers the leadership to the chosen node"(stage) {
    const { cluster, tab } = stage;
    const { leader, followers } = await cluster.roles();
    const chosen = followers[1];
    await tab.go("Cluster");
    await shows(tab.panel("Summary"), new RegExp(`3 of 3 voters.*Leader${leader.name}`));
    await tab.press("Transfer leadership");
    await tab.page.getByLabel("New leader").selectOption(chosen.name);
    await tab.look("transfer");
    await confirmWithout(stage, ["--membership"], "Transfer");
    assert.deepEqual((await cluster.roles()).leader, leader);
    await retryAndLoseAnswer(tab, "Cluster/Transfer");
    await retryAndClose(tab, `${chosen.name} leads now.`);
    await shows(tab.panel("Summary"), `Leader${chosen.name}`);
  },

  async "shows a replica's own history"({ setup, cluster }) {
    const [replica] = cluster.replicas;
    const origin = cluster.origin(replica);
    const [certPath, keyPath] = ["tls.crt", "tls.key"].map((name) => join(cluster.certs, "admin", name));
    const tab = await Tab.open(setup, origin, { clientCertificates: [{ origin, certPath, keyPath }] });
    await tab.go("History");
    await shows(tab.panel("Events"), `${replica.name} started`);
    assert.equal(await tab.page.getByRole("figure", { name: "Memory" }).locator(".line").count(), 1);
    await tab.go("Locks");
    await shows(tab.panel("Locks"), "holds");
    await tab.close();
  },
};
