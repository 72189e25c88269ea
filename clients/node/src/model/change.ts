/** The changes that a watch delivers. */

import * as pb from "../proto.js";
import { Failure } from "./errors.js";

/** By default, from `start` up to but not including `end`. Without `end`, it has no upper bound. */
export interface Bounds {
  readonly start: Buffer;
  readonly startExcluded: boolean;
  readonly end?: Buffer;
  readonly endIncluded: boolean;
}

/** What a key held before a change. The version is 0 if the key did not exist. */
interface Previous {
  readonly version: bigint;
  readonly value: Buffer;
}

/** One change. The kind `unknown` comes from a newer node: do not skip it if you keep a copy. */
export type Change = { tree: string } & (
  | { kind: "put"; key: Buffer; value: Buffer; previous?: Previous }
  | { kind: "delete"; key: Buffer; previous?: Previous }
  | { kind: "deleteRange"; range: Bounds }
  | { kind: "treeCreated"; manyValues: boolean }
  | { kind: "treeDropped" }
  | { kind: "treeRenamed"; newName: string }
  | { kind: "valueAdded" | "valueRemoved"; key: Buffer; value: Buffer }
  | { kind: "valuesRemoved"; key: Buffer; range: Bounds }
  | { kind: "unknown" }
);

function present<T>(item: T | undefined): T {
  if (item !== undefined) return item;
  throw new Failure("bad_answer", "a message of the watch is incomplete; report this defect");
}

export function toChanges(trees: string[], raw: pb.WatchChange[]): Change[] {
  const changes: Change[] = [];
  let before: { previous: Previous } | undefined;
  for (const { tree, kind } of raw) {
    if (kind?.$case === "previous") {
      before = { previous: kind.value };
      continue;
    }
    // The cases and their fields have the same names on the wire.
    const head = { tree: present(trees[tree]), kind: kind?.$case ?? "unknown" };
    changes.push({ ...head, ...kind?.value, ...before } as Change);
    before = undefined;
  }
  return changes;
}

/** Turns the columns of batches into the transactions that a plain watch would send. */
export function* unpack(list: pb.WatchBatchList): Generator<pb.WatchTransaction> {
  let follows = list.follows;
  for (const encoded of list.batches) {
    const batch = pb.WatchBatch.decode(encoded);
    const { trees, wallTimeMicros } = batch;
    const all = changesOf(batch);
    for (const [index, txnId] of batch.txnIds.entries()) {
      const length = present(batch.changeCounts[index]);
      const changes = Array.from({ length }, () => present(all.next().value));
      yield { txnId, follows, wallTimeMicros, trees, changes, more: false };
      follows = txnId;
    }
  }
}

function* changesOf(batch: pb.WatchBatch): Generator<pb.WatchChange, undefined> {
  const others = batch.otherChanges.values();
  const keyLengths = batch.keyLengths.values();
  const valueLengths = batch.valueLengths.values();
  let offset = 0;
  const take = (length: number | undefined) => {
    const start = offset;
    offset += present(length);
    return Buffer.from(batch.keysAndValues.subarray(start, offset));
  };
  for (const putTree of batch.putTrees) {
    if (putTree === 0) {
      yield present(others.next().value);
      continue;
    }
    const key = take(keyLengths.next().value);
    const value = take(valueLengths.next().value);
    yield { tree: putTree - 1, kind: { $case: "put", value: { key, value } } };
  }
}
