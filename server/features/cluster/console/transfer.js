// The action that moves the leadership.

import { confirmAction } from "./action.js";
import { field, h, select } from "./dom.js";
import { visible } from "./format.js";

/** @typedef {import("./health.js").Snapshot} Snapshot */

/**
 * The members that could take over.
 * @param {Snapshot} snapshot
 */
export function successors({ leader, reachable, isOfReplica }) {
  if (!leader || isOfReplica) return [];
  return reachable.filter((node) => node.voter && node.working !== false && node !== leader);
}

/**
 * The request always names the new leader, so sending it again does not move the leadership further.
 * @type {(connection: import("./rpc.js").Connection, snapshot: Snapshot) => void}
 */
export function askToTransfer(connection, snapshot) {
  const successor = select(successors(snapshot).map(({ name }) => [name, visible(name)]));
  confirmAction({
    title: "Transfer leadership",
    effect: [
      h("p", {}, `${visible(snapshot.leader?.name)} stops leading. Writes wait until the new leader is elected.`),
    ],
    choices: [field("New leader", successor)],
    verb: "Transfer",
    async run() {
      const { leader } = await connection.call("Cluster/Transfer", { to: successor.value });
      return `${visible(leader)} leads now.`;
    },
    ifFailed: "The transfer has failed.",
    ifUnknown: "Trying again is safe: it asks for the same leader.",
  });
}
