// The view of the counters: their values, and what each site has added.

import { Answer } from "./answer.js";
import { unescape, utf8 } from "./bytes.js";
import { Catalog } from "./catalog.js";
import { VERBATIM, empty, field, form, h, panel, small, table } from "./dom.js";
import { count, counted, visible } from "./format.js";
import { isAll } from "./spans.js";

/** @typedef {import("./protobuf.js").Message} Message */
/** @typedef {import("./rights.js").Rights} Rights */

const PAGE_ROWS = 50;

/** @type {(rights: Rights) => import("./catalog.js").Kind} */
const collectionsFor = (rights) => ({
  page: "counters",
  title: "Collections",
  ifNone: "There are no counters that you may read. The first add creates a counter and its collection:",
  example: "calamus counter add views home 1",
  async list(read) {
    const { collections } = await read("Counters/ListCollections", {});
    return collections.map((/** @type {string} */ name) => ({ name }));
  },
  namesOf: ({ name }) => ({ collection: name }),
  open: ({ name }, read) => new CounterList(name, read, rights),
});

/** @type {import("./pages.js").Page} */
const page = {
  name: "counters",
  title: "Counters",
  group: "Data",
  order: 33,
  isAllowed: () => true,
  create: (root, connection, rights) => new Catalog(root, connection, collectionsFor(rights)),
};
export default page;

class CounterList {
  #answer = new Answer("The counters");
  #prefix = h("input", VERBATIM);

  /**
   * @param {string} collection
   * @param {import("./catalog.js").Read} read
   * @param {Rights} rights
   */
  constructor(collection, read, rights) {
    this.collection = collection;
    this.read = read;
    const readable = rights.spans("read", collection);
    // The node refuses a list that goes beyond the user's rights, so the form begins within them.
    if (readable.length) this.#prefix.value = visible(utf8.decode(readable[0].start));
    const question = form(
      { class: "question" },
      () => this.update(),
      field("Name begins with", this.#prefix),
      h("button", { class: "primary" }, "Show"),
      !isAll(readable) && small("You may not read all counters of this collection."),
    );
    this.element = panel("Counters", `of ${visible(collection)}`, question, this.#answer.element);
  }

  update() {
    const typed = this.#prefix.value;
    this.#answer.loadPage((/** @type {string | undefined} */ after) =>
      this.#readPage(utf8.decode(unescape(typed)), after),
    );
  }

  /** @param {string} prefix */
  async #readPage(prefix, after = "") {
    const request = { collection: this.collection, prefix, after, limit: PAGE_ROWS };
    const { counters, more } = await this.read("Counters/List", request);
    const rows = table(
      "found cards",
      [
        ["Counter", (/** @type {Message} */ counter) => visible(counter.name), "code"],
        ["Value", (counter) => h("b", {}, count(BigInt(counter.value))), "number amount long"],
        ["By site", cellsOf, "long"],
      ],
      counters,
    );
    return {
      content: [counters.length ? rows : empty("No counter has such a name.")],
      extent: counted(counters.length, "counter"),
      next: more ? counters.at(-1).name : undefined,
    };
  }
}

/** @param {Message} counter */
function cellsOf({ cells }) {
  return h("details", {}, h("summary", {}, counted(cells.length, "site")), h("ul", {}, ...cells.map(describeCell)));
}

/** @param {Message} cell */
function describeCell({ site, total, reset_sequence, reset_total }) {
  const share = BigInt(total) - BigInt(reset_total);
  const reset = reset_sequence > 0 && ` since a reset at ${count(BigInt(reset_total))}`;
  return h("li", {}, h("b", {}, count(share)), reset, small(visible(site)));
}
