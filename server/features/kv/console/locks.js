// The view of the locks and elections in one tree, each with its holder and queue.
//
// A contender has the key `NAME/<lease id in 16 hex digits>`, and the lowest version holds the lock. In an election,
// the same key with `/value` appended holds what the contender proclaims.

import { compare, escape, unescape, utf8 } from "./bytes.js";
import { VERBATIM, badge, button, empty, field, form, h, notice, panel, small, table } from "./dom.js";
import { count, counted } from "./format.js";
import { askToRevoke } from "./leases.js";
import { Listing } from "./listing.js";
import { reasonOf } from "./rpc.js";
import { before, clip, withPrefix } from "./spans.js";

/** @typedef {import("./spans.js").Span} Span */
/** @typedef {import("./rpc.js").Connection} Connection */
/** @typedef {Map<string, {text: string, version: bigint}>} Entries by escaped key */
/**
 * @typedef {object} Contender
 * @property {string} lock its escaped name
 * @property {bigint} leaseId
 * @property {bigint} fence
 * @property {string} description
 * @property {string | undefined} proclaimed
 * @property {number} [place] 0 for the holder; absent if only a part of the queue was read
 */

const DEFAULT_TREE = "locks";
const MOST_KEYS = 1000;
const MOST_BYTES = 8 << 20;
const SHOWN_BYTES = 300;
const CONTENDER_KEY = /^(.*)\/([0-9a-fA-F]{16})$/s;

/** @type {import("./pages.js").Page} */
const page = {
  name: "locks",
  title: "Locks",
  order: 40,
  isAllowed: () => true,
  create: (root, connection, rights) => new LockView(root, connection, rights),
};
export default page;

class LockView {
  #tree = h("input", { ...VERBATIM, value: DEFAULT_TREE, required: true });
  #prefix = h("input", VERBATIM);

  /**
   * @param {HTMLElement} root
   * @param {Connection} connection
   * @param {import("./rights.js").Rights} rights
   */
  constructor(root, connection, rights) {
    this.connection = connection;
    this.rights = rights;
    const fields = [field("Tree", this.#tree), field("Name begins with", this.#prefix)];
    const query = form({}, () => this.open(), ...fields, h("button", {}, "Show"));
    this.listing = new Listing(root, "The locks", () => this.#read(), query);
  }

  open() {
    this.listing.load();
  }

  /** @returns {Promise<import("./dom.js").Child[]>} */
  async #read() {
    const tree = utf8.decode(unescape(this.#tree.value));
    const spans = clip(this.rights.spans("read", tree), withPrefix(unescape(this.#prefix.value)));
    if (!spans.length) return [panel("Locks", undefined, empty("You may not read these keys. Name another tree."))];

    const { entries, stoppedAt } = await scan(this.connection, tree, spans);
    const queues = queuesIn(entries, stoppedAt ? clip(spans, before(stoppedAt)) : spans);
    const rows = queues.length ? this.#table(queues.flat(), await this.#revocable()) : empty("No lock is held here.");
    const warning = `Only the first ${count(entries.size)} keys were read. Type the beginning of a name to see others.`;
    return [stoppedAt && notice("warn", warning), panel("Locks", counted(queues.length, "lock"), rows)];
  }

  /**
   * Tells which leases to offer for revoking. Beyond the first page of leases, it offers all, and the node decides.
   * @returns {Promise<(leaseId: bigint) => boolean>}
   */
  async #revocable() {
    if (!this.rights.writesAnywhere) return () => false;
    const { leases, more } = await this.connection.call("LeaseList/List", {});
    const ids = leases.map((/** @type {{lease_id: bigint}} */ lease) => lease.lease_id);
    return (leaseId) => ids.includes(leaseId) || (more && leaseId > ids.at(-1));
  }

  /** @type {(contenders: Contender[], mayRevoke: (leaseId: bigint) => boolean) => HTMLElement} */
  #table(contenders, mayRevoke) {
    const revoke = (/** @type {Contender} */ one) => askToRevoke(this.connection, one.leaseId, () => this.open());
    return table(
      "list cards",
      [
        ["Lock", (one) => one.lock, "code"],
        ["Contender", describe, "long"],
        ["Place", placeOf],
        ["Fence", (one) => String(one.fence)],
        ["Action", (one) => mayRevoke(one.leaseId) && button("Revoke", () => revoke(one)), "act"],
      ],
      contenders,
    );
  }
}

/** @param {Contender} contender */
const describe = ({ description, proclaimed, leaseId }) => [
  description || "a client",
  proclaimed !== undefined && small(`proclaims ${proclaimed}`),
  small(`lease ${leaseId}`),
];

/** @param {Contender} contender */
function placeOf({ place }) {
  if (place === undefined) return badge("warn", "not known");
  return place === 0 ? badge("good", "holds") : badge("quiet", `waits, number ${place}`);
}

/**
 * `stoppedAt` is the first key that was left out.
 * @type {(connection: Connection, tree: string, spans: Span[]) => Promise<{entries: Entries, stoppedAt?: Uint8Array}>}
 */
async function scan(connection, tree, spans) {
  /** @type {Entries} */
  const entries = new Map();
  let bytes = 0;
  try {
    for (const range of spans) {
      for await (const chunk of connection.stream("Kv/Scan", { tree, range, limit: MOST_KEYS + 1 })) {
        for (const { key, value, version } of chunk.entries) {
          if (entries.size === MOST_KEYS || bytes > MOST_BYTES) return { entries, stoppedAt: key };
          const ellipsis = value.length > SHOWN_BYTES ? "…" : "";
          entries.set(escape(key), { text: escape(value.subarray(0, SHOWN_BYTES)) + ellipsis, version });
          bytes += value.length;
        }
      }
    }
  } catch (error) {
    if (reasonOf(error) !== "no_such_tree") throw error;
  }
  return { entries };
}

/**
 * The contenders of each lock, in the order of its queue. `seen` are the keys that the scan has covered.
 * @type {(entries: Entries, seen: Span[]) => Contender[][]}
 */
function queuesIn(entries, seen) {
  /** @type {Map<string, Contender[]>} */
  const queues = new Map();
  for (const [key, { text, version }] of entries) {
    const match = CONTENDER_KEY.exec(key);
    if (!match) continue;
    const [, lock, id] = match;
    const proclaimed = entries.get(`${key}/value`)?.text;
    const queue = queues.get(lock) ?? [];
    queue.push({ lock, leaseId: BigInt(`0x${id}`), fence: version, description: text, proclaimed });
    queues.set(lock, queue);
  }
  for (const [lock, queue] of queues) {
    queue.sort((a, b) => Number(a.fence - b.fence));
    if (isWhollySeen(lock, seen)) queue.forEach((contender, place) => (contender.place = place));
  }
  return [...queues.values()];
}

/** @type {(lock: string, seen: Span[]) => boolean} */
function isWhollySeen(lock, seen) {
  const keys = withPrefix(unescape(`${lock}/`));
  return clip(seen, keys).some(({ start, end }) => compare(start, keys.start) === 0 && compare(end, keys.end) === 0);
}
