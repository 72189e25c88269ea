import type * as pb from "../proto.js";
import {
  type Bytes,
  collectionName,
  counterIn,
  keyIn,
  toBytes,
  toInt64,
  toTtl,
  toWhole,
  treeName,
} from "./bytes.js";
import { extension } from "./extension.js";
import { PAGE_ITEMS } from "./paged.js";
import { type IndexQuery, type SearchOptions, toIndexQuery, toTextQuery } from "./queries.js";
import { type KeyRange, rangeToDelete, toRange } from "./range.js";
import { type SeriesSamples, toSeriesMessage } from "./samples.js";

/** A step of a transaction. Build it with `op`. */
export type Operation = pb.Operation;

export interface PutOptions {
  /** Deletes the key after this time, from 1 ms to ten years. A later put ends that lifetime. */
  ttlMs?: number;
  /** Deletes the key when this lease ends. It excludes `ttlMs`. */
  lease?: { readonly id: bigint };
  /** Fails with `no_such_tree` instead of creating the tree. */
  treeMustExist?: boolean;
}

export interface AddOptions {
  /** Gives the key this lifetime, unless it has one. */
  ttlMs?: number;
}

export interface PageOptions {
  /** The most items to return. */
  limit?: number;
  /** Starts at the end of the range. */
  reverse?: boolean;
}

function page(range: KeyRange, { limit = PAGE_ITEMS, reverse = false }: PageOptions) {
  if (limit === 0) throw new RangeError("the operation's limit is 0; pass 1 to 1,000");
  return { range: toRange(range), limit: Math.min(toWhole("limit", limit), PAGE_ITEMS), reverse };
}

/** Builds the operations of a transaction. */
export const op = {
  /** Writes a value, and creates the tree if it is missing. */
  put(tree: string, key: Bytes, value: Bytes, options: PutOptions = {}): Operation {
    const { ttlMs, lease, treeMustExist = false } = options;
    const put = { tree: treeName(tree), key: toBytes(key), value: toBytes(value), treeMustExist };
    if (lease && ttlMs !== undefined) {
      throw new TypeError("a key cannot have both ttlMs and a lease; pass one of them");
    }
    if (lease) return { kind: { $case: "putLeased", value: { put, leaseId: lease.id } } };
    if (ttlMs === undefined) return { kind: { $case: "put", value: put } };
    return extension({ $case: "putExpiring", value: { put, ttlMs: toTtl(ttlMs) } });
  },

  /** Writes under `prefix` followed by the next number, as 8 bytes, big endian. The first is 1. */
  putNext(tree: string, prefix: Bytes, value: Bytes): Operation {
    const put = { tree: treeName(tree), prefix: toBytes(prefix), value: toBytes(value) };
    return { kind: { $case: "putNext", value: put } };
  },

  /** Adds to an integer. A missing key counts as 0. Fails with `not_an_integer` or `overflow`. */
  add(tree: string, key: Bytes, amount: bigint | number, { ttlMs }: AddOptions = {}): Operation {
    const add = { ...keyIn(tree, key), amount: toInt64(amount) };
    if (ttlMs === undefined) return { kind: { $case: "add", value: add } };
    return extension({ $case: "addExpiring", value: { add, ttlMs: toTtl(ttlMs) } });
  },

  /** Deletes a key, if it exists. */
  delete(tree: string, key: Bytes): Operation {
    return { kind: { $case: "delete", value: keyIn(tree, key) } };
  },

  /** Deletes a range atomically. That blocks other writers for about 0.1 s per GB. */
  deleteRange(tree: string, range: KeyRange): Operation {
    const value = { tree: treeName(tree), range: rangeToDelete(range) };
    return { kind: { $case: "deleteRange", value } };
  },

  /** Reads a key, as the operations before it have left it. */
  get(tree: string, key: Bytes): Operation {
    return { kind: { $case: "get", value: keyIn(tree, key) } };
  },

  /** Reads up to 1,000 entries. */
  scan(tree: string, range: KeyRange = {}, options: PageOptions = {}): Operation {
    return { kind: { $case: "scan", value: { tree: treeName(tree), ...page(range, options) } } };
  },

  /** Creates an empty tree, unless it exists. */
  createTree(tree: string): Operation {
    return { kind: { $case: "createTree", value: { tree: treeName(tree) } } };
  },

  /** Deletes a tree with all its entries. */
  dropTree(tree: string): Operation {
    return { kind: { $case: "dropTree", value: { tree: treeName(tree) } } };
  },

  /** Renames a tree. Fails with `tree_exists` if the new name is taken. */
  renameTree(tree: string, newName: string): Operation {
    const value = { tree: treeName(tree), newName: treeName(newName) };
    return { kind: { $case: "renameTree", value } };
  },

  /** Sets whether watches of this tree can get the values that puts and deletes replace. */
  keepPrevious(tree: string, keep = true): Operation {
    return { kind: { $case: "keepPrevious", value: { tree: treeName(tree), keep } } };
  },

  /** Adds a value of 1 to 2,048 bytes to a key's sorted set. Creates a multi-value tree. */
  addValue(tree: string, key: Bytes, value: Bytes): Operation {
    return { kind: { $case: "addValue", value: { ...keyIn(tree, key), value: toBytes(value) } } };
  },

  /** Removes a value, and the key with its last value. */
  removeValue(tree: string, key: Bytes, value: Bytes): Operation {
    const removal = { ...keyIn(tree, key), value: toBytes(value) };
    return { kind: { $case: "removeValue", value: removal } };
  },

  /** Removes a range of a key's values. */
  removeValues(tree: string, key: Bytes, values: KeyRange): Operation {
    const value = { ...keyIn(tree, key), range: rangeToDelete(values) };
    return { kind: { $case: "removeValues", value } };
  },

  /** Reads up to 1,000 of a key's values. */
  getValues(tree: string, key: Bytes, values: KeyRange = {}, options: PageOptions = {}): Operation {
    const value = { ...keyIn(tree, key), ...page(values, options) };
    return { kind: { $case: "getValues", value } };
  },

  /** Reads one page of a secondary index, as the operations before it have left it. */
  queryIndex(tree: string, index: string, query: IndexQuery = {}): Operation {
    return extension({ $case: "queryIndex", value: toIndexQuery(tree, index, query) });
  },

  /** Searches a text index, as the operations before it have left it. */
  searchText(tree: string, index: string, query: string, options: SearchOptions = {}): Operation {
    return extension({ $case: "searchText", value: toTextQuery(tree, index, query, options) });
  },

  /** Adds to a counter. The result has its new value. */
  addToCounter(collection: string, name: string, amount: bigint | number): Operation {
    const value = { ...counterIn(collection, name), amount: toInt64(amount) };
    return extension({ $case: "addToCounter", value });
  },

  /** Sets a counter to 0. The result has its value before. */
  resetCounter(collection: string, name: string): Operation {
    return extension({ $case: "resetCounter", value: counterIn(collection, name) });
  },

  /** Appends up to 100,000 samples to up to 10,000 series. */
  appendSamples(collection: string, series: Iterable<SeriesSamples>): Operation {
    const value = {
      collection: collectionName(collection),
      series: [...series].map(toSeriesMessage),
    };
    return extension({ $case: "appendSamples", value });
  },
};
