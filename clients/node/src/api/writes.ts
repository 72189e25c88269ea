/** Transactions outside a session, and other calls that change something. */

import type { Cluster } from "../discovery/cluster.js";
import { type Attempt, Tries } from "../discovery/tries.js";
import { checkFields } from "../model/bytes.js";
import { Failure, NotCommittedError, OutcomeUnknownError } from "../model/errors.js";
import { TAG, tagOf } from "../model/extension.js";
import type { Guard } from "../model/guard.js";
import type { Operation } from "../model/op.js";
import type { CallOptions } from "../model/options.js";
import { type Committed, toCommitted } from "../model/results.js";
import { leftMs } from "../model/time.js";
import * as pb from "../proto.js";
import { noAnswer } from "../transport/classify.js";
import { rpc } from "../transport/methods.js";

export interface TxnOptions extends CallOptions {
  /** The operations run only if all of these hold. */
  when?: readonly Guard[];
  /** These run instead if a guard fails. */
  otherwise?: readonly Operation[];
  /** Allows a repeat after an unknown outcome. It may overwrite another client's later write. */
  idempotent?: boolean;
}

/** The node gives up this much before the client does, because its error says more. */
const NODE_MARGIN_MS = 100;
/** The time limit for ending a session or a lease that would also expire by itself. */
export const CLEAN_UP_MS = 2000;

const GUARD = { builder: "guard", needed: "condition", fields: ["tree", "key", "condition"] };
const OPERATION = { builder: "op", needed: "kind", fields: ["kind"] };

/** The encoder would send any other object as an empty message, and drop any further field. */
function toList<T extends object>(name: string, given: Iterable<T>, kind: typeof GUARD): T[] {
  if (typeof given !== "object" || !given?.[Symbol.iterator]) {
    throw new TypeError(`${name} must be a list; pass an array, also for one item`);
  }
  const items = [...given];
  for (const item of items) {
    if (!(kind.needed in Object(item))) {
      throw new TypeError(
        `an item of ${name} is of another kind; build it with \`${kind.builder}\``,
      );
    }
    checkFields(`an item of ${name}`, item, kind.fields);
  }
  return items;
}

/** Call it only once for a transaction, because a caller's list may be an iterator. */
export function toRequest(
  operations: readonly Operation[],
  options: TxnOptions = {},
): pb.TxnRequest {
  const { when = [], otherwise = [] } = options;
  return {
    guards: toList("when", when, GUARD),
    operations: toList("the operations", operations, OPERATION),
    otherwise: toList("otherwise", otherwise, OPERATION),
    timeoutMs: 0,
  };
}

export function onlyReads({ operations, otherwise }: pb.TxnRequest): boolean {
  return operations.every(isRead) && otherwise.every(isRead);
}

function isRead(operation: Operation): boolean {
  const tag = tagOf(operation);
  if (tag === TAG.queryIndex || tag === TAG.searchText) return true;
  const { kind } = operation;
  return kind?.$case === "get" || kind?.$case === "scan" || kind?.$case === "getValues";
}

/** Sends one copy of a transaction. */
export async function sendTxn(attempt: Attempt, request: pb.TxnRequest): Promise<pb.TxnResponse> {
  const { peer, metadata } = attempt;
  const budgetMs = leftMs(attempt.end);
  const timeoutMs = Math.max(Math.floor(budgetMs - Math.min(budgetMs / 10, NODE_MARGIN_MS)), 1);
  const value = { ...request, timeoutMs };
  const response = await attempt.wait(peer.shared(rpc.txn, { $case: "txn", value }, metadata));
  if (response.outcome === pb.Outcome.OUTCOME_COMMITTED) return response;
  throw noAnswer("bad_answer", peer.address, "its response does not confirm the commit");
}

/** Converts a response, and makes later reads include its transaction. */
export function accept(
  cluster: Cluster,
  request: pb.TxnRequest,
  response: pb.TxnResponse,
): Committed {
  cluster.noteTxn(response);
  return toCommitted(request, response);
}

export async function txn(
  cluster: Cluster,
  operations: readonly Operation[],
  options: TxnOptions = {},
): Promise<Committed> {
  return runAlone(cluster, toRequest(operations, options), options);
}

export async function runAlone(
  cluster: Cluster,
  request: pb.TxnRequest,
  options: TxnOptions,
): Promise<Committed> {
  const writes = !onlyReads(request);
  const kind = writes && !options.idempotent ? "once" : "repeatable";
  const tries = new Tries(cluster, kind, cluster.limit(options));
  try {
    const response = await tries.run((attempt) => sendTxn(attempt, request));
    const committed = accept(cluster, request, response);
    if (writes && tries.unknown && !committed.guardsHeld) {
      const message = "the guards failed, perhaps because an earlier attempt committed";
      throw new Failure("guards_after_unknown", message);
    }
    return committed;
  } catch (caught) {
    const failure = Failure.from(caught);
    if (!writes || !tries.unknown) throw failure.to(NotCommittedError);
    const advice = "the write may have committed: read before you repeat it, or use `run`";
    throw failure.to(OutcomeUnknownError, advice);
  }
}

/** Makes a call that is safe to repeat after an unknown outcome. */
export function repeatable<T>(
  cluster: Cluster,
  options: CallOptions,
  send: (attempt: Attempt) => Promise<T>,
): Promise<T> {
  return changing(cluster, "repeatable", options, send);
}

/** Makes a call that changes something. Throws `NotCommittedError` or `OutcomeUnknownError`. */
export async function changing<T>(
  cluster: Cluster,
  kind: "repeatable" | "once",
  options: CallOptions,
  send: (attempt: Attempt) => Promise<T>,
): Promise<T> {
  const tries = new Tries(cluster, kind, cluster.limit(options));
  try {
    return await tries.run(send);
  } catch (caught) {
    throw Failure.from(caught).to(tries.unknown ? OutcomeUnknownError : NotCommittedError);
  }
}
