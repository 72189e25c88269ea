// Judges the cluster: what needs attention, and one word for all of it.

import { counted, duration, size } from "./format.js";

/** @typedef {import("./protobuf.js").Message} Message */
/** @typedef {import("./dom.js").Tone} Tone */
/** @typedef {[tone: Tone, text: string]} Finding */

/** A follower that is this far behind has more than a moment's work in flight. */
export const LAGGING_SECONDS = 1;
const CERTIFICATE_WARNING_SECONDS = 30 * 86_400;
/** The members' clocks are read up to a second apart. */
const CLOCK_WARNING_SECONDS = 5;

/** @param {Message} node a `NodeStatus` */
export const isReplica = (node) => node.role === "ROLE_OUTSIDE" && node.state.startsWith("replica");

/** The responses of `Cluster.Status` and `Monitor.Activity` at one moment. */
export class Snapshot {
  /**
   * @param {Message} status
   * @param {Message[]} activities
   */
  constructor(status, activities) {
    this.status = status;
    this.activities = activities;
    /** A replica knows only the names and addresses of the members, so its view shows the replica alone. */
    this.isOfReplica = isReplica(status.node);
    /** @type {Message[]} */
    this.members = status.members.length && !this.isOfReplica ? status.members : [status.node];
    this.reachable = this.members.filter((node) => !node.unreachable);
    /** A deposed leader may not know it yet, so the highest term counts. */
    this.leader = this.reachable
      .filter((node) => node.role === "ROLE_LEADER")
      .sort((a, b) => Number(b.term - a.term))
      .at(0);
    /** Seconds since 1970, by the clock of the node that serves the page. */
    this.now = Number(status.node.clock_micros) / 1e6;
  }

  /** @param {Message | undefined} node */
  activityOf(node) {
    return this.activities.find((activity) => activity.name === node?.name);
  }

  /**
   * What the leader knows, even of a follower that is down.
   * @type {(node: Message) => Message | undefined}
   */
  lagOf(node) {
    return this.activityOf(this.leader)?.followers.find((/** @type {Message} */ lag) => lag.name === node.name);
  }
}

/** @param {Message} quorum */
export function describeQuorum({ voters, answer, tolerates }) {
  const answering = `${answer} of ${counted(voters, "voter")} ${answer === 1 ? "answers" : "answer"}`;
  if (tolerates < 0) return `${answering}; the quorum lacks ${counted(-tolerates, "working voter")}`;
  return `${answering}; tolerates ${tolerates ? counted(tolerates, "more failure") : "no more failure"}`;
}

/** @type {(node: Message, snapshot: Snapshot) => Generator<Finding>} */
function* nodeFindings(node, snapshot) {
  const { name, security } = node;
  if (node.unreachable) return yield ["bad", `${name} does not answer: ${node.state}`];
  const [activity, lag] = [snapshot.activityOf(node), snapshot.lagOf(node)];
  const trouble = isReplica(node) ? "is not current" : "cannot accept writes";
  if (node.working === false) yield ["bad", `${name} ${trouble}: ${node.state}`];
  else if (activity?.not_ready && !isReplica(node)) yield ["warn", `${name} is not ready: ${activity.not_ready}`];
  if (node.frozen) yield ["warn", `${name} is frozen, and accepts no transactions while it leads`];
  if (lag && lag.seconds >= LAGGING_SECONDS)
    yield ["warn", `${name} lags by ${duration(lag.seconds)} and ${size(lag.bytes)}`];
  if (isShortOfSpace(node))
    yield ["bad", `${name} is short of space (${node.space_level}): ${size(node.free_disk_bytes)} free`];
  if (node.damaged) yield ["bad", `${name} has ${counted(node.damaged, "damaged part")}: ${node.damage.join("; ")}`];
  if (activity?.backup?.trouble)
    yield ["warn", `The backup to ${activity.backup.target} is held up: ${activity.backup.trouble}`];
  if (security?.exposed) yield ["warn", `${name} is open to the network without TLS`];
  if (security?.expires_at !== undefined) {
    const left = Number(security.expires_at) - snapshot.now;
    const certificate = `${name}: the certificate of ${security.expires_first}`;
    if (left <= 0) yield ["bad", `${certificate} has expired`];
    else if (left < CERTIFICATE_WARNING_SECONDS) yield ["warn", `${certificate} expires in ${duration(left)}`];
  }
  const offset = node.clock_micros === undefined ? 0 : Math.abs(Number(node.clock_micros) / 1e6 - snapshot.now);
  if (offset > CLOCK_WARNING_SECONDS)
    yield ["warn", `The clocks of ${name} and ${snapshot.status.node.name} differ by ${duration(offset)}`];
}

/** @type {(snapshot: Snapshot) => Generator<Finding>} */
function* clusterFindings({ status, leader, reachable }) {
  if (status.quorum?.tolerates < 0) yield ["bad", "There is no quorum: nothing commits until more voters work"];
  else if (!leader) yield ["bad", "No leader answers"];
  for (const { target, error } of status.backups)
    if (error) yield ["bad", `The last backup to ${target} failed: ${error}`];
  for (const { target, test_error, expiry_error } of status.node.backup_care) {
    if (test_error) yield ["bad", `The test restore from ${target} failed: ${test_error}`];
    if (expiry_error) yield ["warn", `Old backups in ${target} were not removed: ${expiry_error}`];
  }
  const versions = new Set(reachable.map(versionOf));
  if (versions.size > 1) yield ["warn", `The nodes run different versions: ${[...versions].join(", ")}`];
  const { security } = status.node;
  if (security && security.tls !== "TLS_OFF" && !security.access_control)
    yield ["warn", "Access control is off: see calamus auth enable"];
}

/**
 * Version 0.1.0 does not report itself.
 * @param {Message} node
 */
export const versionOf = (node) => node.version || "0.1.0";

/** @param {Message} node */
export const isShortOfSpace = (node) => !["", "normal"].includes(node.space_level);

/**
 * The worst come first.
 * @param {Snapshot} snapshot
 */
export function findings(snapshot) {
  const ofCluster = snapshot.isOfReplica ? [] : clusterFindings(snapshot);
  const all = [...ofCluster, ...snapshot.members.flatMap((node) => [...nodeFindings(node, snapshot)])];
  return all.sort(([a], [b]) => Number(b === "bad") - Number(a === "bad"));
}

/** @type {(snapshot: Snapshot) => Finding} */
function replicaVerdict(snapshot) {
  if (!snapshot.status.node.working) return ["bad", "Replica lags"];
  return findings(snapshot).length ? ["warn", "Needs attention"] : ["good", "Replica follows"];
}

/** @type {(snapshot: Snapshot) => Finding} */
export function verdict(snapshot) {
  if (snapshot.isOfReplica) return replicaVerdict(snapshot);
  if (snapshot.status.quorum?.tolerates < 0) return ["bad", "No quorum"];
  if (!snapshot.leader) return ["bad", "No leader"];
  return findings(snapshot).length ? ["warn", "Needs attention"] : ["good", "Healthy"];
}
