/**
 * Counters that separate clusters change alone, and merge later in any order.
 *
 * An add or a reset must not run twice, so it goes through the session of `Client.run`. A merge may
 * run any number of times. A drop is not repeated after an unknown outcome.
 */

import type { ReadOptions } from "../api/reads.js";
import { collectionName, counterIn, toText } from "../model/bytes.js";
import { asWriteError } from "../model/errors.js";
import { type Operation, op } from "../model/op.js";
import type { CallOptions } from "../model/options.js";
import { PAGE_ITEMS, Paged } from "../model/paged.js";
import * as pb from "../proto.js";
import { rpc } from "../transport/methods.js";
import { type LayerCalls, missingResult } from "./calls.js";

/** The size at which a request to merge takes no further counter. */
const MERGE_BYTES = 1 << 20;

export interface Counter {
  readonly name: string;
  /** The sum of `total - resetTotal` over all cells. */
  readonly value: bigint;
  readonly cells: CounterCell[];
}

/** What one cluster, a site, has added to a counter. */
export interface CounterCell {
  readonly site: string;
  /** Rises with each add of that site. */
  readonly sequence: bigint;
  readonly total: bigint;
  /** The same two, as the latest reset has seen them. */
  readonly resetSequence: bigint;
  readonly resetTotal: bigint;
}

export interface ListCountersOptions extends ReadOptions {
  /** Continues after this name. */
  after?: string;
  /** The most counters to return. */
  limit?: number;
}

/** A collection of counters, which the first add creates. `Client.counters` returns it. */
export class Counters {
  readonly #calls: LayerCalls;
  readonly collection: string;

  constructor(calls: LayerCalls, collection: string) {
    this.#calls = calls;
    this.collection = collectionName(collection);
  }

  /** Adds exactly once, also through a failover, and returns the new value. */
  async add(name: string, amount: bigint | number, options: CallOptions = {}): Promise<bigint> {
    return this.#change(op.addToCounter(this.collection, name, amount), options);
  }

  /**
   * Sets a counter to 0 exactly once, and returns its value before. What other sites have added
   * since the last merge survives.
   */
  async reset(name: string, options: CallOptions = {}): Promise<bigint> {
    return this.#change(op.resetCounter(this.collection, name), options);
  }

  /** Reads a counter. A missing one has the value 0 and no cells. */
  async get(name: string, options: ReadOptions = {}): Promise<Counter> {
    const request = { counter: counterIn(this.collection, name) };
    const { counter } = await this.#calls.read(rpc.getCounter, request, options);
    return counter ? toCounter(counter) : { name, value: 0n, cells: [] };
  }

  /** Reads the counters whose names begin with `prefix`, by name. */
  list(prefix = "", options: ListCountersOptions = {}): Paged<Counter> {
    const names = { collection: this.collection, prefix: toText("the prefix", prefix) };
    const read = async (after: string | undefined, wanted: number) => {
      const request = { ...names, after: after ?? "", limit: Math.min(wanted, PAGE_ITEMS) };
      const { counters, more } = await this.#calls.read(rpc.listCounters, request, options);
      return { items: counters.map(toCounter), next: more ? counters.at(-1)?.name : undefined };
    };
    return new Paged({ limit: options.limit, first: options.after, read });
  }

  /**
   * Takes in counters of another site, such as its `list()`, and returns how many had something
   * new. It runs in parts, each with its own timeout. It is always safe to repeat.
   */
  async merge(
    others: Iterable<Counter> | AsyncIterable<Counter>,
    options: CallOptions = {},
  ): Promise<number> {
    let changed = 0;
    try {
      for await (const counters of partsOf(others)) {
        const request = { collection: this.collection, counters };
        const merged = await this.#calls.repeatable(rpc.mergeCounters, request, options);
        this.#calls.cluster.noteTxn(merged.txn);
        changed += Number(merged.changed);
      }
    } catch (error) {
      throw asWriteError(error);
    }
    return changed;
  }

  /** Removes the collection from this site, and returns the number of its counters. */
  async drop(options: CallOptions = {}): Promise<number> {
    const request = { collection: this.collection };
    const response = await this.#calls.once(rpc.dropCounters, request, options);
    this.#calls.cluster.noteTxn(response.txn);
    return Number(response.dropped);
  }

  async #change(operation: Operation, options: CallOptions): Promise<bigint> {
    const { results } = await this.#calls.runner.commitOnce([operation], options);
    if (results[0]?.kind !== "counter") throw missingResult();
    return results[0].value;
  }
}

export async function listCounterCollections(calls: LayerCalls, options: ReadOptions) {
  const { collections } = await calls.read(rpc.listCounterCollections, {}, options);
  return collections;
}

async function* partsOf(counters: Iterable<Counter> | AsyncIterable<Counter>) {
  let part: pb.Counter[] = [];
  let bytes = 0;
  for await (const counter of counters) {
    const message = toMessage(counter);
    part.push(message);
    bytes += pb.Counter.encode(message).finish().length;
    if (part.length === PAGE_ITEMS || bytes >= MERGE_BYTES) {
      yield part;
      part = [];
      bytes = 0;
    }
  }
  if (part.length > 0) yield part;
}

function toCounter({ name, value, cells }: pb.Counter): Counter {
  return {
    name,
    value: BigInt(value),
    cells: cells.map((cell) => ({
      ...cell,
      total: BigInt(cell.total),
      resetTotal: BigInt(cell.resetTotal),
    })),
  };
}

function toMessage({ name, value, cells }: Counter): pb.Counter {
  return {
    name,
    value: `${value}`,
    cells: cells.map((cell) => ({
      ...cell,
      total: `${cell.total}`,
      resetTotal: `${cell.resetTotal}`,
    })),
  };
}
