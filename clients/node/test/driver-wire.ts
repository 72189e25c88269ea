/** Converts between the JSON of tests/conformance/README.md and the client's types. */

import * as calamus from "calamus-client";
import { guard, op } from "calamus-client";

/** A call, an operation or a guard. Each has only the fields that the protocol gives it. */
export interface Message {
  call: string;
  op: string;
  guard: string;
  of: string;
  option: string;
  tree: string;
  key: string;
  keys: string[];
  value: string;
  name: string;
  new_name: string;
  amount: string;
  version: string;
  addresses: string[];
  timeout_ms: number;
  ttl_ms: number;
  max_age_ms?: number;
  prefix?: string;
  start?: string;
  end?: string;
  limit?: number;
  reverse?: boolean;
  leased?: boolean;
  session?: boolean;
  ops: Message[];
  when?: Message[];
  otherwise?: Message[];
}

export const bytes = (latin1: string) => Buffer.from(latin1, "latin1");
export const text = (value: Buffer) => value.toString("latin1");

export function needed<T>(thing: T | undefined): T {
  if (thing === undefined)
    throw new Error("the call needs something that the driver has not opened");
  return thing;
}

export function rangeOf({ prefix, start = "", end }: Message): calamus.KeyRange {
  if (prefix !== undefined) return { prefix: bytes(prefix) };
  if (end === undefined) return { start: bytes(start) };
  return { start: bytes(start), end: bytes(end) };
}

export function putOptions(message: Message, lease?: calamus.Lease): calamus.PutOptions {
  return { ttlMs: message.ttl_ms, lease: message.leased ? needed(lease) : undefined };
}

export function guardOf(message: Message, lock?: calamus.Lock): calamus.Guard {
  const { tree, key, value } = message;
  switch (message.guard) {
    case "lock":
      return needed(lock).guard();
    case "exists":
      return guard.exists(tree, bytes(key));
    case "missing":
      return guard.missing(tree, bytes(key));
    case "value":
      return guard.value(tree, bytes(key), bytes(value));
    case "has_value":
      return guard.hasValue(tree, bytes(key), bytes(value));
    case "lacks_value":
      return guard.lacksValue(tree, bytes(key), bytes(value));
    case "version":
      return guard.version(tree, bytes(key), "==", BigInt(message.version));
    default:
      throw new Error(`the guard ${message.guard} is unknown`);
  }
}

export function operationOf(message: Message, lease?: calamus.Lease): calamus.Operation {
  const { tree, key, value } = message;
  switch (message.op) {
    case "put":
      return op.put(tree, bytes(key), bytes(value), putOptions(message, lease));
    case "delete":
      return op.delete(tree, bytes(key));
    case "delete_range":
      return op.deleteRange(tree, rangeOf(message));
    case "add":
      return op.add(tree, bytes(key), BigInt(message.amount), { ttlMs: message.ttl_ms });
    case "get":
      return op.get(tree, bytes(key));
    case "create_tree":
      return op.createTree(tree);
    case "drop_tree":
      return op.dropTree(tree);
    case "rename_tree":
      return op.renameTree(tree, message.new_name);
    case "add_value":
      return op.addValue(tree, bytes(key), bytes(value));
    case "remove_value":
      return op.removeValue(tree, bytes(key), bytes(value));
    case "get_values":
      return op.getValues(tree, bytes(key));
    default:
      throw new Error(`the operation ${message.op} is unknown`);
  }
}

export function showEntry(entry: calamus.Entry | undefined) {
  if (!entry) return null;
  return { key: text(entry.key), value: text(entry.value), version: `${entry.version}` };
}

export function showResult(result: calamus.OpResult) {
  switch (result.kind) {
    case "deleteRange":
      return result.deleted;
    case "add":
      return `${result.value}`;
    case "get":
      return showEntry(result.entry);
    case "valuesChanged":
      return result.count;
    case "getValues":
      return result.values.map(text);
    default:
      return null;
  }
}

export function showChange(change: calamus.Change) {
  const { kind } = change;
  if (kind === "put") return { kind, key: text(change.key), value: text(change.value) };
  if (kind === "delete") return { kind, key: text(change.key) };
  return { kind: "other" };
}

const ERROR_KINDS = {
  not_committed: calamus.NotCommittedError,
  unknown: calamus.OutcomeUnknownError,
  read: calamus.ReadError,
  connect: calamus.ConnectError,
};

export function showError(error: unknown) {
  for (const [kind, type] of Object.entries(ERROR_KINDS)) {
    if (error instanceof type) return { kind, reason: error.reason, message: error.message };
  }
  return { kind: "other", reason: "", message: `${error}` };
}
