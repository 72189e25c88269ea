// Shows a value, and edits one, in the notation that suits its bytes.

import { dump, escape, hex, plainTextOf, textOf, unescape, unhex, utf8 } from "./bytes.js";
import { VERBATIM, button, fill, h, small } from "./dom.js";
import { size } from "./format.js";
import { highlight, indent, isJson } from "./json.js";

/** Browsers lay out longer texts too slowly. */
export const EDITABLE_BYTES = 1 << 20;
const SHOWN = 1 << 16;

/** @param {Uint8Array} bytes */
export function jsonOf(bytes) {
  const text = bytes.length <= EDITABLE_BYTES ? textOf(bytes) : undefined;
  return text !== undefined && isJson(text) ? text : undefined;
}

/**
 * Escapes, with a line break after each \n. Such breaks are not part of the value.
 * @param {Uint8Array} bytes
 */
const escapeLines = (bytes) => escape(bytes).replace(/\\./g, (found) => (found === "\\n" ? "\\n\n" : found));

/**
 * A row of buttons, one of which is pressed. `choose` returns whether the choice holds.
 * @type {(names: string[], first: string, choose: (name: string) => boolean) => HTMLElement}
 */
function notations(names, first, choose) {
  /** @type {(name: string) => void} */
  const press = (name) => buttons.forEach((one, at) => (one.ariaPressed = String(names[at] === name)));
  const buttons = names.map((name) => button(name, () => choose(name) && press(name)));
  press(first);
  return h("div", { class: "choice", role: "group", "aria-label": "Notation" }, ...buttons);
}

/** @param {Uint8Array} value */
export function viewer(value) {
  const [json, text, beginning] = [jsonOf(value), plainTextOf(value), value.subarray(0, SHOWN)];
  /**
   * Each gives what to show, and whether that is only the beginning.
   * @type {Record<string, () => [import("./dom.js").Child[], boolean]>}
   */
  const views = {};
  if (json !== undefined) {
    const indented = indent(json);
    views.JSON = () => [highlight(indented.slice(0, SHOWN)), indented.length > SHOWN];
  }
  if (text !== undefined) views.Text = () => [[text.slice(0, SHOWN)], text.length > SHOWN];
  else views.Escaped = () => [[escapeLines(beginning)], value.length > SHOWN];
  views.Hex = () => [[dump(beginning, innerWidth < 700 ? 8 : 16)], value.length > SHOWN];

  const [content, remark] = [h("pre", { tabindex: 0, role: "group", "aria-label": "Value" }), small()];
  const show = (/** @type {string} */ name) => {
    const [children, isCut] = views[name]();
    content.replaceChildren();
    for (const child of children) if (child) content.append(child);
    fill(remark, isCut && `This is only the beginning. Download has all ${size(value.length)}.`);
    return true;
  };
  const first = textOf(value) === undefined ? "Hex" : Object.keys(views)[0];
  show(first);
  return h("div", { class: "value" }, notations(Object.keys(views), first, show), content, remark);
}

/** @typedef {{write(bytes: Uint8Array): string | undefined, read(text: string): Uint8Array, hint: string}} Notation */

/** @type {Record<string, Notation>} */
const NOTATIONS = {
  Text: { write: plainTextOf, read: utf8.encode, hint: "Saved as UTF-8, exactly as it stands." },
  Escaped: {
    write: escapeLines,
    read: (text) => unescape(text.replaceAll("\n", "")),
    hint: "Write \\n, \\r, \\t, \\\\ and \\x00 to \\xff. Line breaks are ignored.",
  },
  Hex: { write: hex, read: unhex, hint: "Two digits for each byte. Spaces and line breaks are ignored." },
};

export class Editor {
  #area = h("textarea", { ...VERBATIM, "aria-label": "Value", rows: 12 });
  #hint = small();
  #indent = button("Indent JSON", () => this.#attempt(() => this.#indentJson()));
  #notation = NOTATIONS.Text;

  /**
   * @param {Uint8Array} value
   * @param {(error: unknown) => void} complain
   */
  constructor(value, complain) {
    this.complain = complain;
    const first = plainTextOf(value) !== undefined ? "Text" : textOf(value) !== undefined ? "Escaped" : "Hex";
    this.#write(value, first);
    const choice = notations(Object.keys(NOTATIONS), first, (name) =>
      this.#attempt(() => this.#write(this.read(), name)),
    );
    this.element = h(
      "div",
      { class: "value" },
      h("div", { class: "actions" }, choice, this.#indent),
      this.#area,
      this.#hint,
    );
  }

  /** Throws if the text is not valid in its notation. */
  read() {
    return this.#notation.read(this.#area.value);
  }

  focus() {
    this.#area.focus();
  }

  /** @type {(value: Uint8Array, name: string) => void} */
  #write(value, name) {
    const text = NOTATIONS[name].write(value);
    if (text === undefined) throw new Error("This value has bytes that a text field would change or hide, such as CR.");
    [this.#notation, this.#area.value, this.#indent.hidden] = [NOTATIONS[name], text, name !== "Text"];
    fill(this.#hint, this.#notation.hint);
  }

  #indentJson() {
    if (!isJson(this.#area.value)) throw new Error("The value is not valid JSON.");
    this.#area.value = indent(this.#area.value);
    this.#area.dispatchEvent(new Event("input", { bubbles: true }));
  }

  /** @param {() => void} action */
  #attempt(action) {
    try {
      action();
      return true;
    } catch (error) {
      this.complain(error);
      return false;
    }
  }
}
