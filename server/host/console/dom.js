// Builds the page from elements and text nodes. No string is ever parsed as markup.

import { DATABASE, homeOf } from "./database.js";

/** @typedef {Node | string | false | undefined} Child */
/** @typedef {Record<string, string | number | boolean | undefined | ((event: Event) => unknown)>} Attributes */
/** @typedef {HTMLElementTagNameMap} Tags */
/** @typedef {"good" | "warn" | "bad" | "quiet"} Tone */

/** @param {Child[]} children */
const present = (children) => children.filter((child) => child !== false && child !== undefined);

/**
 * Replaces an element's children.
 * @type {(parent: Element, ...children: Child[]) => void}
 */
export const fill = (parent, ...children) => parent.replaceChildren(...present(children));

/** @type {<E extends Element>(element: E, attributes: Attributes, children: Child[]) => E} */
function build(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (typeof value === "function") element.addEventListener(name.replace(/^on/, ""), value);
    else if (value !== false && value !== undefined) element.setAttribute(name, value === true ? "" : String(value));
  }
  fill(element, ...children);
  return element;
}

/** @type {<K extends keyof Tags>(tag: K, attributes?: Attributes, ...children: Child[]) => Tags[K]} */
export const h = (tag, attributes = {}, ...children) => build(document.createElement(tag), attributes, children);

/** @type {(tag: string, attributes: Attributes, ...children: Child[]) => SVGElement} */
export const svg = (tag, attributes, ...children) =>
  build(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);

/**
 * As `fill`, but touches only what differs, so that focus, selection and scrolling outlast a refresh. It does not carry
 * over event listeners.
 * @type {(parent: Element, ...children: Child[]) => void}
 */
export function patch(parent, ...children) {
  const wanted = present(children).map((child) => (typeof child === "string" ? new Text(child) : child));
  wanted.forEach((next, at) => {
    const old = parent.childNodes[at];
    if (!old) parent.append(next);
    else if (old.isEqualNode(next)) return;
    else if (old instanceof Element && next instanceof Element && old.tagName === next.tagName) {
      for (const name of old.getAttributeNames()) if (!next.hasAttribute(name)) old.removeAttribute(name);
      for (const { name, value } of next.attributes) old.setAttribute(name, value);
      patch(old, ...next.childNodes);
    } else old.replaceWith(next);
  });
  while (parent.childNodes.length > wanted.length) parent.lastChild?.remove();
}

/**
 * An element of index.html.
 * @param {string} id
 */
export function byId(id) {
  const element = document.getElementById(id);
  if (!element) throw new Error(`the page has no #${id}`);
  return element;
}

/** @type {(label: string, onclick: () => unknown, attributes?: Attributes) => HTMLButtonElement} */
export const button = (label, onclick, attributes) => h("button", { type: "button", onclick, ...attributes }, label);

/** @type {(attributes: Attributes, submit: () => unknown, ...children: Child[]) => HTMLFormElement} */
export function form(attributes, submit, ...children) {
  const onsubmit = (/** @type {Event} */ event) => {
    event.preventDefault();
    submit();
  };
  return h("form", { ...attributes, onsubmit }, ...children);
}

/** The attributes of a control whose text the browser must not correct, remember or send to a spelling service. */
export const VERBATIM = { spellcheck: "false", autocapitalize: "off", autocorrect: "off", autocomplete: "off" };

/** @type {(label: string, control: HTMLElement) => HTMLElement} */
export const field = (label, control) => h("label", { class: "field" }, h("span", {}, label), control);

/** @param {[value: string, label: string][]} options */
export const select = (options) => h("select", {}, ...options.map(([value, label]) => h("option", { value }, label)));

/** @type {(tone: Tone, text: string) => HTMLElement} */
export const badge = (tone, text) => h("span", { class: `badge ${tone}` }, text);

/**
 * A second, smaller line.
 * @type {(...children: Child[]) => HTMLElement}
 */
export const small = (...children) => h("small", {}, ...children);

/** @type {(tone: Tone, ...children: Child[]) => HTMLElement} */
export const notice = (tone, ...children) => h("div", { class: `notice ${tone}` }, ...children);

/**
 * A link to the console of a member, for the same database.
 * @param {import("./protobuf.js").Message} member
 */
export const consoleLink = ({ name, address }) =>
  h("a", { href: `${location.protocol}//${address}${homeOf(DATABASE)}` }, `${name} (${address})`);

/** @param {string} text */
export const empty = (text) => h("p", { class: "empty" }, text);

/** @type {(title: string, remark: Child, ...children: Child[]) => HTMLElement} */
export const panel = (title, remark, ...children) =>
  h(
    "section",
    { class: "panel", "aria-label": title },
    h("header", {}, h("h2", {}, title), remark && small(remark)),
    ...children,
  );

/**
 * A table whose first column names the rows. On a phone, one of the class "cards" becomes a card for each row.
 * @template Row
 * @param {string} className
 * @param {[title: string, cell: (row: Row) => Child | Child[], className?: string][]} columns
 * @param {Row[]} rows
 */
export function table(className, columns, rows) {
  const head = columns.map(([title, , kind]) => h("th", { scope: "col", class: kind }, title));
  const cells = (/** @type {Row} */ row) =>
    columns.map(([title, cell, kind], at) =>
      h(at ? "td" : "th", { scope: !at && "row", class: kind, "data-title": title }, ...[cell(row)].flat()),
    );
  const body = h("tbody", {}, ...rows.map((row) => h("tr", {}, ...cells(row))));
  return h("div", { class: "scroll" }, h("table", { class: className }, h("thead", {}, h("tr", {}, ...head)), body));
}
