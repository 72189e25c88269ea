// The view of the text indexes, with a search box.

import { Answer } from "./answer.js";
import { escape } from "./bytes.js";
import { Catalog } from "./catalog.js";
import { VERBATIM, empty, field, form, h, panel, small, table } from "./dom.js";
import { count, counted, treeName, visible } from "./format.js";
import { describeStatus, describeWarnings, isBuilding, isReady, namesOf, preview, whyNotReady } from "./indexing.js";

/** @typedef {import("./protobuf.js").Message} Message */

const PAGE_ROWS = 20;
/** The node refuses to skip more matches. */
const LARGEST_OFFSET = 10_000;
const HINT = 'All words must occur. You can also write OR, NOT, (parentheses), "a phrase", prefi* and field:word.';

/** @type {import("./catalog.js").Kind} */
const TEXT_INDEXES = {
  page: "text",
  title: "Text indexes",
  ifNone: "There are no text indexes that you may read. A text index finds the documents of a tree by their words:",
  example: "calamus text create cities names name",
  list: async (read) => (await read("TextIndexes/List", {})).indexes,
  namesOf,
  describe: (index) => [small(describeFields(index.definition)), ...describeStatus(index)],
  isBusy: isBuilding,
  open: (index, read) => new SearchBox(index, read),
};

/** @type {import("./pages.js").Page} */
const page = {
  name: "text",
  title: "Text",
  group: "Data",
  order: 32,
  isAllowed: () => true,
  create: (root, connection) => new Catalog(root, connection, TEXT_INDEXES),
};
export default page;

/** @param {Message} definition */
function describeFields({ fields, language }) {
  const source = fields.length ? fields.map(visible).join(", ") : "plain text";
  return `${source} · ${visible(language) || "no stemming"}`;
}

class SearchBox {
  #answer = new Answer("The matches");
  #words = h("input", VERBATIM);
  #form = form(
    { class: "question", role: "search" },
    () => this.#ask(),
    field("Words", this.#words),
    h("button", { class: "primary" }, "Search"),
    small(HINT),
  );

  /**
   * @param {Message} index
   * @param {import("./catalog.js").Read} read
   */
  constructor(index, read) {
    const { tree, name } = index.definition;
    this.names = namesOf(index);
    this.read = read;
    this.element = panel(
      "Matches",
      `in ${treeName(tree)}, by the index ${visible(name)}`,
      this.#form,
      this.#answer.element,
    );
  }

  /** @param {Message} index */
  update(index) {
    this.#form.hidden = !isReady(index);
    if (isReady(index)) this.#ask();
    else this.#answer.load(() => [whyNotReady(index)]);
  }

  #ask() {
    const words = this.#words.value.trim();
    if (words) this.#answer.loadPage((/** @type {number | undefined} */ offset) => this.#readPage(words, offset));
    else this.#answer.load(() => [empty("Type some words. The best matches come first.")]);
  }

  /** @param {string} words */
  async #readPage(words, offset = 0) {
    const query = { ...this.names, query: words, limit: PAGE_ROWS, offset };
    const { found } = await this.read("TextIndexes/Search", { query });
    const { matches, total } = found;
    const warnings = describeWarnings(found);
    const all = counted(total, "match", "matches");
    if (!matches.length) {
      return { content: [...warnings, empty("No document matches. Try fewer words, or a prefi*.")], extent: all };
    }

    const rows = table(
      "found cards",
      [
        ["Key", (/** @type {Message} */ match) => escape(match.entry.key), "code name"],
        ["Document", (match) => preview(match.entry.value), "code long"],
        ["Score", (match) => match.score.toPrecision(4), "number"],
      ],
      matches,
    );
    const end = offset + matches.length;
    const extent = matches.length < total ? `${count(offset + 1)} to ${count(end)} of ${all}` : all;
    return { content: [...warnings, rows], extent, next: end < total && end <= LARGEST_OFFSET ? end : undefined };
  }
}
