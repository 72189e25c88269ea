// Reading and changing entries. The command line is the witness of what is stored.

import assert from "node:assert/strict";
import { readFile } from "node:fs/promises";
import { Tab, shows } from "./tab.js";

/** @typedef {{cluster: import("./cluster.js").Cluster, tab: Tab}} Stage */

const ORDERS = Array.from({ length: 120 }, (_, at) => `${at < 70 ? "eu" : "us"}/${String(at).padStart(3, "0")}`);
const LARGE = Buffer.alloc(8 << 20, "large ");

/** @type {(setup: import("./tab.js").Setup, cluster: Stage["cluster"]) => Promise<Stage>} */
export async function prepare(setup, cluster) {
  await cluster.load("orders", ORDERS);
  await cluster.put("notes", "plan", "first");
  return { cluster, tab: await Tab.open(setup, cluster.origin(cluster.members[1])) };
}

/** @type {(tab: Tab, key: string) => Promise<void>} */
async function lookUp(tab, key) {
  await tab.type("Key", key);
  await tab.page.keyboard.press("Enter");
}

/** @type {(tab: Tab, text: string) => Promise<void>} */
async function edit(tab, text) {
  await tab.press("Edit");
  await tab.type("Value", text);
}

/** @param {Tab} tab */
const shownValue = (tab) => tab.entry.getByRole("group", { name: "Value" }).textContent();

/** @type {Record<string, (stage: Stage) => Promise<void>>} */
export const steps = {
  async "pages through a tree, by prefix and from a key"({ tab }) {
    await tab.openTree("orders");
    await shows(tab.panel("Trees").getByRole("row"), /^orders120[\d.]+ KiB[12]$/);
    await tab.lists(ORDERS.slice(0, 50));
    await tab.look("data");
    await tab.press("Next");
    await tab.lists(ORDERS.slice(50, 100));
    await tab.press("Next");
    await tab.lists(ORDERS.slice(100));
    assert(await tab.page.getByRole("button", { name: "Next" }).isDisabled());
    await tab.press("Previous");
    await tab.lists(ORDERS.slice(50, 100));

    await tab.type("Prefix", "eu/");
    await tab.type("From", "eu/060");
    await tab.press("Scan");
    await tab.lists(ORDERS.slice(60, 70));
    await tab.press("Previous");
    await tab.lists(ORDERS.slice(10, 60));
  },

  async "edits an entry, and does not overwrite a change that it has not seen"({ cluster, tab }) {
    await tab.openTree("notes");
    await tab.press("plan");
    await edit(tab, "second");
    await tab.page.keyboard.press("Escape");
    await shows(tab.entry, "not saved");
    await tab.press("Save");
    await shows(tab.entry, "Saved as version");
    assert.equal(await cluster.get("notes", "plan"), "second");

    await edit(tab, "mine");
    await cluster.put("notes", "plan", "theirs");
    await tab.press("Save");
    await shows(tab.entry, /Conflict.*theirs/);
    assert.equal(await cluster.get("notes", "plan"), "theirs");
    await tab.look("conflict");
    await tab.press("Save mine instead");
    await shows(tab.entry, "Saved as version");
    assert.equal(await cluster.get("notes", "plan"), "mine");
  },

  async "calls a lost answer an unknown outcome"({ tab }) {
    tab.expectsFailedRequests = true;
    await tab.page.route("**/Txn", (route) => route.fetch().then(() => route.abort()), { times: 1 });
    await edit(tab, "unanswered");
    await tab.press("Save");
    await shows(tab.entry, "The outcome is unknown");
    await tab.press("Save");
    await shows(tab.entry, "already has this value");
    tab.expectsFailedRequests = false;
  },

  async "deletes only after a confirmation, and only the version that it read"({ cluster, tab }) {
    await tab.press("Delete");
    await cluster.put("notes", "plan", "newer");
    await tab.press("Delete it");
    await shows(tab.entry, /newer.*Nothing was deleted/);
    await tab.press("Delete");
    await tab.press("Delete it");
    await shows(tab.entry, "Deleted.");
    await assert.rejects(cluster.get("notes", "plan"));
    await tab.press("Close");
  },

  async "adds binary entries, and reports a refusal"({ cluster, tab }) {
    await tab.press("Add entry");
    await tab.type("Key", "k".repeat(3000));
    await tab.press("Save");
    await shows(tab.entry, /Nothing was changed.*2,?048/);
    await tab.type("Key", "\\x00\\xffé\\\\");
    await tab.press("Hex");
    await tab.type("Value", "00 fe 0");
    await tab.press("Save");
    await shows(tab.entry, "two digits");
    await tab.type("Value", "00 fe 0d");
    await tab.press("Save");
    await shows(tab.entry, "Saved as version");
    assert.equal((await cluster.run(["get", "--hex", "notes", "00ffc3a95c"])).trim(), "00fe0d");
    await tab.press("Close");
    await tab.press("\\x00\\xffé\\\\");
    await shows(tab.entry, "00 fe 0d");
    await tab.press("Close");
  },

  async "pages past the longest key"({ cluster, tab }) {
    const key = "k".repeat(2048);
    await cluster.put("long", key, "");
    await tab.openTree("long");
    await tab.lists([key]);
    await tab.look("long-key");
  },

  async "shows JSON as JSON, and keeps every digit and every CR"({ cluster, tab }) {
    await cluster.put("notes", "json", '{"id":18446744073709551615,"price":1.10,"tags":[ ],"say":"a\\",{b"}');
    await cluster.put("notes", "lines", "\ufeffone\r\ntwo\r\n");
    await tab.openTree("notes");
    await lookUp(tab, "json");
    const indented = '{\n  "id": 18446744073709551615,\n  "price": 1.10,\n  "tags": [],\n  "say": "a\\",{b"\n}';
    assert.equal(await shownValue(tab), indented);
    await tab.look("json");
    await tab.press("Edit");
    await tab.press("Save");
    await shows(tab.entry, "nothing was written");
    await tab.press("Close");

    await lookUp(tab, "lines");
    await tab.press("Edit");
    await tab.press("Text");
    await shows(tab.entry, "such as CR");
    await tab.type("Value", (await tab.entry.getByRole("textbox").inputValue()).replace("two", "2"));
    await tab.press("Save");
    await shows(tab.entry, "Saved as version");
    assert.equal(await cluster.get("notes", "lines"), "\ufeffone\r\n2\r\n");
    await tab.press("Close");
  },

  async "keeps markup in trees, keys and values as text"({ cluster, tab }) {
    const markup = "<script>alert(1)</script><img src=x onerror=alert(2)>";
    const [tree, key, value] = [`${markup}&#?`, `key${markup}`, JSON.stringify(markup)];
    await cluster.put(tree, key, value);
    await tab.openTree(tree);
    await tab.lists([key]);
    await shows(tab.panel("Entries").getByRole("cell"), value);
    await tab.press(key);
    assert.equal(await shownValue(tab), value);
    assert.equal(await tab.entry.getByRole("heading").textContent(), key);
    assert.equal(await tab.page.locator("body script, img").count(), 0);
    await tab.look("markup");
    await tab.press("Close");
  },

  async "pages through a multi-value tree, and adds and removes a value"({ cluster, tab }) {
    const rows = [...ORDERS.map((order) => `${order},paid`), ...ORDERS.map((order) => `all,${order}`)];
    await cluster.run(["load", "--tree", "tags"], ["key,multi_value", ...rows].join("\n"));
    await tab.openTree("tags");
    await tab.lists(["all", ...ORDERS.slice(0, 49)]);
    await tab.press("Next");
    await tab.lists(ORDERS.slice(49, 99));
    await tab.press("Previous");
    await tab.press("all");
    await shows(tab.entry, /120 values.*eu\/049/);
    await tab.press("Next");
    await shows(tab.entry, /eu\/050.*us\/099/);
    await tab.look("values");
    await tab.press("Close");

    await tab.press("eu/000");
    await tab.type("Value", "sent\\n");
    await tab.press("Add value");
    await shows(tab.entry, "2 values");
    await tab.entry.getByRole("button", { name: "Remove", exact: true }).first().click();
    await tab.press("Remove it");
    await shows(tab.entry, /1 value.*Removed/);
    assert.equal(await cluster.run(["values", "list", "tags", "eu/000"]), "eu/000\tsent\\n\n");
    await tab.press("Close");
  },

  async "reads large values a few at a time, and downloads one whole"({ cluster, tab }) {
    for (const key of ["a", "b"]) await cluster.put("large", key, LARGE);
    await tab.openTree("large");
    await tab.lists(["a"]);
    await tab.press("Next");
    await tab.lists(["b"]);
    await tab.press("b");
    await shows(tab.entry, "only the beginning");
    const [download] = await Promise.all([tab.page.waitForEvent("download"), tab.press("Download")]);
    assert(LARGE.equals(await readFile(await download.path())));
  },
};
