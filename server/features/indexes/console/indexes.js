// The view of the secondary indexes, with a form that queries one.

import { Answer } from "./answer.js";
import { escape } from "./bytes.js";
import { Catalog } from "./catalog.js";
import { VERBATIM, empty, field, form, h, panel, select, small, table } from "./dom.js";
import { counted, treeName, visible } from "./format.js";
import { describeStatus, describeWarnings, isBuilding, isReady, namesOf, preview, whyNotReady } from "./indexing.js";

/** @typedef {import("./protobuf.js").Message} Message */
/** What the user has typed for one field. @typedef {{path: string, equal: string, least: string, most: string}} Condition */

const PAGE_ROWS = 25;
const HINT =
  'Fill in the fields in order; the last one may have a range. 12, true and null are JSON. Oslo and "12" are strings.';

/** @type {import("./catalog.js").Kind} */
const INDEXES = {
  page: "indexes",
  title: "Indexes",
  ifNone: "There are no indexes that you may read. An index finds the JSON documents of a tree by their fields:",
  example: "calamus index create cities by_size country population:desc",
  list: async (read) => (await read("Indexes/List", {})).indexes,
  namesOf,
  describe: (index) => [small(describeFields(index.definition)), ...describeStatus(index)],
  isBusy: isBuilding,
  open: (index, read) => new QueryForm(index, read),
};

/** @type {import("./pages.js").Page} */
const page = {
  name: "indexes",
  title: "Indexes",
  group: "Data",
  order: 31,
  isAllowed: () => true,
  create: (root, connection) => new Catalog(root, connection, INDEXES),
};
export default page;

/** @param {Message} definition */
function describeFields({ fields, unique }) {
  const paths = fields.map(
    (/** @type {Message} */ { path, descending }) => visible(path) + (descending ? " descending" : ""),
  );
  return `${unique ? "unique " : ""}by ${paths.join(", ")}`;
}

class QueryForm {
  #answer = new Answer("The documents");
  #order = select([
    ["forward", "As the index"],
    ["reverse", "Reversed"],
  ]);

  /**
   * @param {Message} index
   * @param {import("./catalog.js").Read} read
   */
  constructor(index, read) {
    const { tree, name, fields } = index.definition;
    this.names = namesOf(index);
    this.read = read;
    /** @type {ConditionRow[]} */
    this.rows = fields.map((/** @type {Message} */ { path }) => new ConditionRow(visible(path)));
    this.form = form(
      { class: "question" },
      () => this.#ask(),
      ...this.rows.map((row) => row.element),
      h("div", {}, field("Order", this.#order)),
      h("button", { class: "primary" }, "Find"),
      small(HINT),
    );
    this.element = panel(
      "Documents",
      `of ${treeName(tree)}, by the index ${visible(name)}`,
      this.form,
      this.#answer.element,
    );
  }

  /** @param {Message} index */
  update(index) {
    this.form.hidden = !isReady(index);
    if (isReady(index)) this.#ask();
    else this.#answer.load(() => [whyNotReady(index)]);
  }

  #ask() {
    const conditions = this.rows.map((row) => row.condition);
    const reverse = this.#order.value === "reverse";
    this.#answer.loadPage((/** @type {Uint8Array | undefined} */ page) =>
      this.#readPage({ ...this.names, ...boundsOf(conditions), reverse, limit: PAGE_ROWS, page }),
    );
  }

  /** @param {Message} query */
  async #readPage(query) {
    const found = (await this.read("Indexes/Query", { query })).page;
    const { entries, next_page } = found;
    const next = next_page.length ? next_page.slice() : undefined;
    const rows = table(
      "found cards",
      [
        ["Key", (/** @type {Message} */ entry) => escape(entry.key), "code name"],
        ["Document", (entry) => preview(entry.value), "code long"],
      ],
      entries,
    );
    const ifNone = next || query.page ? "This page has no further documents." : "No document matches.";
    const content = [...describeWarnings(found), entries.length ? rows : empty(ifNone)];
    return { content, extent: counted(entries.length, "document"), next };
  }
}

class ConditionRow {
  #equal = h("input", VERBATIM);
  #least = h("input", VERBATIM);
  #most = h("input", VERBATIM);

  /** @param {string} path */
  constructor(path) {
    this.path = path;
    this.#least.ariaLabel = `${path} at least`;
    this.#most.ariaLabel = `${path} at most`;
    const fields = [field(`${path} equals`, this.#equal), field("at least", this.#least), field("at most", this.#most)];
    this.element = h("div", { class: "whole condition" }, ...fields);
  }

  /** @returns {Condition} */
  get condition() {
    const [equal, least, most] = [this.#equal, this.#least, this.#most].map((input) => input.value.trim());
    return { path: this.path, equal, least, most };
  }
}

/**
 * Throws if an index cannot answer these conditions.
 * @param {Condition[]} conditions
 */
function boundsOf(conditions) {
  const lastUsed = conditions.findLastIndex(({ equal, least, most }) => equal || least || most);
  /** @type {Message} */
  const bounds = { equal: [] };
  for (const [at, { path, equal, least, most }] of conditions.entries()) {
    if (equal && (least || most)) throw new Error(`${path} has both a value and a range. Clear one of them.`);
    if (!equal && at < lastUsed) {
      throw new Error(`the index sorts by ${path} before ${conditions[lastUsed].path}. Fill in “${path} equals”.`);
    }
    if (equal) bounds.equal.push(asJson(equal));
    if (least) bounds.lower = { value: asJson(least) };
    if (most) bounds.upper = { value: asJson(most) };
  }
  return bounds;
}

/**
 * JSON is sent as it was typed, so that a large integer keeps its digits. Any other text is a string.
 * @param {string} typed
 */
function asJson(typed) {
  try {
    JSON.parse(typed);
    return typed;
  } catch {
    return JSON.stringify(typed);
  }
}
