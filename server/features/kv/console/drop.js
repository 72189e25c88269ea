// The action that drops a tree. It runs in a session, so a repeated request cannot drop a new tree of the same name.

import { confirmAction } from "./action.js";
import { h } from "./dom.js";
import { counted, messageOf, size, treeName } from "./format.js";

/** @typedef {import("./rpc.js").Connection} Connection */

/**
 * @param {Connection} connection
 * @param {string} tree
 * @param {import("./protobuf.js").Message | undefined} figures the tree's description, if the user may know it
 * @param {(isGone: boolean) => void} onClose
 */
export function askToDrop(connection, tree, figures, onClose) {
  /** @type {bigint | undefined} */
  let sessionId;
  let isGone = false;
  const held = figures && `When it was listed, it held ${counted(figures.entries, "entry", "entries")}`;
  confirmAction({
    title: `Drop the tree ${treeName(tree)}`,
    effect: [
      h("p", {}, "This deletes the tree with all its entries, on every node. It cannot be undone."),
      figures && h("p", {}, `${held} in ${size(figures.bytes)}.`),
      h("p", {}, "Other writers wait for the drop. For a large tree, use the command calamus drop."),
    ],
    verb: "Drop",
    typed: treeName(tree),
    async run() {
      sessionId ??= await openSession(connection);
      const session = { id: sessionId, sequence: 1n, lowest_unanswered: 1n };
      const { txn_id } = await connection.call("Kv/Txn", { operations: [{ drop_tree: { tree } }], session });
      isGone = true;
      return txn_id ? "The tree is dropped." : "The tree did not exist.";
    },
    ifFailed: "Nothing was dropped.",
    ifUnknown: "Trying again here is safe: the tree is dropped at most once.",
    onClose() {
      // If this fails, the session expires.
      if (sessionId) connection.call("Kv/CloseSession", { session_id: sessionId }).catch(() => {});
      onClose(isGone);
    },
  });
}

/**
 * Its errors are no `CallError`, because they leave no doubt about the tree.
 * @type {(connection: Connection) => Promise<bigint>}
 */
async function openSession(connection) {
  try {
    return (await connection.call("Kv/OpenSession", {})).session_id;
  } catch (cause) {
    throw new Error(messageOf(cause), { cause });
  }
}
