// The journal's last frames on their way: synced here, acknowledged by each peer, applied.

import { roundUp } from "./charts.js";
import { empty, h, panel, svg, table } from "./dom.js";
import { NONE, duration, size } from "./format.js";

/** @typedef {import("./protobuf.js").Message} Message */
/**
 * @typedef {object} Step
 * @property {string} title
 * @property {number} series its colour
 * @property {(frame: Message) => number | undefined} seconds
 * @property {(frame: Message) => boolean} [isUntimed] whether a frame without a time is not waiting either
 */
/** @typedef {[string, (frame: Message) => import("./dom.js").Child, string?]} Column */

const SHOWN = 10;

/** @type {(activity: Message) => Step[]} */
function stepsOf(activity) {
  const newest = activity.frames.at(-1).position;
  /** @type {(peer: Message) => Step} */
  const acknowledged = ({ name, entries }) => ({
    title: name,
    series: 1,
    seconds: (frame) => frame.acknowledged.find((/** @type {Message} */ peer) => peer.name === name)?.seconds,
    // A new leader has not seen the acknowledgements of what a peer already had.
    isUntimed: ({ position }) => position.term < newest.term || position.index <= newest.index - entries,
  });
  return [
    { title: "Synced", series: 0, seconds: (frame) => frame.synced },
    ...activity.followers
      .map(acknowledged)
      .sort((/** @type {Step} */ a, /** @type {Step} */ b) => a.title.localeCompare(b.title)),
    { title: "Applied", series: 3, seconds: (frame) => frame.applied },
  ];
}

/**
 * A frame's steps as dots on a line of `span` seconds.
 * @type {(frame: Message, steps: Step[], span: number) => SVGElement}
 */
function track(frame, steps, span) {
  const x = (/** @type {number} */ seconds) => `${(100 * Math.min(seconds / span, 1)).toFixed(1)}%`;
  const dots = steps.map(({ series, seconds }) => {
    const reached = seconds(frame);
    return reached !== undefined && svg("circle", { class: `series-${series}`, cx: x(reached), cy: 7, r: 3.5 });
  });
  const way = svg("line", { x1: 0, x2: x(frame.applied ?? frame.age_seconds), y1: 7, y2: 7 });
  return svg("svg", { class: "track", "aria-hidden": "true" }, way, ...dots);
}

/**
 * Only the leader learns of acknowledgements. Without one, this shows the node that serves the page.
 * @param {import("./health.js").Snapshot} snapshot
 */
export function framesPanel(snapshot) {
  const activity = snapshot.activityOf(snapshot.leader) ?? snapshot.activityOf(snapshot.status.node);
  if (!activity?.frames.length) return panel("Journal", undefined, empty("No frames have been appended lately."));
  /** @type {Message[]} */
  const frames = activity.frames.slice(-SHOWN).reverse();
  const steps = stepsOf(activity);
  const span = roundUp(Math.max(0.001, ...frames.flatMap((frame) => steps.map((step) => step.seconds(frame) ?? 0))));
  /** @type {(step: Step) => Column} */
  const column = ({ title, series, seconds, isUntimed }) => [
    title,
    (frame) => {
      const reached = seconds(frame);
      if (reached !== undefined) return duration(reached);
      return isUntimed?.(frame) ? NONE : h("span", { class: "warn" }, "waiting");
    },
    `number step series-${series}`,
  ];
  /** @type {Column[]} */
  const columns = [
    ["Frame", ({ position }) => `${position.term}/${position.index}`],
    ["Kind", (frame) => frame.kind, "wide"],
    ["Size", (frame) => size(frame.bytes), "number wide"],
    ["Age", (frame) => duration(frame.age_seconds), "number wide"],
    ...steps.map(column),
    [`0 to ${duration(span)}`, (frame) => track(frame, steps, span), "way wide"],
  ];
  const remark = `time from the append on ${activity.name} until synced, acknowledged by each peer, and applied`;
  return panel("Journal", remark, table("frames", columns, frames));
}
