// The view of this node's backup targets, and the action that backs up to one.

import { confirmAction } from "./action.js";
import { badge, button, empty, field, h, notice, panel, select, small, table } from "./dom.js";
import { counted, duration, size, visible } from "./format.js";
import { Listing } from "./listing.js";
import { CallError, NO_ANSWER } from "./rpc.js";

/** @typedef {import("./protobuf.js").Message} Message */
/** @typedef {import("./rpc.js").Connection} Connection */

const LONGEST_RUN_SECONDS = 7 * 24 * 3600;

/** @type {import("./pages.js").Page} */
const page = {
  name: "backups",
  title: "Backups",
  order: 70,
  isAllowed: (rights) => rights.has("BACKUP"),
  create(root, connection) {
    const listing = new Listing(root, "The backup targets", async () => {
      const status = await connection.call("Backup/Status", {});
      return describe(status, (target) => askToBackUp(connection, status.node, target, open));
    });
    const open = () => void listing.load();
    return { open };
  },
};
export default page;

/** @param {Message} backup */
const kindOf = (backup) => (backup.kind === "BACKUP_KIND_FULL" ? "full" : "incremental");

/** @param {Message} target */
function newestOf({ newest, age_seconds, problems, error }) {
  if (error) return [badge("bad", "unreadable"), small(visible(error))];
  const warning = problems > 0 && small(badge("bad", counted(problems, "problem")));
  if (!newest) return ["none yet", warning];
  const age = age_seconds === undefined ? "dated in the future" : `${duration(age_seconds)} ago`;
  return [age, small(`${kindOf(newest)}, ${size(newest.stored_bytes)}, up to transaction ${newest.end_txn}`), warning];
}

/** @type {(status: Message, backUp: (target: Message) => void) => import("./dom.js").Child[]} */
function describe({ node, targets, running, last }, backUp) {
  const rows = table(
    "list",
    [
      ["Target", (target) => [visible(target.name), small(visible(target.url))]],
      ["Newest backup", newestOf],
      ["Action", (target) => button("Back up", () => backUp(target)), "act"],
    ],
    /** @type {Message[]} */ (targets),
  );
  const none = empty("This node has no backup target. Add [backup.targets.NAME] to its configuration.");
  return [
    running && notice("quiet", visible(`A backup to ${running.target} is running.`)),
    Boolean(last?.error) && notice("bad", visible(`The last backup to ${last.target} has failed: ${last.error}`)),
    panel("Targets", `in the configuration of ${visible(node)}`, targets.length ? rows : none),
  ];
}

/** @type {(connection: Connection, node: string, target: Message, onClose: () => void) => void} */
function askToBackUp(connection, node, target, onClose) {
  const kind = select([
    ["RUN_KIND_INCREMENTAL", "Incremental, if possible"],
    ["RUN_KIND_FULL", "Full"],
  ]);
  const effect = `${node} writes a backup to ${target.url}, at full speed. Closing this page stops the backup.`;
  confirmAction({
    title: `Back up to ${visible(target.name)}`,
    effect: [h("p", {}, visible(effect))],
    choices: [field("Kind", kind)],
    verb: "Back up",
    isStoppable: true,
    run(progress, signal) {
      const request = { target: target.name, kind: kind.value };
      return follow(connection.stream("Backup/Run", request, { seconds: LONGEST_RUN_SECONDS, signal }), progress);
    },
    ifFailed: "The backup has failed.",
    ifUnknown: "Trying again is safe: it resumes the backup, or adds another.",
    onClose,
  });
}

/** @type {(events: AsyncIterable<Message>, report: (text: string) => void) => Promise<string>} */
async function follow(events, report) {
  let done;
  try {
    for await (const event of events) {
      const { progress } = event;
      if (progress) report(`Copied ${size(progress.done_bytes)} of about ${size(progress.total_bytes)}.`);
      done ??= event.done;
    }
  } catch (error) {
    // A backup's errors name no outcome. Each one that the node sends is final.
    if (error instanceof CallError) error.outcomeIsUnknown = error.reason === NO_ANSWER;
    throw error;
  }
  if (!done) throw new CallError("the node's answer has no result");
  const { backup } = done;
  if (!backup) return "The newest backup already has every transaction.";
  return `The ${kindOf(backup)} backup is complete: ${size(backup.stored_bytes)}, up to transaction ${backup.end_txn}.`;
}
