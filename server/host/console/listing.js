// A view that reads only when the user asks. It is for calls that cost a quorum round or a line in the audit log.

import { button, fill, h, notice, small } from "./dom.js";
import { messageOf } from "./format.js";

/** @typedef {import("./dom.js").Child} Child */

export class Listing {
  /** Counts the reads, so that a slow answer cannot replace a newer one. */
  #reads = 0;
  #age = small();
  #content = h("div", { class: "stack" });

  /**
   * @param {HTMLElement} root
   * @param {string} subject such as "The leases"
   * @param {() => Promise<Child[]>} read returns the content
   * @param {Child[]} tools more controls
   */
  constructor(root, subject, read, ...tools) {
    this.subject = subject;
    this.read = read;
    const refresh = button("Refresh", () => this.load());
    fill(root, h("div", { class: "toolbar" }, ...tools, this.#age, refresh), this.#content);
  }

  async load() {
    const number = ++this.#reads;
    this.#content.ariaBusy = "true";
    fill(this.#age, "Reading…");
    let content;
    try {
      content = await this.read();
    } catch (error) {
      content = [h("div", { role: "alert" }, notice("bad", `${this.subject} cannot be read: ${messageOf(error)}`))];
    }
    if (number !== this.#reads) return;
    this.#content.ariaBusy = null;
    fill(this.#content, ...content);
    fill(this.#age, `as of ${new Date().toLocaleTimeString()}`);
  }
}
