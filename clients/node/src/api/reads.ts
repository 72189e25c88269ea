/** Reads that have a single response. */

import type { Metadata } from "@grpc/grpc-js";
import type { Cluster } from "../discovery/cluster.js";
import { type Attempt, Tries } from "../discovery/tries.js";
import { type Bytes, keyIn, toWhole, treeName } from "../model/bytes.js";
import { Failure, ReadError } from "../model/errors.js";
import { extension } from "../model/extension.js";
import type { CallOptions } from "../model/options.js";
import type { Position } from "../model/position.js";
import { type KeyRange, toRange } from "../model/range.js";
import { type KeyValues, type Lifetime, toKeyValues, toReadInfo } from "../model/results.js";
import { MAX_DELAY_MS } from "../model/time.js";
import * as pb from "../proto.js";
import { type Method, rpc } from "../transport/methods.js";
import { sendTxn, toRequest } from "./writes.js";

export interface ReadOptions extends CallOptions {
  /** The read may miss commits of this recent time, but none of this client. 0 makes it exact. */
  maxAgeMs?: number;
  /** Reads whatever the node has applied, without asking a quorum. */
  local?: boolean;
  /** Makes a local read wait until the node has this position. */
  atLeast?: Position;
}

export interface ListValuesOptions extends ReadOptions {
  /** Which values of each key to list. */
  values?: KeyRange;
  /** Omits the values. */
  keysOnly?: boolean;
}

/** The numbers are 0 for a user who may not read the whole tree. */
export interface TreeInfo {
  readonly name: string;
  readonly entries: number;
  /** The size of the tree's pages, including their free space. */
  readonly bytes: number;
}

/** The fields by which a request says how recent its data must be. */
export function recency({ local, atLeast }: ReadOptions) {
  const { CONSISTENCY_LOCAL, CONSISTENCY_LINEARIZABLE } = pb.Consistency;
  return { consistency: local ? CONSISTENCY_LOCAL : CONSISTENCY_LINEARIZABLE, atLeast };
}

export function readMetadata(cluster: Cluster, { maxAgeMs }: ReadOptions): Metadata {
  const { identity } = cluster.nodes;
  if (!maxAgeMs) return identity.metadata;
  return identity.with({
    "calamus-max-age-ms": `${Math.min(toWhole("maxAgeMs", maxAgeMs), MAX_DELAY_MS)}`,
    "calamus-own-txn": `${cluster.ownTxnId}`,
  });
}

/** Retries a read. Throws `ReadError`. */
export async function reading<T>(
  cluster: Cluster,
  options: CallOptions,
  send: (attempt: Attempt) => Promise<T>,
): Promise<T> {
  try {
    return await new Tries(cluster, "read", cluster.limit(options)).run(send);
  } catch (caught) {
    throw Failure.from(caught).to(ReadError);
  }
}

export function read<Request, Response>(
  cluster: Cluster,
  method: Method<Request, Response>,
  request: Request,
  options: ReadOptions,
): Promise<Response> {
  const send = (attempt: Attempt) => attempt.call(method, request, readMetadata(cluster, options));
  return reading(cluster, options, send);
}

export async function get(cluster: Cluster, tree: string, key: Bytes, options: ReadOptions) {
  const value = { ...keyIn(tree, key), ...recency(options) };
  const { entry, readPoint } = await reading(cluster, options, (attempt) => {
    // A maximum age has no effect on the shared stream.
    if (options.maxAgeMs) return attempt.call(rpc.get, value, readMetadata(cluster, options));
    return attempt.wait(attempt.peer.shared(rpc.get, { $case: "get", value }, attempt.metadata));
  });
  return { entry, info: toReadInfo(readPoint) };
}

export async function count(cluster: Cluster, tree: string, range: KeyRange, options: ReadOptions) {
  const request = { tree: treeName(tree), range: toRange(range), ...recency(options) };
  const { keys } = await read(cluster, rpc.count, request, options);
  return Number(keys);
}

export async function trees(cluster: Cluster, options: ReadOptions): Promise<TreeInfo[]> {
  const list = { includeSystem: false, ...recency(options) };
  const response = await read(cluster, rpc.describeTrees, { list }, options);
  return response.trees.map(({ name, entries, bytes }) => ({
    name,
    entries: Number(entries),
    bytes: Number(bytes),
  }));
}

export async function lifetime(
  cluster: Cluster,
  tree: string,
  key: Bytes,
  options: CallOptions,
): Promise<Lifetime> {
  const request = toRequest([extension({ $case: "getLifetime", value: keyIn(tree, key) })]);
  const { results } = await reading(cluster, options, (attempt) => sendTxn(attempt, request));
  const result = results[0]?.kind;
  if (result?.$case !== "layer") {
    throw new Failure("bad_answer", "the response has no lifetime; report this defect").to(
      ReadError,
    );
  }
  const { exists, remainingMs } = pb.Lifetime.decode(result.value.response);
  if (!exists) return { kind: "missing" };
  if (remainingMs === undefined) return { kind: "endless" };
  return { kind: "remaining", remainingMs: Number(remainingMs) };
}

export async function* listValues(
  cluster: Cluster,
  tree: string,
  keys: KeyRange,
  options: ListValuesOptions,
): AsyncGenerator<KeyValues, void> {
  const request = {
    tree: treeName(tree),
    keys: toRange(keys),
    values: toRange(options.values ?? {}),
    keysOnly: options.keysOnly ?? false,
    limit: 0,
    ...recency(options),
  };
  let from: pb.ValuePlace | undefined;
  do {
    const page = await read(cluster, rpc.listValues, { ...request, from }, options);
    yield* page.keys.map(toKeyValues);
    from = page.next;
  } while (from);
}
