// What needs attention, and one word for all of it. The node has judged the databases; this adds advice about nodes.

import { counted, duration, size, visible } from "./format.js";
import { levelOf } from "./levels.js";

/** @typedef {import("./protobuf.js").Message} Message */
/** @typedef {import("./dom.js").Tone} Tone */
/** @typedef {[tone: Tone, text: string]} Finding */

/** A follower that is this far behind has more than a moment's work in flight. */
export const LAGGING_SECONDS = 1;
const CERTIFICATE_WARNING_SECONDS = 30 * 86_400;
/** The members' clocks are read up to a second apart. */
const CLOCK_WARNING_SECONDS = 5;
const FINDINGS_SHOWN = 20;

/** @param {Message} node a `NodeStatus` */
export const isReplica = (node) => node.role === "ROLE_OUTSIDE" && node.state.startsWith("replica");

/** @param {Message} database a `DatabaseHealth` */
export const titleOf = ({ name, is_dropped }) => (is_dropped ? `${visible(name)} (dropped)` : visible(name));

/** The responses of `Cluster.Status`, `Monitor.Activity` and `Cluster.Health` at one moment. */
export class Snapshot {
  /**
   * @param {Message} status
   * @param {Message[]} activities
   * @param {Message | undefined} health absent on a replica, and if the call has failed
   */
  constructor(status, activities, health) {
    this.health = health;
    /** @type {Message[]} */
    this.databases = health?.databases ?? [];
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

/** @param {Snapshot} snapshot */
export function describeQuorum({ status, health, databases }) {
  const { voters, answer } = status.quorum;
  const answering = `${answer} of ${counted(voters, "voter")} ${answer === 1 ? "answers" : "answer"}`;
  const tolerates = health?.tolerates;
  if (tolerates === undefined) return `${answering}; how many more failures it tolerates is unknown`;
  const weakest = databases.find((database) => database.tolerates === tolerates);
  const limit = weakest && weakest !== databases[0] ? ` (database ${titleOf(weakest)})` : "";
  if (tolerates < 0) return `${answering}; the quorum lacks ${counted(-tolerates, "working voter")}${limit}`;
  const failures = tolerates ? counted(tolerates, "more failure") : "no more failure";
  const survives = health?.survives_zone_loss;
  const zones = survives === undefined ? "" : `; ${survives ? "survives" : "does not survive"} the loss of a zone`;
  return `${answering}; tolerates ${failures}${limit}${zones}`;
}

/** @type {(snapshot: Snapshot) => Generator<Finding>} */
function* databaseFindings({ health, databases }) {
  if (!health) yield ["warn", "This node has not reported the health of the databases"];
  for (const database of databases)
    for (const finding of database.findings)
      yield [levelOf(finding)[0], `Database ${titleOf(database)}: ${finding.text}`];
}

/**
 * A replica is no part of any database's health.
 * @type {(node: Message) => Generator<Finding>}
 */
function* replicaFindings(node) {
  const { name } = node;
  if (node.working === false) yield ["bad", `${name} is not current: ${node.state}`];
  if (isShortOfSpace(node))
    yield ["bad", `${name} is short of space (${node.space_level}): ${size(node.free_disk_bytes)} free`];
  if (node.damaged) yield ["bad", `${name} has ${counted(node.damaged, "damaged part")}: ${node.damage.join("; ")}`];
}

/** @type {(node: Message, snapshot: Snapshot) => Generator<Finding>} */
function* nodeFindings(node, snapshot) {
  const { name, security } = node;
  const activity = snapshot.activityOf(node);
  if (activity?.not_ready && !isReplica(node)) yield ["warn", `${name} is not ready: ${activity.not_ready}`];
  if (activity?.backup?.trouble)
    yield ["warn", `The backup to ${activity.backup.target} is held up: ${activity.backup.trouble}`];
  if (security?.exposed) yield ["warn", `${name} is open to the network without TLS`];
  // Only the node knows a certificate's lifetime. For a replica and an older release, the date must do.
  const reported = snapshot.health?.nodes.find((/** @type {Message} */ one) => one.name === name);
  if (reported?.certificate_warning) yield ["warn", `${name}: ${reported.certificate_warning}`];
  if (security?.expires_at !== undefined) {
    const left = Number(security.expires_at) - snapshot.now;
    const certificate = `${name}: the certificate of ${security.expires_first}`;
    if (left <= 0) yield ["bad", `${certificate} has expired`];
    else if (!reported && left < CERTIFICATE_WARNING_SECONDS)
      yield ["warn", `${certificate} expires in ${duration(left)}`];
  }
  const offset = node.clock_micros === undefined ? 0 : Math.abs(Number(node.clock_micros) / 1e6 - snapshot.now);
  if (offset > CLOCK_WARNING_SECONDS)
    yield ["warn", `The clocks of ${name} and ${snapshot.status.node.name} differ by ${duration(offset)}`];
}

/** @type {(snapshot: Snapshot) => Generator<Finding>} */
function* clusterFindings({ status, reachable }) {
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
  const ofNodes = snapshot.reachable.flatMap((node) => [...nodeFindings(node, snapshot)]);
  const all = snapshot.isOfReplica
    ? [...replicaFindings(snapshot.status.node), ...ofNodes]
    : [...databaseFindings(snapshot), ...clusterFindings(snapshot), ...ofNodes];
  all.sort(([a], [b]) => Number(b === "bad") - Number(a === "bad"));
  const hidden = all.splice(FINDINGS_SHOWN);
  if (hidden.length) all.push([hidden[0][0], `And ${hidden.length} more`]);
  return all;
}

/** @type {(snapshot: Snapshot) => Finding} */
function replicaVerdict(snapshot) {
  if (!snapshot.status.node.working) return ["bad", "Replica lags"];
  return findings(snapshot).length ? ["warn", "Needs attention"] : ["good", "Replica follows"];
}

/** @type {(snapshot: Snapshot) => Finding} */
export function verdict(snapshot) {
  if (snapshot.isOfReplica) return replicaVerdict(snapshot);
  const has = (/** @type {string} */ kind) =>
    snapshot.databases.some(({ findings }) => findings.some((/** @type {Message} */ one) => one.kind === kind));
  if (has("no_quorum")) return ["bad", "No quorum"];
  if (has("no_leader")) return ["bad", "No leader"];
  const [tone, level] = levelOf(snapshot.health);
  if (level === "healthy" && findings(snapshot).length) return ["warn", "Needs attention"];
  return [tone, level[0].toUpperCase() + level.slice(1)];
}
