// The dialog of an action: it states the effect, waits for a confirmation, and reports the outcome.

import { VERBATIM, button, field, fill, form, h, notice, small } from "./dom.js";
import { messageOf } from "./format.js";
import { CallError } from "./rpc.js";

/** @typedef {import("./dom.js").Child} Child */
/**
 * @typedef {object} Action
 * @property {string} title
 * @property {Child[]} effect what will happen
 * @property {Child[]} [choices] the controls that `run` reads
 * @property {string} verb the label of the button that confirms
 * @property {string} [typed] what the user must type first, if the action destroys something
 * @property {(progress: (text: string) => void, closed: AbortSignal) => Promise<string>} run returns what it has done
 * @property {boolean} [isStoppable] whether the user may close the dialog while the action runs
 * @property {string} ifFailed
 * @property {string} ifUnknown what trying again does
 * @property {() => unknown} [onClose] called if the action has run, whatever its outcome
 */

/**
 * Opens the dialog.
 * @param {Action} action
 */
export const confirmAction = (action) => new ActionDialog(action);

class ActionDialog {
  #hasRun = false;
  /** A later refusal says nothing about an attempt whose answer was lost. */
  #isInDoubt = false;
  #closed = new AbortController();

  #dialog = h("dialog", { class: "action" });
  #controls = h("fieldset", { class: "stack" });
  #message = h("div", { role: "alert" });
  #confirm = h("button");
  #close = button("Cancel", () => this.#dialog.close());

  /** @param {Action} action */
  constructor(action) {
    this.action = action;
    const { title, effect, choices = [], verb, typed } = action;
    fill(this.#controls, ...choices, typed !== undefined && this.#typingField(typed));
    fill(this.#confirm, verb);
    this.#confirm.className = typed === undefined ? "primary" : "danger";
    this.#confirm.disabled = typed !== undefined;

    const buttons = h("div", { class: "actions" }, this.#close, this.#confirm);
    const parts = [h("h2", {}, title), ...effect, this.#controls, this.#message, buttons];
    this.#dialog.append(form({ class: "stack" }, () => this.#run(), ...parts));
    this.#dialog.ariaLabel = title;
    this.#dialog.addEventListener("cancel", (event) => {
      if (this.#close.disabled) event.preventDefault();
    });
    this.#dialog.addEventListener("close", () => this.#end());
    document.body.append(this.#dialog);
    this.#dialog.showModal();
  }

  /** @param {string} wanted */
  #typingField(wanted) {
    const input = h("input", VERBATIM);
    input.addEventListener("input", () => (this.#confirm.disabled = input.value !== wanted));
    return field(`To confirm, type: ${wanted}`, input);
  }

  async #run() {
    this.#hasRun = true;
    this.#controls.disabled = true;
    this.#confirm.disabled = true;
    if (this.action.isStoppable) fill(this.#close, "Stop");
    else this.#close.disabled = true;

    const progress = (/** @type {string} */ text) => this.#say("quiet", text);
    progress("Working…");
    try {
      this.#say("good", await this.action.run(progress, this.#closed.signal));
      this.#confirm.hidden = true;
    } catch (error) {
      this.#showFailure(error);
    }
    fill(this.#close, "Close");
    this.#close.disabled = false;
    this.#close.focus();
  }

  /** @param {unknown} error */
  #showFailure(error) {
    if (error instanceof CallError && error.outcomeIsUnknown) this.#isInDoubt = true;
    const why = small(messageOf(error));
    if (this.#isInDoubt) this.#say("warn", `The outcome is unknown. ${this.action.ifUnknown}`, why);
    else this.#say("bad", this.action.ifFailed, why);
    this.#controls.disabled = this.#isInDoubt;
    fill(this.#confirm, "Try again");
    this.#confirm.disabled = false;
  }

  /** @type {(tone: import("./dom.js").Tone, text: string, detail?: Child) => void} */
  #say(tone, text, detail) {
    fill(this.#message, notice(tone, h("p", {}, text), detail));
  }

  #end() {
    this.#dialog.remove();
    this.#closed.abort();
    if (this.#hasRun) this.action.onClose?.();
  }
}
