// The tree of replicas. Every replica answers each survey, so the page asks seldom, and only while it is open.
//
// A replica is less trusted than a member. Its texts are escaped and cut short, and its address never becomes a link.

import { escape, utf8 } from "./bytes.js";
import {
  VERBATIM,
  badge,
  button,
  consoleLink,
  empty,
  field,
  fill,
  h,
  notice,
  panel,
  patch,
  small,
  table,
} from "./dom.js";
import { NONE, count, counted, duration, messageOf } from "./format.js";

/** @typedef {import("./protobuf.js").Message} Message */
/** @typedef {[tone: import("./dom.js").Tone, text: string]} Finding */

const SURVEY_PAUSE_MS = 2000;
const SURVEY_OPTIONS = { seconds: 10 };
const PAGE_ROWS = 100;
/** No replica is deeper, whatever it says. */
const MOST_DEPTH = 12;
const MOST_CHARACTERS = 300;

/** @type {Record<string, string>} */
const KINDS = { KIND_STANDBY: "stand-by", KIND_DELAYED: "delayed", KIND_EMBEDDED: "embedded" };

/** @type {import("./pages.js").Page} */
const page = {
  name: "replicas",
  title: "Replicas",
  order: 60,
  isAllowed: (rights) => rights.seesStatus,
  create: (root, connection) => new ReplicasView(root, connection),
};
export default page;

/** @param {string} text */
const shown = (text) => escape(utf8.encode(text.slice(0, MOST_CHARACTERS)));

/** @param {Message} replica */
const kindOf = (replica) => KINDS[replica.kind] ?? "replica";

/** @param {Message} replica */
const needsAttention = (replica) => !replica.is_current || replica.has_lost_txns;

/** A response of `Replicas.List`. */
class Tree {
  /** @param {Message} listed */
  constructor(listed) {
    this.listed = listed;
    /** A replica knows only itself and the replicas below it. */
    this.isWhole = listed.node.kind === "KIND_MEMBER";
    /** Each follows its parent. @type {Message[]} */
    this.replicas = this.isWhole ? listed.replicas : [listed.node, ...listed.replicas];
    this.lagging = this.replicas.filter((replica) => !replica.is_current).length;
    /** @type {Message[]} */
    this.nodes = [...this.replicas, ...listed.members];
    this.names = new Map(this.nodes.map((node) => [node.address, node.name]));
  }

  /** @param {Message} replica */
  parentOf({ parent }) {
    return parent ? (this.names.get(parent) ?? parent) : NONE;
  }

  /**
   * A replica that has not answered has no version, and no figures.
   * @param {Message} replica
   */
  lagOf({ version, applied_txn, newest_txn }) {
    if (!version) return NONE;
    const known = this.listed.node.applied_txn;
    const lag = (newest_txn > known ? newest_txn : known) - applied_txn;
    return lag > 0 ? counted(lag, "txn") : "none";
  }

  /** @type {(replica: Message, wanted: string) => boolean} */
  matches(replica, wanted) {
    const texts = [replica.name, replica.address, kindOf(replica), this.parentOf(replica), replica.state];
    return texts.some((text) => text.toLowerCase().includes(wanted));
  }
}

/** @type {(tree: Tree) => Generator<Finding>} */
function* standbyFindings({ listed, nodes }) {
  for (const { name, address, must_be_fenced } of listed.standbys) {
    const who = `${shown(name)} at ${shown(address)}`;
    if (must_be_fenced) yield ["bad", `${who} has not heard of the promotion, and may take writes if it runs`];
    else if (!nodes.some((node) => node.name === name)) yield ["bad", `${who} is a stand-by that follows no member`];
  }
}

/**
 * The worst come first.
 * @type {(tree: Tree) => Generator<Finding>}
 */
function* findings(tree) {
  if (tree.isWhole) yield* standbyFindings(tree);
  if (tree.lagging) yield ["warn", `${counted(tree.lagging, "replica is", "replicas are")} not current`];
  for (const name of tree.listed.silent_members)
    yield ["warn", `${name} does not answer, so the replicas below it are not shown`];
  const savers = tree.replicas.filter((replica) => replica.has_lost_txns).length;
  if (savers)
    yield [
      "warn",
      `${counted(savers, "replica has", "replicas have")} saved changes that a promotion has lost: see calamus standby lost`,
    ];
}

/** @type {(tree: Tree, worst?: Finding) => Finding} */
function verdict(tree, worst) {
  if (worst) return [worst[0], "Needs attention"];
  return tree.replicas.length ? ["good", "All current"] : ["quiet", "No replicas"];
}

/** @param {Tree} tree */
function subtitle({ isWhole, listed }) {
  if (isWhole) return h("p", {}, "A replica that follows no node is not listed.");
  const text = `This is the tree from ${listed.node.name} down. The members show all of it:`;
  return h("p", { class: "links" }, text, ...listed.members.map(consoleLink));
}

/** @param {Tree} tree */
function summary(tree) {
  const found = [...findings(tree)];
  const [tone, word] = verdict(tree, found[0]);
  const facts = Object.entries({
    Replicas: tree.replicas.length,
    "Not current": tree.lagging,
    "Stand-by nodes": tree.listed.standbys.length,
  });
  return h(
    "section",
    { class: `panel summary ${tone}`, "aria-label": "Summary of the replicas" },
    h("div", {}, h("h2", {}, word), subtitle(tree)),
    h("dl", {}, ...facts.map(([name, value]) => h("div", {}, h("dt", {}, name), h("dd", {}, count(value))))),
    h("ul", { class: "findings" }, ...found.map(([tone, text]) => h("li", { class: tone }, text))),
  );
}

/** @param {Message} replica */
function branch({ name, address, depth }) {
  const indents = Array.from({ length: Math.min(depth, MOST_DEPTH) - 1 }, () => h("span", { class: "indent" }));
  return h("div", { class: "branch" }, ...indents, h("div", {}, shown(name), small(shown(address))));
}

/** @param {Message} replica */
const state = (replica) => [
  badge(replica.is_current ? "good" : "warn", shown(replica.state)),
  !replica.is_current && small("not current"),
  replica.has_lost_txns && small("has saved lost changes"),
];

/** @type {(tree: Tree, replicas: Message[]) => HTMLElement} */
const rowsOf = (tree, replicas) =>
  table(
    "cards replicas",
    [
      ["Replica", branch],
      ["Kind", (replica) => [kindOf(replica), replica.delay_seconds > 0 && small(duration(replica.delay_seconds))]],
      ["Fed by", (replica) => shown(tree.parentOf(replica))],
      ["State", state],
      ["Lag", (replica) => tree.lagOf(replica), "number"],
      ["Age", ({ age_micros }) => (age_micros === undefined ? NONE : duration(Number(age_micros) / 1e6)), "number"],
      ["Applied txn", ({ version, applied_txn }) => (version ? String(applied_txn) : NONE), "number"],
      ["Version", ({ version }) => shown(version) || NONE],
    ],
    replicas,
  );

/** The table of the replicas, with a filter and pages. */
class TreePanel {
  /** @type {Tree | undefined} */
  #tree;
  #page = 0;
  #filter = h("input", {
    ...VERBATIM,
    placeholder: "name, address, kind, parent or state",
    oninput: () => this.#turnTo(0),
  });
  #onlyTroubled = h("input", { type: "checkbox", onchange: () => this.#turnTo(0) });
  #rows = h("div");
  #range = small();
  #previous = button("Previous", () => this.#turnTo(this.#page - 1));
  #next = button("Next", () => this.#turnTo(this.#page + 1));
  element = panel(
    "Tree of replicas",
    "a replica has received every commit that is older than its age",
    h("div", { class: "tools" }, field("Find replicas", this.#filter)),
    h("label", { class: "option" }, this.#onlyTroubled, "Only those that need attention"),
    this.#rows,
    h("footer", {}, this.#range, this.#previous, this.#next),
  );

  /** @param {Tree} tree */
  show(tree) {
    this.#tree = tree;
    this.#turnTo(this.#page);
  }

  /** @param {Tree} tree */
  #select(tree) {
    const wanted = this.#filter.value.trim().toLowerCase();
    const matching = tree.replicas.filter((replica) => tree.matches(replica, wanted));
    return this.#onlyTroubled.checked ? matching.filter(needsAttention) : matching;
  }

  /** @param {number} page */
  #turnTo(page) {
    if (!this.#tree) return;
    const selected = this.#select(this.#tree);
    const lastPage = Math.max(0, Math.ceil(selected.length / PAGE_ROWS) - 1);
    this.#page = Math.min(page, lastPage);
    this.#previous.disabled = this.#page === 0;
    this.#next.disabled = this.#page === lastPage;

    const start = this.#page * PAGE_ROWS;
    const rows = selected.slice(start, start + PAGE_ROWS);
    const hint = this.#tree.replicas.length
      ? "No replica matches."
      : "Start a replica with calamus serve --replica-of ADDRESSES.";
    patch(this.#rows, rows.length ? rowsOf(this.#tree, rows) : empty(hint));
    patch(
      this.#range,
      rows.length > 0 && `${count(start + 1)} to ${count(start + rows.length)} of ${count(selected.length)}`,
    );
  }
}

class ReplicasView {
  #problem = h("div", { role: "alert" });
  #summary = h("div");
  #tree = new TreePanel();
  #revoked = h("div");
  /** When the next survey is due. None is while one runs. */
  #dueAt = 0;

  /**
   * @param {HTMLElement} root
   * @param {import("./rpc.js").Connection} connection
   */
  constructor(root, connection) {
    this.root = root;
    this.connection = connection;
    fill(root, this.#problem, this.#summary, this.#tree.element, this.#revoked);
  }

  open() {
    this.#surveyIfDue();
  }

  /** It does not wait for the survey, so that a slow one does not hold up the other pages. */
  async refresh() {
    this.#surveyIfDue();
    return undefined;
  }

  async #surveyIfDue() {
    if (this.root.hidden || performance.now() < this.#dueAt) return;
    this.#dueAt = Infinity;
    try {
      const listed = await this.connection.call("Replicas/List", { scope: "SCOPE_CLUSTER" }, SURVEY_OPTIONS);
      this.#show(new Tree(listed));
    } catch (error) {
      patch(this.#problem, notice("bad", `The list of replicas is not up to date: ${messageOf(error)}.`));
    }
    this.#dueAt = performance.now() + SURVEY_PAUSE_MS;
  }

  /** @param {Tree} tree */
  #show(tree) {
    fill(this.#problem);
    patch(this.#summary, summary(tree));
    this.#tree.show(tree);
    const names = tree.listed.revoked.map(shown).join(", ");
    patch(this.#revoked, names && panel("Revoked", "no node feeds a replica with one of these names", empty(names)));
  }
}
