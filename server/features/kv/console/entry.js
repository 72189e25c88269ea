// The dialog of one entry. Each change is guarded by the version that the user has seen.

import { compare, escape, textOf, unescape } from "./bytes.js";
import { VERBATIM, button, empty, field, fill, h, notice, small } from "./dom.js";
import { messageOf, size, treeName } from "./format.js";
import { CallError } from "./rpc.js";
import { EDITABLE_BYTES, Editor, jsonOf, viewer } from "./value.js";

/** @typedef {import("./dom.js").Child} Child */
/** @typedef {{tree: string, key: Uint8Array}} EntryKey */
/** A missing entry has no value, and version 0. @typedef {EntryKey & {value?: Uint8Array, version: bigint}} Entry */

/** @type {(place: EntryKey, found?: import("./protobuf.js").Message) => Entry} */
const entryAt = ({ tree, key }, found) => ({ tree, key, value: found?.value, version: found?.version ?? 0n });

/** @type {(a?: Uint8Array, b?: Uint8Array) => boolean} */
const isSame = (a, b) => (a && b ? compare(a, b) === 0 : a === b);

/** @type {(key: Uint8Array, value: Uint8Array) => void} */
function download(key, value) {
  const href = URL.createObjectURL(new Blob([value.slice()], { type: "application/octet-stream" }));
  h("a", { href, download: escape(key) }).click();
  URL.revokeObjectURL(href);
}

/** @type {(...children: Child[]) => HTMLElement} */
const actions = (...children) => h("div", { class: "actions" }, ...children);

export class EntryDialog {
  #heading = h("div");
  #body = h("div", { class: "stack" });
  #message = h("div", { role: "alert" });
  /** Disabled while a change is on its way. */
  #controls = h("fieldset", { class: "stack" }, this.#body, this.#message);
  #close = button("Close", () => this.#leave(() => this.#dialog.close()));
  #dialog = h(
    "dialog",
    { class: "entry", "aria-label": "Entry" },
    h("header", {}, this.#heading, this.#close),
    this.#controls,
  );
  #hasDraft = false;

  /**
   * @param {import("./rpc.js").Connection} connection
   * @param {import("./rights.js").Rights} rights
   * @param {string} consistency
   * @param {(tree: string) => void} onChange called when a tree has changed, or may have
   */
  constructor(connection, rights, consistency, onChange) {
    this.connection = connection;
    this.rights = rights;
    this.consistency = consistency;
    this.onChange = onChange;
    this.#body.addEventListener("input", () => {
      this.#hasDraft = true;
      // A question about the draft would save it as it was before this input.
      fill(this.#message);
    });
    this.#dialog.addEventListener("close", () => this.#dialog.remove());
    this.#dialog.addEventListener("cancel", (event) => {
      event.preventDefault();
      this.#close.click();
    });
    document.body.append(this.#dialog);
    this.#dialog.showModal();
  }

  /** @type {(tree: string, key: Uint8Array) => Promise<void>} */
  async open(tree, key) {
    this.#show([h("h2", { class: "code" }, escape(key))], empty("Reading…"));
    try {
      const { entry } = await this.connection.call("Kv/Get", { tree, key, consistency: this.consistency });
      this.#view(entryAt({ tree, key }, entry));
    } catch (error) {
      fill(this.#body);
      this.#complain(error);
    }
  }

  /** @param {string} tree a suggestion: a put creates any tree that is missing */
  add(tree) {
    const [treeInput, keyInput] = [h("input", { ...VERBATIM, value: treeName(tree) }), h("input", VERBATIM)];
    const editor = new Editor(new Uint8Array(), (error) => this.#complain(error));
    const save = this.#saveButton(() => {
      const tree = textOf(unescape(treeInput.value));
      if (!tree || !keyInput.value) throw new Error("An entry needs a key, and a tree whose name is text.");
      return this.#commit(entryAt({ tree, key: unescape(keyInput.value) }), editor.read());
    });
    const place = h("div", { class: "place" }, field("Tree", treeInput), field("Key", keyInput));
    this.#show([h("h2", {}, "Add an entry")], place, editor.element, actions(save));
    (tree ? keyInput : treeInput).focus();
  }

  /** @type {(heading: Child[], ...body: Child[]) => void} */
  #show(heading, ...body) {
    this.#hasDraft = false;
    fill(this.#heading, ...heading);
    fill(this.#body, ...body);
    fill(this.#message);
    this.#close.focus();
  }

  /** @type {(entry: Entry, ...body: Child[]) => void} */
  #showEntry({ tree, key, value, version }, ...body) {
    const facts = value ? ` · version ${version} · ${size(value.length)}` : "";
    this.#show([h("h2", { class: "code" }, escape(key)), small(`in ${treeName(tree)}${facts}`)], ...body);
  }

  /** @type {(tone: import("./dom.js").Tone, text: string, ...more: Child[]) => void} */
  #say(tone, text, ...more) {
    fill(this.#message, notice(tone, h("p", {}, text), ...more));
    this.#message.scrollIntoView({ block: "nearest" });
  }

  /** @param {unknown} error */
  #complain(error) {
    this.#say("bad", messageOf(error));
  }

  /**
   * The focus goes to the harmless answer.
   * @type {(question: string, yes: string, action: () => unknown) => void}
   */
  #ask(question, yes, action) {
    const no = button("Go back", () => {
      fill(this.#message);
      this.#close.focus();
    });
    this.#say("warn", question, actions(button(yes, action, { class: "danger" }), no));
    no.focus();
  }

  /** @param {() => void} leave */
  #leave(leave) {
    if (this.#hasDraft) this.#ask("Your changes are not saved.", "Discard them", leave);
    else leave();
  }

  /** @param {() => unknown} save may throw, if the draft is not valid */
  #saveButton(save) {
    const attempt = async () => save();
    return button("Save", () => attempt().catch((error) => this.#complain(error)), { class: "primary" });
  }

  /** @param {Entry} entry */
  #view(entry) {
    const { tree, key, value } = entry;
    const mayChange = this.rights.mayChange(tree, key);
    if (!value)
      return this.#showEntry(
        entry,
        empty("There is no such entry."),
        mayChange && actions(button("Create", () => this.#edit(entry))),
      );
    const fits = value.length <= EDITABLE_BYTES;
    const remove = () =>
      this.#ask("Delete this entry? That cannot be undone.", "Delete it", () => this.#commit(entry, undefined));
    this.#showEntry(
      entry,
      viewer(value),
      actions(
        mayChange && fits && button("Edit", () => this.#edit(entry), { class: "primary" }),
        button("Download", () => download(key, value)),
        mayChange && button("Delete", remove),
        mayChange && !fits && small("To change a value of this size, use calamus put --value-file."),
      ),
    );
  }

  /** @param {Entry} entry */
  #edit(entry) {
    const editor = new Editor(entry.value ?? new Uint8Array(), (error) => this.#complain(error));
    const save = this.#saveButton(() => {
      const value = editor.read();
      if (isSame(value, entry.value)) {
        this.#view(entry);
        return this.#say("quiet", "The value is unchanged, so nothing was written.");
      }
      const breaksJson = entry.value && /^\s*[{[]/.test(jsonOf(entry.value) ?? "") && jsonOf(value) === undefined;
      if (breaksJson)
        return this.#ask("The value was JSON, and now is not.", "Save anyway", () => this.#commit(entry, value));
      return this.#commit(entry, value);
    });
    this.#showEntry(
      entry,
      editor.element,
      actions(
        save,
        button("Cancel", () => this.#leave(() => this.#view(entry))),
      ),
    );
    editor.focus();
  }

  /**
   * Writes a value or, without one, deletes the entry.
   * @type {(seen: Entry, value: Uint8Array | undefined) => Promise<void>}
   */
  async #commit(seen, value) {
    const { tree, key, version } = seen;
    const request = {
      guards: [{ tree, key, version: { operator: "EQUAL", version } }],
      operations: [value ? { put: { tree, key, value } } : { delete: { tree, key } }],
      otherwise: [{ get: { tree, key } }],
    };
    this.#say("quiet", value ? "Saving…" : "Deleting…");
    this.#controls.disabled = this.#close.disabled = true;
    const outcome = await this.connection.call("Kv/Txn", request).catch((error) => this.#failed(error));
    this.#controls.disabled = this.#close.disabled = false;
    if (!outcome) return this.#close.focus();
    if (outcome.guards_held) {
      this.#view({ tree, key, value, version: value ? outcome.txn_id : 0n });
      this.#say("good", value ? `Saved as version ${outcome.txn_id}.` : "Deleted.");
    } else {
      this.#conflict(seen, entryAt(seen, outcome.results[0].get.entry), value);
    }
    this.onChange(tree);
  }

  /** @param {unknown} error */
  #failed(error) {
    if (error instanceof CallError && error.outcomeIsUnknown) {
      const advice = "Trying again is safe: the change applies only to the version that you read.";
      this.#say(
        "warn",
        "The outcome is unknown: this change may have been committed, or may still be.",
        h("p", {}, advice),
        small(error.message),
      );
    } else {
      this.#say("bad", "Nothing was changed.", h("p", {}, messageOf(error)));
    }
  }

  /** @type {(seen: Entry, current: Entry, wanted: Uint8Array | undefined) => void} */
  #conflict(seen, current, wanted) {
    // This is also how a repeat ends if the first attempt, whose outcome was unknown, had committed.
    if (isSame(current.value, wanted)) {
      this.#view(current);
      return this.#say("good", wanted ? "The entry already has this value." : "The entry is already deleted.");
    }
    const what = !current.value
      ? "was deleted after you read it"
      : seen.value
        ? "was changed after you read it"
        : "exists already";
    const text = `Conflict: this entry ${what}. Nothing was ${wanted ? "saved" : "deleted"}.`;
    if (!wanted) {
      this.#view(current);
      return this.#say("warn", text);
    }
    const overwrite = button("Save mine instead", () => this.#commit(current, wanted), { class: "danger" });
    const keep = button("Discard mine", () => this.#view(current));
    const theirs = current.value ? [small(`Version ${current.version} is:`), viewer(current.value)] : [];
    this.#say("warn", text, ...theirs, actions(overwrite, keep));
    keep.focus();
  }
}
