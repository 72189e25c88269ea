import type { Cluster } from "../discovery/cluster.js";
import type { Attempt } from "../discovery/tries.js";
import { toWhole, treeName } from "../model/bytes.js";
import { Failure, ReadError } from "../model/errors.js";
import type { PageOptions } from "../model/op.js";
import { type KeyRange, toRange } from "../model/range.js";
import { type Entry, type ReadInfo, toReadInfo } from "../model/results.js";
import type * as pb from "../proto.js";
import { noAnswer } from "../transport/classify.js";
import { rpc } from "../transport/methods.js";
import { type ReadOptions, reading, readMetadata, recency } from "./reads.js";

export interface ScanOptions extends ReadOptions, PageOptions {
  /** Omits the values. */
  keysOnly?: boolean;
}

/**
 * The entries of a range, from one snapshot. The scan begins when you iterate it, and its timeout
 * applies to each chunk. It throws `ReadError`, and is not retried after its first chunk.
 */
export class Scan implements AsyncIterable<Entry> {
  readonly #cluster: Cluster;
  readonly #request: pb.ScanRequest;
  readonly #options: ScanOptions;
  #info?: ReadInfo;

  constructor(cluster: Cluster, tree: string, range: KeyRange, options: ScanOptions) {
    const { limit, reverse = false, keysOnly = false } = options;
    this.#cluster = cluster;
    this.#options = options;
    this.#request = {
      tree: treeName(tree),
      // On the wire, a limit of 0 means no limit.
      range: toRange(limit === 0 ? { end: "" } : range),
      limit: BigInt(toWhole("limit", limit ?? 0)),
      reverse,
      keysOnly,
      ...recency(options),
    };
  }

  /** The snapshot that the scan reads. Throws `TypeError` before the scan has begun. */
  get info(): ReadInfo {
    if (!this.#info) throw new TypeError("the scan has no snapshot yet; iterate it first");
    return this.#info;
  }

  /** Reads all entries into memory. */
  async toArray(): Promise<Entry[]> {
    const chunks: Entry[][] = [];
    for await (const chunk of this.#chunks()) chunks.push(chunk);
    return chunks.flat();
  }

  async *[Symbol.asyncIterator](): AsyncGenerator<Entry, void> {
    for await (const chunk of this.#chunks()) yield* chunk;
  }

  async *#chunks(): AsyncGenerator<Entry[], void> {
    const cluster = this.#cluster;
    const open = (attempt: Attempt) => this.#open(attempt);
    const { callee, stream, first } = await reading(cluster, this.#options, open);
    this.#info = toReadInfo(first.readPoint);
    try {
      let chunk: pb.ScanResponse | undefined = first;
      while (chunk) {
        yield chunk.entries;
        chunk = await cluster.lookout.wait(callee, stream.next(), cluster.limit(this.#options));
      }
    } catch (caught) {
      throw Failure.from(caught).to(ReadError, "the scan is incomplete: start it again");
    } finally {
      stream.cancel();
    }
  }

  async #open(attempt: Attempt) {
    const metadata = readMetadata(this.#cluster, this.#options);
    const stream = attempt.peer.stream(rpc.scan, this.#request, metadata);
    stream.end();
    const first = await attempt.wait(stream.next());
    if (!first) throw noAnswer("connection_lost", attempt.peer.address, "the scan ended at once");
    return { callee: attempt, stream, first };
  }
}
