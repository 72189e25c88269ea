// A view that reads only when the user asks. It is for calls that cost a quorum round or a line in the audit log.

import { Answer } from "./answer.js";
import { button, fill, h, small } from "./dom.js";

/** @typedef {import("./dom.js").Child} Child */

export class Listing {
  #age = small();

  /**
   * @param {HTMLElement} root
   * @param {string} subject such as "The leases"
   * @param {() => Promise<Child[]>} read returns the content
   * @param {Child[]} tools more controls
   */
  constructor(root, subject, read, ...tools) {
    this.answer = new Answer(subject, "stack");
    this.read = read;
    const refresh = button("Refresh", () => this.load());
    fill(root, h("div", { class: "toolbar" }, ...tools, this.#age, refresh), this.answer.element);
  }

  async load() {
    fill(this.#age, "Reading…");
    const isShown = await this.answer.load(this.read);
    if (isShown) fill(this.#age, `as of ${new Date().toLocaleTimeString()}`);
  }
}
