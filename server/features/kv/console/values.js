// Multi-value trees, in which a key holds a sorted set: a page of their keys, and the dialog of one key.
//
// `Values.List` reads only forward, so a cursor remembers the one before it.

import { escape, unescape } from "./bytes.js";
import { VERBATIM, button, empty, field, fill, form, h, notice, small, table } from "./dom.js";
import { counted, messageOf, treeName } from "./format.js";
import { CallError } from "./rpc.js";
import { after, clip, from } from "./spans.js";

/** @typedef {import("./protobuf.js").Message} Message */
/** @typedef {import("./paging.js").Cursor} Cursor */
/** @typedef {import("./paging.js").Page} Page */

const PAGE_ROWS = 50;

/**
 * Reads a page of keys, each with the number of its values as its `size`.
 * @param {import("./rpc.js").Connection} connection
 * @param {import("./paging.js").Query} query
 * @param {Cursor} cursor
 * @returns {Promise<Page>}
 */
export async function readKeys(connection, { tree, spans, consistency }, cursor) {
  /** One key more than the page shows, which begins the next page. @type {Message[]} */
  const found = [];
  for (const keys of clip(spans, cursor.bounds)) {
    const limit = PAGE_ROWS + 1 - found.length;
    if (limit === 0) break;
    const answer = await connection.call("Values/List", { tree, keys, keys_only: true, limit, consistency });
    found.push(...answer.keys);
  }
  const shown = found.slice(0, PAGE_ROWS);
  const rows = shown.map(({ key, version, count }) => ({
    key,
    version,
    size: Number(count),
    beginning: new Uint8Array(),
  }));
  const following = found.at(PAGE_ROWS);
  const next = following && { bounds: from(following.key), reverse: false, earlier: cursor };
  return { rows, previous: cursor.earlier, next, isMultiValue: true };
}

export class ValuesDialog {
  /** The first value of each page up to the one that is shown. @type {Uint8Array[]} */
  #starts = [new Uint8Array()];
  /** The first value of the next page. @type {Uint8Array | undefined} */
  #following;

  #facts = small();
  #list = h("div", {}, empty("Reading…"));
  #previous = button("Previous", () => this.#show(this.#starts.slice(0, -1)), { disabled: true });
  #next = button("Next", () => this.#following && this.#show([...this.#starts, this.#following]), { disabled: true });
  #value = h("input", { ...VERBATIM, required: true });
  #message = h("div", { role: "alert" });
  /** Disabled while a change is on its way. */
  #controls = h("fieldset", { class: "stack" });

  /**
   * Opens the dialog.
   * @param {import("./rpc.js").Connection} connection
   * @param {{tree: string, key: Uint8Array, consistency: string, mayChange: boolean}} place
   * @param {() => void} onChange called when the tree has changed, or may have
   */
  constructor(connection, place, onChange) {
    this.connection = connection;
    this.place = place;
    this.onChange = onChange;
    const adding = form({}, () => this.#add(), field("Value", this.#value), h("button", {}, "Add value"));
    fill(
      this.#controls,
      this.#list,
      h("div", { class: "actions" }, this.#previous, this.#next),
      place.mayChange && h("div", { class: "queries" }, adding),
      this.#message,
    );
    const heading = h("div", {}, h("h2", { class: "code" }, escape(place.key)), this.#facts);
    const close = button("Close", () => dialog.close());
    const dialog = h(
      "dialog",
      { class: "entry", "aria-label": "Entry" },
      h("header", {}, heading, close),
      this.#controls,
    );
    dialog.addEventListener("close", () => dialog.remove());
    document.body.append(dialog);
    dialog.showModal();
    this.#show(this.#starts);
  }

  /**
   * Shows the page that begins with the last of `starts`.
   * @param {Uint8Array[]} starts
   */
  async #show(starts) {
    const { tree, key, consistency } = this.place;
    const keys = { start: key, end: after(key).start };
    const request = { tree, keys, from: { key, value: starts.at(-1) }, limit: PAGE_ROWS, consistency };
    try {
      const answer = await this.connection.call("Values/List", request);
      const [found] = answer.keys;
      this.#starts = starts;
      this.#following = answer.next?.value;
      const facts = found ? ` · version ${found.version} · ${counted(Number(found.count), "value", "values")}` : "";
      fill(this.#facts, `in ${treeName(tree)}${facts}`);
      fill(this.#list, found?.values.length ? this.#table(found.values) : empty("No values here."));
      this.#previous.disabled = starts.length === 1;
      this.#next.disabled = !this.#following;
    } catch (error) {
      this.#say("bad", messageOf(error));
    }
  }

  /** @param {Uint8Array[]} values */
  #table(values) {
    const removal = (/** @type {Uint8Array} */ value) =>
      this.place.mayChange && button("Remove", () => this.#askToRemove(value));
    return table(
      "rows",
      [
        ["Value", (value) => escape(value), "code"],
        ["", removal, "number"],
      ],
      values,
    );
  }

  /** @type {(tone: import("./dom.js").Tone, text: string, ...more: import("./dom.js").Child[]) => void} */
  #say(tone, text, ...more) {
    fill(this.#message, notice(tone, h("p", {}, text), ...more));
    this.#message.scrollIntoView({ block: "nearest" });
  }

  #add() {
    try {
      this.#change("add_value", unescape(this.#value.value), "Added.");
    } catch (error) {
      this.#say("bad", messageOf(error));
    }
  }

  /** @param {Uint8Array} value */
  #askToRemove(value) {
    const yes = button("Remove it", () => this.#change("remove_value", value, "Removed."), { class: "danger" });
    const no = button("Go back", () => fill(this.#message));
    this.#say("warn", `Remove ${escape(value)}?`, h("div", { class: "actions" }, yes, no));
    no.focus();
  }

  /**
   * Both operations concern only the one value that the user has named, so they need no guard.
   * @type {(operation: "add_value" | "remove_value", value: Uint8Array, done: string) => Promise<void>}
   */
  async #change(operation, value, done) {
    const { tree, key } = this.place;
    this.#controls.disabled = true;
    try {
      await this.connection.call("Kv/Txn", { operations: [{ [operation]: { tree, key, value } }] });
      this.#say("good", done);
      await this.#show(this.#starts);
    } catch (error) {
      if (error instanceof CallError && error.outcomeIsUnknown)
        this.#say("warn", "The outcome is unknown. Trying again is safe.", small(error.message));
      else this.#say("bad", "Nothing was changed.", small(messageOf(error)));
    }
    this.#controls.disabled = false;
    this.onChange();
  }
}
