// A view with a list of items, such as indexes or collections, beside the item that the address names.

import { VERBATIM, button, empty, fill, h, notice, panel, patch, small } from "./dom.js";
import { count, messageOf, visible } from "./format.js";

/** @typedef {import("./dom.js").Child} Child */
/** @typedef {import("./protobuf.js").Message} Message */
/**
 * Makes a call with the consistency that the user has chosen.
 * @typedef {(method: string, request: Message) => Promise<Message>} Read
 */
/**
 * Shows one item. `update` is called at first, and whenever the item is read again.
 * @typedef {{element: HTMLElement, update(item: Message): void}} Detail
 */
/**
 * @typedef {object} Kind
 * @property {string} page the name of the page
 * @property {string} title of the list
 * @property {string} ifNone explains an empty list, and introduces the example
 * @property {string} example a command that creates an item
 * @property {(read: Read) => Promise<Message[]>} list
 * @property {(item: Message) => Record<string, string>} namesOf what identifies the item in an address
 * @property {(item: Message) => Child[]} [describe]
 * @property {(item: Message) => boolean} [isBusy] while an item is, the list is read once a second
 * @property {(item: Message, read: Read) => Detail} open called again if the item's `definition` changes
 */

const ITEMS_SHOWN = 200;

export class Catalog {
  /** @type {Message[]} */
  #items = [];
  #wanted = new URLSearchParams();
  /** @type {{identity: string, detail: Detail, isBusy: boolean} | undefined} */
  #shown;
  /** Counts the reads, so that a slow answer cannot replace a newer one. */
  #reads = 0;
  #needsPoll = false;

  #filter = h("input", {
    ...VERBATIM,
    type: "search",
    placeholder: "Filter",
    "aria-label": "Filter",
    oninput: () => this.#showList(),
  });
  #local = h("input", { type: "checkbox", onchange: () => this.#load() });
  #list = h("div", {}, empty("Reading…"));
  #place = h("div", { hidden: true });

  /**
   * @param {HTMLElement} root
   * @param {import("./rpc.js").Connection} connection
   * @param {Kind} kind
   */
  constructor(root, connection, kind) {
    this.root = root;
    this.connection = connection;
    this.kind = kind;
    const refresh = button("Refresh", () => this.#load());
    const tools = h("div", { class: "tools" }, this.#filter, refresh);
    root.classList.add("catalog");
    fill(root, panel(kind.title, undefined, tools, this.#list, localOption(this.#local)), this.#place);
  }

  /** @param {URLSearchParams} query */
  open(query) {
    this.#wanted = query;
    this.#load();
  }

  async refresh() {
    if (this.#needsPoll && !this.root.hidden) this.#load({ isPoll: true });
    return undefined;
  }

  /** @type {Read} */
  #read = (method, request) => {
    const consistency = this.#local.checked ? "CONSISTENCY_LOCAL" : "CONSISTENCY_LINEARIZABLE";
    return this.connection.call(method, { ...request, consistency });
  };

  async #load({ isPoll = false } = {}) {
    const number = ++this.#reads;
    this.#needsPoll = false;
    const items = await this.kind.list(this.#read).catch((error) => {
      if (number === this.#reads) this.#complain(error);
    });
    if (!items || number !== this.#reads) return;
    this.#items = items;
    this.#needsPoll = items.some((item) => this.kind.isBusy?.(item));
    this.#showList();
    // The progress of another item must not disturb the one that the user looks at.
    if (!isPoll || this.#shown?.isBusy) this.#showChosen();
  }

  /** @param {unknown} error */
  #complain(error) {
    fill(this.#list, h("div", { role: "alert" }, notice("bad", `The list cannot be read: ${messageOf(error)}`)));
    this.#place.hidden = true;
  }

  /** The item that the address names. The default is the first one. */
  get #chosen() {
    if (this.#wanted.size === 0) return this.#items.at(0);
    return this.#items.find((item) =>
      Object.entries(this.kind.namesOf(item)).every(([part, name]) => this.#wanted.get(part) === name),
    );
  }

  /** @param {Message} item */
  #labelOf(item) {
    return Object.values(this.kind.namesOf(item)).map(visible).join(" / ");
  }

  #showList() {
    const { page, ifNone, example, namesOf, describe } = this.kind;
    if (!this.#items.length) return patch(this.#list, empty(ifNone), h("pre", { class: "example" }, example));

    const filter = this.#filter.value.toLowerCase();
    const found = this.#items.filter((item) => this.#labelOf(item).toLowerCase().includes(filter));
    const chosen = this.#chosen;
    const rows = found.slice(0, ITEMS_SHOWN).map((item) => {
      const href = `#${page}?${new URLSearchParams(namesOf(item))}`;
      const link = h("a", { class: "code", href, "aria-current": item === chosen && "true" }, this.#labelOf(item));
      return h("li", {}, link, ...(describe?.(item) ?? []));
    });
    patch(
      this.#list,
      rows.length ? h("ul", { class: "items" }, ...rows) : empty("No name matches."),
      found.length > rows.length && empty(`The filter finds the other ${count(found.length - rows.length)}.`),
    );
  }

  #showChosen() {
    const item = this.#chosen;
    this.#place.hidden = !item && this.#wanted.size === 0;
    if (!item) {
      const label = [...this.#wanted.values()].map(visible).join(" / ");
      this.#shown = undefined;
      return fill(this.#place, notice("warn", `“${label}” does not exist, or you may not read it.`));
    }
    const identity = JSON.stringify([this.kind.namesOf(item), item.definition]);
    const detail = identity === this.#shown?.identity ? this.#shown.detail : this.kind.open(item, this.#read);
    if (detail !== this.#shown?.detail) fill(this.#place, detail.element);
    this.#shown = { identity, detail, isBusy: this.kind.isBusy?.(item) ?? false };
    detail.update(item);
  }
}

/** @param {HTMLInputElement} checkbox */
export const localOption = (checkbox) =>
  h("label", { class: "option" }, checkbox, "Read this node's copy", small("It needs no quorum, and may be old."));
