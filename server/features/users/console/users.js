// The view of the users and their roles.

import { escape } from "./bytes.js";
import { empty, h, notice, panel, table } from "./dom.js";
import { visible } from "./format.js";
import { Listing } from "./listing.js";

/** @typedef {import("./protobuf.js").Message} Message */

/** @type {import("./pages.js").Page} */
const page = {
  name: "users",
  title: "Users",
  order: 80,
  isAllowed: (rights) => rights.isIdentified && rights.has("USERS"),
  create(root, connection) {
    const listing = new Listing(root, "The users", async () => describe(await connection.call("Auth/List", {})));
    return { open: () => listing.load() };
  },
};
export default page;

/** @param {string[]} texts */
const lines = (texts) => (texts.length ? texts.map((text) => h("div", {}, text)) : "none");

/** @param {Message} policy */
function describe({ enabled, users, roles }) {
  const warning =
    "Access control is off, so every identified caller has every right. “calamus auth enable” turns it on.";
  return [
    !enabled && notice("warn", warning),
    panel(
      "Users",
      "the command “calamus user” changes them",
      users.length ? userTable(users) : empty("There are no users."),
    ),
    panel("Roles", "the command “calamus role” changes them", roleTable(roles, users)),
  ];
}

/** @param {Message[]} users */
const userTable = (users) =>
  table(
    "list",
    [
      ["User", (user) => visible(user.name)],
      ["Roles", (user) => lines(user.roles.map(visible))],
      ["Signs in by", (user) => (user.has_password ? "password or certificate" : "certificate")],
    ],
    users,
  );

/** @type {(roles: Message[], users: Message[]) => HTMLElement} */
function roleTable(roles, users) {
  const holders = (/** @type {Message} */ role) => users.filter((user) => user.roles.includes(role.name));
  const wordOf = (/** @type {unknown} */ privilege) => String(privilege).replace("PRIVILEGE_", "").toLowerCase();
  return table(
    "list cards",
    [
      ["Role", (role) => visible(role.name)],
      ["Data", (role) => lines(role.grants.map(describeGrant)), "long"],
      ["Privileges", (role) => role.privileges.map(wordOf).join(", ") || "none"],
      ["Users", (role) => lines(holders(role).map((user) => visible(user.name)))],
    ],
    roles,
  );
}

/** @param {Message} grant */
function describeGrant(grant) {
  const actions = ["read", "write"].filter((action) => grant[action]);
  return `${actions.join(" and ")} ${describeKeys(grant.range)} in ${describeTrees(grant)}`;
}

/** @param {Message} grant */
function describeTrees({ tree, tree_is_prefix }) {
  if (!tree_is_prefix) return `“${visible(tree)}”`;
  return tree ? `the trees that begin with “${visible(tree)}”` : "all trees";
}

/** @param {Message | undefined} range */
function describeKeys(range) {
  const bounds = [];
  if (range?.prefix.length) bounds.push(`that begin with “${escape(range.prefix)}”`);
  if (range?.start.length) bounds.push(`from “${escape(range.start)}”`);
  if (range?.end.length) bounds.push(`before “${escape(range.end)}”`);
  return bounds.length ? `the keys ${bounds.join(" and ")}` : "all keys";
}
