/** What reads and transactions return. */

import * as pb from "../proto.js";
import { decodeInt, INTEGER_BYTES } from "./bytes.js";
import { type CalamusError, Failure } from "./errors.js";
import { TAG, tagOf } from "./extension.js";
import type { Position } from "./position.js";
import { type IndexPage, type TextMatches, toIndexPage, toTextMatches } from "./queries.js";
import { type Appended, toAppended } from "./samples.js";

export interface Entry {
  readonly key: Buffer;
  readonly value: Buffer;
  /** The txn id that last wrote the key. It is 0 for an own write inside `run`. */
  readonly version: bigint;
}

/** A key of a multi-value tree, with some of its values. */
export interface KeyValues {
  readonly key: Buffer;
  readonly values: Buffer[];
  /** The number of all its values. */
  readonly count: number;
  readonly version: bigint;
}

/** How long a key has to live. The time of a lease does not count as a lifetime. */
export type Lifetime =
  { kind: "missing" } | { kind: "endless" } | { kind: "remaining"; remainingMs: number };

/** The state that a read saw. */
export interface ReadInfo {
  readonly position: Position;
  /** The time since the node last knew that it was up to date; 0 for a linearizable read. */
  readonly ageMs: number;
  /** The name of the node that served the read. */
  readonly node: string;
}

/** The result of one operation. A `previousVersion` is 0 if the key did not exist. */
export type OpResult =
  | { kind: "put" | "delete"; previousVersion: bigint }
  | { kind: "putNext"; key: Buffer; number: bigint }
  | { kind: "add"; value: bigint }
  | { kind: "deleteRange"; deleted: number }
  | { kind: "get"; entry: Entry | undefined }
  | { kind: "scan"; entries: Entry[]; more: boolean }
  | { kind: "tree"; changed: boolean }
  | { kind: "valuesChanged"; count: number }
  | ({ kind: "getValues"; more: boolean } & KeyValues)
  | ({ kind: "queryIndex" } & IndexPage)
  | ({ kind: "searchText" } & TextMatches)
  | { kind: "counter"; value: bigint }
  | ({ kind: "appendSamples" } & Appended)
  | { kind: "layer"; response: Buffer }
  | { kind: "unknown" };

/** A transaction that is durable on a quorum. */
export interface Committed {
  /** If false, the operations of `otherwise` ran. */
  readonly guardsHeld: boolean;
  /** Undefined if the transaction changed nothing. */
  readonly position: Position | undefined;
  /** One for each operation that ran. */
  readonly results: OpResult[];
  /** The results are missing, because a session retried and they exceeded 64 KiB. */
  readonly resultsDropped: boolean;
}

export function toCommitted(request: pb.TxnRequest, response: pb.TxnResponse): Committed {
  const { guardsHeld, txnId, timeline, resultsDropped } = response;
  const position = txnId ? { txnId, timeline, databaseId: "" } : undefined;
  const operations = guardsHeld ? request.operations : request.otherwise;
  const results = response.results.map((result, at) => toResult(result, operations[at]));
  return { guardsHeld, position, results, resultsDropped };
}

function toResult({ kind }: pb.OperationResult, operation?: pb.Operation): OpResult {
  switch (kind?.$case) {
    case "put":
    case "delete":
      return { kind: kind.$case, previousVersion: kind.value.previousVersion };
    case "putNext":
      return { kind: "putNext", ...kind.value };
    case "add":
      return { kind: "add", ...kind.value };
    case "deleteRange":
      return { kind: "deleteRange", deleted: Number(kind.value.deleted) };
    case "get":
      return { kind: "get", entry: kind.value.entry };
    case "scan":
      return { kind: "scan", ...kind.value };
    case "tree":
      return { kind: "tree", ...kind.value };
    case "valuesChanged":
      return { kind: "valuesChanged", count: Number(kind.value.count) };
    case "getValues":
      if (!kind.value.found) return { kind: "unknown" };
      return { kind: "getValues", ...toKeyValues(kind.value.found), more: kind.value.more };
    case "layer":
      return toLayerResult(kind.value.response, operation);
    default:
      return { kind: "unknown" };
  }
}

/** Only the operation tells which message its result is. */
function toLayerResult(response: Buffer, operation?: pb.Operation): OpResult {
  switch (tagOf(operation)) {
    case TAG.queryIndex:
      return { kind: "queryIndex", ...toIndexPage(pb.IndexPage.decode(response)) };
    case TAG.searchText:
      return { kind: "searchText", ...toTextMatches(pb.TextMatches.decode(response)) };
    case TAG.addToCounter:
    case TAG.resetCounter:
      return { kind: "counter", value: BigInt(pb.Counter.decode(response).value) };
    case TAG.appendSamples:
      return {
        kind: "appendSamples",
        ...toAppended(pb.AppendSamplesResponse.decode(response)),
      };
    default:
      return { kind: "layer", response };
  }
}

export function toKeyValues(found: pb.KeyValues): KeyValues {
  return { ...found, count: Number(found.count) };
}

export function toReadInfo(point: pb.ReadPoint | undefined): ReadInfo {
  const { txnId = 0n, timeline = 0n, ageMicros = 0n, node = "" } = point ?? {};
  return { position: { txnId, timeline, databaseId: "" }, ageMs: Number(ageMicros) / 1000, node };
}

/** A missing entry counts as 0. Throws an error of `kind` if the value is not an integer. */
export function integerOf(entry: Entry | undefined, kind: typeof CalamusError): bigint {
  if (!entry) return 0n;
  if (entry.value.length === INTEGER_BYTES) return decodeInt(entry.value);
  const message = `the key "${entry.key}" holds ${entry.value.length} bytes, but an integer has 8`;
  throw new Failure("not_an_integer", message).to(kind, "write it with `add` or `encodeInt`");
}
