/** A watch that moves between nodes. It checks that each message follows its position. */

import type { Cluster } from "../discovery/cluster.js";
import type { Callee } from "../discovery/lookout.js";
import { ATTEMPT_MS, type Attempt, Tries } from "../discovery/tries.js";
import { toWhole, treeName } from "../model/bytes.js";
import { type Change, toChanges, unpack } from "../model/change.js";
import { Failure, ignore, PositionLostError, ReadError } from "../model/errors.js";
import type { CallOptions } from "../model/options.js";
import { formatPosition, type Position } from "../model/position.js";
import { type KeyRange, toRange } from "../model/range.js";
import { toReadInfo } from "../model/results.js";
import { childOf, now, onAbort } from "../model/time.js";
import type * as pb from "../proto.js";
import { noAnswer } from "../transport/classify.js";
import { rpc } from "../transport/methods.js";
import type { Stream } from "../transport/stream.js";

const DEFAULT_HEARTBEAT_MS = 500;
/** The client looks for a new leader if the node has had no contact with a quorum for this long. */
const OUT_OF_CONTACT_MS = 1000;

/** The timeout limits each search for a node, and the signal ends the whole watch. */
export interface WatchOptions extends CallOptions {
  /** Starts now (default), with the oldest transaction that a node has, or after a position. */
  from?: "now" | "oldest" | Position;
  /** Omits the values. */
  keysOnly?: boolean;
  /** Adds what each put and delete has replaced, in a tree with `op.keepPrevious`. */
  previous?: boolean;
  /** How often an idle node shows that it lives: at least 50, and 500 by default. */
  heartbeatMs?: number;
}

/** The matching changes of one transaction, in order. */
export interface WatchedTxn {
  readonly position: Position;
  /** The time of the commit, by the leader's clock. */
  readonly time: Date;
  readonly changes: Change[];
}

/** The node that serves the watch. */
interface Source {
  readonly callee: Callee;
  readonly stream: Stream<pb.WatchBatchesRequest, pb.WatchBatchesResponse>;
  readonly openedAt: number;
  /** The rest of the last message. */
  unread?: Iterator<pb.WatchTransaction, undefined>;
  /** The parts of a large transaction that have arrived. */
  readonly parts: pb.WatchTransaction[];
}

/**
 * Yields each committed transaction once, whole and in order. Throws `PositionLostError` if the
 * changes are gone. After another `ReadError`, you can iterate again to continue.
 */
export class Watch implements AsyncIterableIterator<WatchedTxn>, Disposable {
  readonly #cluster: Cluster;
  readonly #request: pb.WatchRequest;
  readonly #options: WatchOptions;
  readonly #stop: AbortController;
  #from: NonNullable<WatchOptions["from"]>;
  #source?: Source;
  /** The attempts since the watch last advanced. */
  #tries?: Tries;
  /** The nodes that have purged the position. */
  readonly #purged = new Set<string>();
  #lastCall: Promise<unknown> = Promise.resolve();

  private constructor(cluster: Cluster, request: pb.WatchRequest, options: WatchOptions) {
    this.#cluster = cluster;
    this.#request = request;
    this.#options = options;
    this.#from = options.from ?? "now";
    this.#stop = childOf(options.signal);
    onAbort(this.#stop.signal, () => this.#disconnect());
  }

  static async open(
    cluster: Cluster,
    tree: string,
    range: KeyRange,
    options: WatchOptions,
  ): Promise<Watch> {
    const request = {
      tree: treeName(tree),
      range: toRange(range),
      keysOnly: options.keysOnly ?? false,
      includeSystem: false,
      start: undefined,
      heartbeatMs: toWhole("heartbeatMs", options.heartbeatMs || DEFAULT_HEARTBEAT_MS),
    };
    const watch = new Watch(cluster, request, options);
    try {
      await watch.#connect();
      return watch;
    } catch (caught) {
      watch.close();
      throw toError(caught);
    }
  }

  /** Everything up to here has been delivered. Pass it as `from` to continue later. */
  get position(): Position {
    if (typeof this.#from === "string") throw new TypeError("the watch has not begun");
    return this.#from;
  }

  /** Waits for the next transaction. It is `done` only after `close`. */
  next(): Promise<IteratorResult<WatchedTxn, undefined>> {
    const call = this.#lastCall.then(() => this.#next());
    this.#lastCall = call.then(ignore, ignore);
    return call;
  }

  async return(): Promise<IteratorResult<WatchedTxn, undefined>> {
    this.close();
    return { done: true, value: undefined };
  }

  /** Ends the watch, and a loop that waits for it. */
  close(): void {
    this.#stop.abort();
  }

  [Symbol.asyncIterator](): this {
    return this;
  }

  [Symbol.dispose](): void {
    this.close();
  }

  async #next(): Promise<IteratorResult<WatchedTxn, undefined>> {
    // The time that the caller has spent elsewhere does not count.
    this.#tries = undefined;
    try {
      for (;;) {
        const value = await this.#step();
        if (value) return { done: false, value };
      }
    } catch (caught) {
      this.#purged.clear();
      const isClosed = this.#stop.signal.aborted && !this.#options.signal?.aborted;
      if (isClosed) return { done: true, value: undefined };
      throw toError(caught);
    }
  }

  async #step(): Promise<WatchedTxn | undefined> {
    const source = this.#source ?? (await this.#connect());
    try {
      const part = source.unread?.next().value ?? (await this.#receive(source));
      return part && this.#join(source, part);
    } catch (caught) {
      this.#disconnect();
      const failure = Failure.from(caught);
      // An idle stream that lasted has worked, even if no heartbeat was due yet.
      const hasLasted = now() > source.openedAt + ATTEMPT_MS;
      const isStuck = failure.reason === "behind" || failure.reason === "timeout";
      if (hasLasted && !isStuck) this.#tries = undefined;
      await this.#attempts().backOff(failure);
      return undefined;
    }
  }

  #attempts(): Tries {
    const options = { timeoutMs: this.#options.timeoutMs, signal: this.#stop.signal };
    this.#tries ??= new Tries(this.#cluster, "read", this.#cluster.limit(options));
    return this.#tries;
  }

  #connect(): Promise<Source> {
    return this.#attempts().run(async (attempt) => {
      try {
        return await this.#begin(attempt);
      } catch (caught) {
        this.#disconnect();
        throw caught;
      }
    });
  }

  #disconnect(): void {
    this.#source?.stream.cancel();
    this.#source = undefined;
  }

  async #begin(attempt: Attempt): Promise<Source> {
    const from = this.#from;
    const start: pb.WatchRequest["start"] =
      typeof from === "string" ? { $case: from, value: {} } : { $case: "after", value: from };
    const request = {
      watch: { ...this.#request, start },
      previous: this.#options.previous ?? false,
    };
    const stream = attempt.peer.stream(rpc.watchBatches, request, attempt.metadata);
    stream.end();
    const source = { callee: attempt, stream, openedAt: now(), parts: [] };
    this.#source = source;

    const event = this.#eventOf(source, await attempt.wait(stream.next()));
    const begun = event.$case === "begin" ? event.value.position : undefined;
    if (!begun || (typeof from !== "string" && from.txnId !== begun.txnId)) {
      throw disorder(source, "it did not begin at the position");
    }
    this.#from = begun;
    return source;
  }

  /** Two heartbeats may be late on a slow machine. */
  get #silenceMs(): number {
    return 2 * this.#request.heartbeatMs + ATTEMPT_MS;
  }

  async #receive(source: Source): Promise<pb.WatchTransaction | undefined> {
    const { callee, stream } = source;
    const limit = { end: now() + this.#silenceMs, signal: this.#stop.signal };
    const dueInMs = this.#request.heartbeatMs;
    const message = await this.#cluster.lookout.wait(callee, stream.next(), limit, dueInMs);
    const event = this.#eventOf(source, message);
    if (event.$case === "begin") throw disorder(source, "it began twice");
    if (event.$case === "transaction") return event.value;
    if (event.$case === "list") source.unread = unpack(event.value);
    else this.#noteProgress(source, event.value);
    return undefined;
  }

  #eventOf(source: Source, message: pb.WatchBatchesResponse | undefined) {
    const node = source.callee.peer.address;
    if (!message) throw noAnswer("connection_lost", node, "it ended the watch");
    const { content } = message;
    const event = content?.$case === "single" ? content.value.event : content;
    // Skipping an event could lose changes.
    if (!event) throw unknownEvent(node);
    if (event.$case === "end") throw this.#failureOfEnd(node, event.value);
    return event;
  }

  #noteProgress(source: Source, { txnId, readPoint }: pb.WatchProgress): void {
    if (source.parts.length > 0 || txnId < this.position.txnId) {
      throw disorder(source, `it reported progress to txn ${txnId}`);
    }
    const { lookout } = this.#cluster;
    const { ageMs } = toReadInfo(readPoint);
    if (ageMs > OUT_OF_CONTACT_MS) {
      lookout.askAllIfDue();
      if (ageMs > this.#silenceMs || lookout.isLeftBehind(source.callee)) {
        const node = source.callee.peer.address;
        const message = `${node} has no contact with a quorum; check \`calamus cluster status\``;
        throw new Failure("behind", message, { node, retryable: true });
      }
    }
    this.#advance(txnId);
  }

  #join(source: Source, part: pb.WatchTransaction): WatchedTxn | undefined {
    const { txnId, follows } = part;
    source.parts.push(part);
    if (follows !== this.position.txnId || txnId <= follows || txnId !== source.parts[0]?.txnId) {
      throw disorder(source, `it sent txn ${txnId} after txn ${follows}`);
    }
    if (part.more) return undefined;
    const joined = source.parts.splice(0).flatMap((each) => each.changes);
    // The last part has the names of all trees.
    const changes = toChanges(part.trees, joined);
    const time = new Date(Number(part.wallTimeMicros / 1000n));
    this.#advance(txnId);
    return { position: this.position, time, changes };
  }

  #advance(txnId: bigint): void {
    this.#from = { ...this.position, txnId };
    this.#tries = undefined;
    this.#purged.clear();
  }

  #failureOfEnd(node: string, { why }: pb.WatchEnd): Failure {
    const from = typeof this.#from === "string" ? this.#from : formatPosition(this.#from);
    if (why?.$case === "notHeld") {
      this.#purged.add(node);
      const retryable = why.value.members.some((member) => !this.#purged.has(member.address));
      const message = `the changes after ${from} are purged on ${[...this.#purged].join(", ")}`;
      return new Failure("not_held", message, { node, retryable });
    }
    if (why?.$case === "otherTimeline") {
      const { databaseId, timeline, forkedAtTxn } = why.value;
      const fork = forkedAtTxn === undefined ? "" : `, which forked at txn ${forkedAtTxn}`;
      const message = `the position ${from} is not on timeline ${databaseId}/${timeline}${fork}`;
      return new Failure("other_timeline", message, { node });
    }
    return unknownEvent(node);
  }
}

function unknownEvent(node: string): Failure {
  return new Failure("bad_answer", `${node} sent an unknown event; upgrade this client`, { node });
}

function disorder(source: Source, what: string): Failure {
  const node = source.callee.peer.address;
  const message = `${node} broke the order of the watch: ${what}; report this defect`;
  return new Failure("out_of_order", message, { node });
}

function toError(caught: unknown): ReadError {
  const failure = Failure.from(caught);
  const isLost = failure.reason === "not_held" || failure.reason === "other_timeline";
  if (isLost)
    return failure.to(PositionLostError, "scan again, and watch from the scan's position");
  return failure.to(ReadError);
}
