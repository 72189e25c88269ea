// The console's entry: signs in, switches between the pages, and asks the node once a second how the cluster is.
//
//   pages      the page of each feature, from that feature's folder `console`; the node writes this module
//   sign-in    who the user is; rights says what follows from that
//   rpc        gRPC-Web, over protobuf
//   action     the dialog that confirms an action; pages also share answer, listing, catalog, indexing and charts
//   the rest   database, dom, format, bytes and spans are used everywhere

import { DATABASE } from "./database.js";
import { badge, button, byId, consoleLink, fill, h, notice, patch } from "./dom.js";
import { messageOf } from "./format.js";
import { pages } from "./pages.js";
import { Rights } from "./rights.js";
import { CallError, Connection, NO_ANSWER, reasonOf } from "./rpc.js";
import { identify, signOut } from "./sign-in.js";

/** @typedef {import("./pages.js").Page} Page */
/** @typedef {import("./pages.js").View} View */
/** @typedef {import("./protobuf.js").Message} Message */

/** The order of a page that names none. */
const LAST = 100;
const POLL_MS = 1000;
/** A node waits less than a second for each member, so this much silence is its own. */
const POLL_OPTIONS = { seconds: 4 };
/** With this header, every user learns the members' addresses, even from a replica. */
const STATUS_OPTIONS = { ...POLL_OPTIONS, headers: { "calamus-routing": "1" } };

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
  document.title = [text, DATABASE, "Calamus"].filter(Boolean).join(" · ");
}

/** @type {(reason: string, node: string) => string} */
function headlineOf(reason, node) {
  if (DATABASE && reason === "no_such_database") return `The database ${DATABASE} was dropped.`;
  if (DATABASE && reason === "other_cluster") return `Another database has the name ${DATABASE} now. Reload to see it.`;
  return `${node}, which serves this page, ${reason === NO_ANSWER ? "does not answer" : "gives no status"}.`;
}

/** @param {unknown} error */
function showOutage(error) {
  if (!(error instanceof CallError)) reportError(error);
  const isSilent = reasonOf(error) === NO_ANSWER;
  // A node without a copy of the database passes on the status of another node.
  const name = known && !DATABASE ? known.status.node.name : location.host;
  /** @type {Message[]} */
  const others = known?.status.members.filter((/** @type {Message} */ member) => member.name !== name) ?? [];
  const links = others.map(consoleLink);
  const age = known ? ` What you see is from ${known.at.toLocaleTimeString()}.` : "";
  const banner = notice(
    "bad",
    h("strong", {}, headlineOf(reasonOf(error), name)),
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

/** @type {(views: Map<Page, View>) => Promise<void>} */
async function poll(views) {
  const asked = connection.call("Cluster/Status", { all_nodes: true }, STATUS_OPTIONS);
  const refreshing = [...views.values()].map((view) => view.refresh?.(asked, POLL_OPTIONS));
  const [status, ...verdicts] = await Promise.all([asked, ...refreshing]);
  known = { status, at: new Date() };
  if (DATABASE) connection.clusterId ||= status.node.cluster_id;
  patch(byId("served-by"), `on ${status.node.name}`);
  const [tone, text] = verdicts.find((verdict) => verdict !== undefined) ?? ["quiet", "Connected"];
  showHealth(tone, text);
}

/**
 * Creates the views that this user may see, in the order of their tabs.
 * @param {Rights} rights
 */
function createViews(rights) {
  /** @type {Map<Page, View>} */
  const views = new Map();
  for (const page of pages.toSorted((a, b) => (a.order ?? LAST) - (b.order ?? LAST))) {
    const root = h("div", { id: `${page.name}-view`, class: "view", hidden: true });
    byId("views").append(root);
    if (page.isAllowed(rights)) views.set(page, page.create(root, connection, rights));
  }
  return views;
}

/**
 * The tab of a group leads to its first page.
 * @type {(allowed: Page[], current: Page) => void}
 */
function showTabs(allowed, current) {
  /** @type {(page: Page, text: string, isCurrent: boolean) => HTMLElement} */
  const tab = (page, text, isCurrent) => h("a", { href: `#${page.name}`, "aria-current": isCurrent && "page" }, text);
  /** @type {(page: Page) => Page[]} */
  const groupOf = (page) => (page.group ? allowed.filter(({ group }) => group === page.group) : [page]);

  const group = groupOf(current);
  const firstRow = allowed.filter((page) => page === groupOf(page)[0]);
  const secondRow = group.length > 1 ? group : [];
  patch(byId("tabs"), ...firstRow.map((page) => tab(page, page.group ?? page.title, group.includes(page))));
  patch(byId("group-tabs"), ...secondRow.map((page) => tab(page, page.title, page === current)));
}

/**
 * The address names the page, as in `#cluster` or `#data?tree=NAME`. The default is the first one.
 * @param {Map<Page, View>} views
 */
function route(views) {
  const [wanted, query] = location.hash.slice(1).split("?");
  const allowed = [...views.keys()];
  const current = allowed.find(({ name }) => name === wanted) ?? allowed[0];
  if (!current) return;
  for (const page of allowed) byId(`${page.name}-view`).hidden = page !== current;
  showTabs(allowed, current);
  views.get(current)?.open?.(new URLSearchParams(query));
}

async function main() {
  if (DATABASE) fill(byId("place"), h("a", { href: "/#databases" }, "Calamus"), ` / ${DATABASE}`);
  const who = await identifyWhenPossible();
  const rights = new Rights(who);
  if (who)
    fill(
      byId("user"),
      h("span", { title: `by ${who.by}` }, who.name),
      who.by === "token" && button("Sign out", signOut),
    );

  const views = createViews(rights);
  addEventListener("hashchange", () => route(views));
  route(views);

  for (; ; await nextTurn()) {
    // While the user is asked to sign in again, each call would only add a refusal to the audit log.
    if (who?.by === "token" && !connection.token) showHealth("quiet", "Signed out");
    else await poll(views).then(endOutage, showOutage);
  }
}

main();
