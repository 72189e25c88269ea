// The events of all nodes, as one list.

import { badge, button, empty, field, h, panel, patch, select, small, table } from "./dom.js";
import { duration, visible } from "./format.js";

/** @typedef {{age: number, kind: string, text: string, trouble: boolean, seenBy: string[]}} MergedEvent */

const PAGE_ROWS = 50;

/** @type {Record<string, string>} */
const KINDS = {
  KIND_ELECTION: "Elections",
  KIND_MEMBERSHIP: "Membership",
  KIND_NODE: "Starts and readiness",
  KIND_CONTACT: "Contact",
  KIND_BACKUP: "Backups",
  KIND_DAMAGE: "Damage",
  KIND_SPACE: "Disk space",
};

/**
 * Equal texts from different nodes are one event, if they are at most this many seconds apart. An election's text has
 * its term, so it never repeats.
 * @type {Record<string, number>}
 */
const SAME_WITHIN = { KIND_ELECTION: Infinity, KIND_MEMBERSHIP: 60 };

/**
 * Newest first. An event has the age, in seconds, at which the first node saw it.
 * @param {import("./protobuf.js").Message[]} nodes
 */
export function mergeEvents(nodes) {
  const reports = [];
  for (const { name, events } of nodes) {
    for (const { age_ms, kind, text, trouble } of events) {
      reports.push({ name, age: Number(age_ms) / 1000, kind, text, trouble });
    }
  }
  reports.sort((a, b) => b.age - a.age);

  /** @type {MergedEvent[]} */
  const merged = [];
  /** @type {Map<string, MergedEvent>} */
  const newestByText = new Map();
  for (const { name, ...report } of reports) {
    const earlier = newestByText.get(report.text);
    const isNear = earlier && earlier.age - report.age < (SAME_WITHIN[report.kind] ?? 0);
    if (isNear && !earlier.seenBy.includes(name)) {
      earlier.seenBy.push(name);
      continue;
    }
    const event = { ...report, seenBy: [name] };
    merged.push(event);
    newestByText.set(event.text, event);
  }
  return merged.reverse();
}

export class EventList {
  /** @type {MergedEvent[]} */
  #events = [];
  #receivedAt = 0;
  #limit = PAGE_ROWS;
  #rows = h("div", {}, empty("Reading…"));
  #more = h(
    "footer",
    { hidden: true },
    button("Show older events", () => this.#draw(this.#limit + PAGE_ROWS)),
  );

  #kind = select([["all", "All kinds"], ["trouble", "Troubles"], ...Object.entries(KINDS)]);
  #tools = h("div", { class: "tools toolbar" }, field("Events of", this.#kind));
  panel = panel("Events", "each node remembers what it has seen since its start", this.#tools, this.#rows, this.#more);

  constructor() {
    this.#kind.addEventListener("change", () => this.#draw(PAGE_ROWS));
  }

  /** @param {MergedEvent[]} events */
  show(events) {
    this.#events = events;
    this.#receivedAt = Date.now();
    this.#draw(this.#limit);
  }

  /** @param {MergedEvent} event */
  #isWanted(event) {
    if (this.#kind.value === "trouble") return event.trouble;
    return this.#kind.value === "all" || this.#kind.value === event.kind;
  }

  /** @param {MergedEvent} event */
  #when({ age }) {
    const at = new Date(this.#receivedAt - 1000 * age);
    return [
      at.toLocaleString(undefined, { dateStyle: "medium", timeStyle: "medium" }),
      small(`${duration(Math.ceil(age))} ago`),
    ];
  }

  /** @param {number} limit */
  #draw(limit) {
    this.#limit = limit;
    const wanted = this.#events.filter((event) => this.#isWanted(event));
    const rows = table(
      "list events",
      [
        ["When", (event) => this.#when(event)],
        ["Event", ({ text, trouble }) => (trouble ? badge("bad", visible(text)) : visible(text))],
        ["Seen by", ({ seenBy }) => visible(seenBy.toSorted().join(", "))],
      ],
      wanted.slice(0, limit),
    );
    patch(this.#rows, wanted.length ? rows : empty("No such events."));
    this.#more.hidden = wanted.length <= limit;
  }
}
