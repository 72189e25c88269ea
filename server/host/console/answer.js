// The part of a view that shows the answer to the user's latest question, or its error.

import { button, fill, h, notice } from "./dom.js";
import { messageOf } from "./format.js";

/** @typedef {import("./dom.js").Child} Child */
/**
 * Reads the page at a cursor, or the first page without one. The last page has no `next`.
 * @template Cursor
 * @typedef {(cursor: Cursor | undefined, trail: Cursor[]) =>
 *   Promise<{content: Child[], extent: string, next?: Cursor}>} PageReader
 */

export class Answer {
  /** Counts the reads, so that a slow answer cannot replace a newer one. */
  #reads = 0;

  /**
   * @param {string} subject such as "The leases"
   * @param {string} [className]
   */
  constructor(subject, className) {
    this.subject = subject;
    this.element = h("div", { class: className });
  }

  /**
   * Shows what `read` returns. Returns false if a later read has begun meanwhile.
   * @param {() => Child[] | Promise<Child[]>} read
   */
  async load(read) {
    const number = ++this.#reads;
    this.element.ariaBusy = "true";
    let content;
    try {
      content = await read();
    } catch (error) {
      content = [h("div", { role: "alert" }, notice("bad", `${this.subject} cannot be read: ${messageOf(error)}`))];
    }
    if (number !== this.#reads) return false;
    this.element.ariaBusy = null;
    fill(this.element, ...content);
    return true;
  }

  /**
   * Shows a page, with buttons that lead to its neighbours.
   * @template Cursor
   * @param {PageReader<Cursor>} readPage
   * @param {Cursor[]} trail the cursors from the second page to the wanted one
   */
  loadPage(readPage, trail = []) {
    /** @type {(label: string, target: Cursor[] | false) => HTMLElement} */
    const turn = (label, target) =>
      button(label, () => target && this.#turnTo(readPage, target, label), { name: label, disabled: !target });
    return this.load(async () => {
      const { content, extent, next } = await readPage(trail.at(-1), trail);
      const isOnlyPage = trail.length === 0 && next === undefined;
      const footer = h(
        "footer",
        {},
        h("small", { role: "status" }, isOnlyPage ? extent : `Page ${trail.length + 1}: ${extent}`),
        !isOnlyPage && turn("Previous", trail.length > 0 && trail.slice(0, -1)),
        !isOnlyPage && turn("Next", next !== undefined && [...trail, next]),
      );
      return [...content, footer];
    });
  }

  /**
   * The new page has new buttons, so the focus moves to the one with the same label.
   * @type {<Cursor>(readPage: PageReader<Cursor>, trail: Cursor[], label: string) => Promise<void>}
   */
  async #turnTo(readPage, trail, label) {
    if (!(await this.loadPage(readPage, trail))) return;
    this.element.getElementsByTagName("button").namedItem(label)?.focus({ preventScroll: true });
    if (this.element.getBoundingClientRect().top < 0) this.element.scrollIntoView();
  }
}
