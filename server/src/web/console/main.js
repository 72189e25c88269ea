// The console's entry: signs in, switches between the two views, and asks the node once a second how the cluster is.
//
//   cluster    the view of the cluster, with health, charts and frames
//   data       the view of the trees, with paging, entry, value and json
//   sign-in    who the user is; rights says what follows from that
//   rpc        gRPC-Web, over protobuf
//   the rest   dom, format, bytes and spans are used everywhere

import { ClusterView } from "./cluster.js";
import { DataBrowser } from "./data.js";
import { badge, button, byId, fill, h, notice, patch } from "./dom.js";
import { messageOf } from "./format.js";
import { Snapshot, verdict } from "./health.js";
import { Rights } from "./rights.js";
import { CallError, Connection, NO_ANSWER, reasonOf } from "./rpc.js";
import { identify, signOut } from "./sign-in.js";

/** @typedef {import("./protobuf.js").Message} Message */

const POLL_MS = 1000;
/** A node waits less than a second for each member, so this much silence is its own. */
const POLL_OPTIONS = { seconds: 4 };

const connection = new Connection();

/** The last status, and when it came. @type {{status: Message, at: Date} | undefined} */
let known;

/** Waits for the next turn, which does not come while the tab is hidden. */
async function nextTurn() {
  await new Promise((resolve) => setTimeout(resolve, POLL_MS));
  while (document.hidden)
    await new Promise((resolve) => document.addEventListener("visibilitychange", resolve, { once: true }));
}

/** @type {(tone: import("./dom.js").Tone, text: string) => void} */
function showHealth(tone, text) {
  patch(byId("health"), badge(tone, text));
  document.title = `${text} · Calamus`;
}

/** @param {unknown} error */
function showOutage(error) {
  if (!(error instanceof CallError)) reportError(error);
  const isSilent = reasonOf(error) === NO_ANSWER;
  const name = known?.status.node.name ?? location.host;
  /** @type {Message[]} */
  const others = known?.status.members.filter((/** @type {Message} */ member) => member.name !== name) ?? [];
  const links = others.map(({ name, address }) =>
    h("a", { href: `${location.protocol}//${address}/` }, `${name} (${address})`),
  );
  const age = known ? ` What you see is from ${known.at.toLocaleTimeString()}.` : "";
  const banner = notice(
    "bad",
    h("strong", {}, `${name}, which serves this page, ${isSilent ? "does not answer" : "gives no status"}.`),
    h("p", {}, `The last attempt: ${messageOf(error)}. The page keeps trying.${age}`),
    links.length > 0 && h("p", { class: "links" }, "Other members have the same console:", ...links),
  );
  patch(byId("outage"), banner);
  document.body.classList.add("stale");
  showHealth("bad", isSilent ? "No answer" : "No status");
}

function endOutage() {
  fill(byId("outage"));
  document.body.classList.remove("stale");
}

async function identifyWhenPossible() {
  for (; ; await nextTurn()) {
    try {
      return await identify(connection);
    } catch (error) {
      showOutage(error);
    }
  }
}

/** @param {ClusterView | undefined} cluster absent for a user who may not see the status */
async function poll(cluster) {
  // With this header, every user learns the members' addresses.
  const options = cluster ? POLL_OPTIONS : { ...POLL_OPTIONS, headers: { "calamus-routing": "1" } };
  const [status, activity] = await Promise.all([
    connection.call("Cluster/Status", { all_nodes: true }, options),
    cluster && connection.call("Monitor/Activity", { all_nodes: true }, options),
  ]);
  known = { status, at: new Date() };
  patch(byId("served-by"), `on ${status.node.name}`);
  if (!cluster || !activity) return showHealth("quiet", "Connected");
  const snapshot = new Snapshot(status, activity.nodes);
  showHealth(...verdict(snapshot));
  cluster.show(snapshot);
}

/**
 * The address names the view: `#cluster`, `#data` or `#data?tree=NAME`.
 * @type {(rights: Rights, data: DataBrowser) => void}
 */
function route(rights, data) {
  const [wanted, query] = location.hash.slice(1).split("?");
  const current = wanted === "data" || !rights.seesStatus ? "data" : "cluster";
  for (const view of ["cluster", "data"]) {
    byId(view + "-view").hidden = view !== current;
    byId(view + "-tab").ariaCurrent = view === current ? "page" : null;
  }
  if (current === "data") data.open(new URLSearchParams(query).get("tree") ?? undefined);
}

async function main() {
  const who = await identifyWhenPossible();
  const rights = new Rights(who);
  if (who)
    fill(
      byId("user"),
      h("span", { title: `by ${who.by}` }, who.name),
      who.by === "token" && button("Sign out", signOut),
    );
  byId("cluster-tab").hidden = !rights.seesStatus;

  const cluster = rights.seesStatus ? new ClusterView(byId("cluster-view")) : undefined;
  const data = new DataBrowser(byId("data-view"), connection, rights);
  addEventListener("hashchange", () => route(rights, data));
  route(rights, data);

  for (; ; await nextTurn()) {
    // While the user is asked to sign in again, each call would only add a refusal to the audit log.
    if (who?.by === "token" && !connection.token) showHealth("quiet", "Signed out");
    else await poll(cluster).then(endOutage, showOutage);
  }
}

main();
