/** Transactions that run at most once. proto/README.md has the rules. */

import type { Cluster } from "../discovery/cluster.js";
import { Tries } from "../discovery/tries.js";
import { toTtl } from "../model/bytes.js";
import {
  Failure,
  ignore,
  isSessionGone,
  NotCommittedError,
  OutcomeUnknownError,
} from "../model/errors.js";
import type { Operation } from "../model/op.js";
import type { CallOptions } from "../model/options.js";
import type { Committed } from "../model/results.js";
import { leftMs, within } from "../model/time.js";
import * as pb from "../proto.js";
import { rpc } from "../transport/methods.js";
import {
  accept,
  onlyReads,
  repeatable,
  runAlone,
  sendTxn,
  type TxnOptions,
  toRequest,
} from "./writes.js";

/** A sequence is less than this above the lowest unanswered one. */
const WINDOW = 256n;
const WINDOW_FULL = "the session has too many unanswered transactions; send less, or resolve them";

export interface SessionOptions extends CallOptions {
  /** The idle time after which the session expires: 1 s to 30 days. The default is an hour. */
  ttlMs?: number;
}

/** The JSON of `Session.state`. Numbers are decimal, and requests are protobuf in base64. */
interface State {
  clusterId: string;
  id: string;
  next: string;
  unanswered: { sequence: string; request: string }[];
}

/** Retries transactions through failovers, and runs each at most once. */
export class Session implements AsyncDisposable {
  readonly #cluster: Cluster;
  /** In the order of their sequences. */
  readonly #unanswered = new Map<bigint, Pending>();
  /** Transactions that wait for room in the window, in the order of their arrival. */
  readonly #waiting = new Map<PromiseWithResolvers<Pending>, pb.TxnRequest>();
  #next = 1n;

  private constructor(
    cluster: Cluster,
    readonly id: bigint,
  ) {
    this.#cluster = cluster;
  }

  static async open(cluster: Cluster, options: SessionOptions): Promise<Session> {
    const request = { ttlMs: toTtl(options.ttlMs ?? 0) };
    const tries = new Tries(cluster, "repeatable", cluster.limit(options));
    try {
      const { sessionId } = await tries.run((attempt) => attempt.call(rpc.openSession, request));
      return new Session(cluster, sessionId);
    } catch (caught) {
      // If a response was lost, its session just expires.
      throw Failure.from(caught).to(NotCommittedError);
    }
  }

  static resume(cluster: Cluster, text: string): Session {
    try {
      const state: State = JSON.parse(text);
      if (state.clusterId !== cluster.nodes.clusterId) throw new Error("it is not of this cluster");
      const session = new Session(cluster, BigInt(state.id));
      session.#next = BigInt(state.next);
      for (const { sequence, request } of state.unanswered) {
        session.#add(BigInt(sequence), pb.TxnRequest.decode(Buffer.from(request, "base64")), true);
      }
      return session;
    } catch (cause) {
      const message = `cannot resume the session: ${cause}; pass the text of \`state()\``;
      throw new TypeError(message, { cause });
    }
  }

  /**
   * As `Client.txn`, but throws `OutcomeUnknownError` only after the timeout or an abort, or if the
   * session is gone. The transaction then stays in `unanswered()`.
   */
  async txn(operations: readonly Operation[], options: TxnOptions = {}): Promise<Committed> {
    const request = toRequest(operations, options);
    if (onlyReads(request)) return runAlone(this.#cluster, request, options);
    const { end, signal } = this.#cluster.limit(options);
    const pending = await this.#begin(request, options);
    try {
      const committed = await pending.run({ timeoutMs: leftMs(end), signal });
      this.answered(pending.sequence);
      return committed;
    } catch (error) {
      if (!(error instanceof OutcomeUnknownError)) this.answered(pending.sequence);
      throw error;
    }
  }

  /** Restarts the idle time, as a write does. It throws as `txn`. */
  async keepAlive(options: CallOptions = {}): Promise<void> {
    const pending = await this.begin([], options);
    await pending.run(options).finally(() => this.answered(pending.sequence));
  }

  /**
   * Gives a transaction its sequence, and sends nothing. It waits while that sequence would be more
   * than 255 above an unanswered one, and throws `NotCommittedError` after the timeout.
   */
  async begin(operations: readonly Operation[], options: TxnOptions = {}): Promise<Pending> {
    return this.#begin(toRequest(operations, options), options);
  }

  async #begin(request: pb.TxnRequest, options: CallOptions): Promise<Pending> {
    if (this.#hasRoom()) return this.#add(this.#next++, request, false);
    const limit = this.#cluster.limit(options);
    const turn = Promise.withResolvers<Pending>();
    this.#waiting.set(turn, request);
    try {
      return await within(turn.promise, limit, WINDOW_FULL);
    } catch (caught) {
      const gotSequence = !this.#waiting.delete(turn);
      if (gotSequence) this.answered((await turn.promise).sequence);
      throw Failure.from(caught).to(NotCommittedError);
    }
  }

  /** The transactions that were begun and not marked as answered, in order. */
  unanswered(): Pending[] {
    return [...this.#unanswered.values()];
  }

  /** Marks a transaction's result as received, which lets the cluster forget it. */
  answered(sequence: bigint): void {
    this.#unanswered.delete(sequence);
    for (const [turn, request] of this.#waiting) {
      if (!this.#hasRoom()) break;
      this.#waiting.delete(turn);
      turn.resolve(this.#add(this.#next++, request, false));
    }
  }

  /** A text for `Client.resume`. Store it after each `begin`, before the transaction runs. */
  state(): string {
    const unanswered = this.unanswered().map(({ sequence, request }) => ({
      sequence: `${sequence}`,
      request: Buffer.from(pb.TxnRequest.encode(request).finish()).toString("base64"),
    }));
    const { clusterId } = this.#cluster.nodes;
    const state: State = { clusterId, id: `${this.id}`, next: `${this.#next}`, unanswered };
    return JSON.stringify(state);
  }

  /** Ends the session: none of its transactions runs later. If this throws, the session expires. */
  async close(options: CallOptions = {}): Promise<void> {
    const request = { sessionId: this.id };
    await repeatable(this.#cluster, options, (attempt) => attempt.call(rpc.closeSession, request));
  }

  /** Closes the session, unless an unanswered transaction still needs it. Never throws. */
  async [Symbol.asyncDispose](): Promise<void> {
    if (this.#unanswered.size === 0) await this.close().catch(ignore);
  }

  #lowestUnanswered(): bigint {
    return this.#unanswered.keys().next().value ?? this.#next;
  }

  #hasRoom(): boolean {
    return this.#next - this.#lowestUnanswered() < WINDOW;
  }

  #add(sequence: bigint, request: pb.TxnRequest, isResumed: boolean): Pending {
    const tag = () => {
      const lowest = this.#lowestUnanswered();
      return { id: this.id, sequence, lowestUnanswered: lowest < sequence ? lowest : sequence };
    };
    const pending = new Pending(this.#cluster, sequence, request, tag, isResumed);
    this.#unanswered.set(sequence, pending);
    return pending;
  }
}

/** A transaction that has its sequence. After its outcome, call `Session.answered`. */
export class Pending {
  readonly #cluster: Cluster;
  readonly #tag: () => pb.TxnSession;
  /** The calls of `run`, including one for an earlier process. Each may have left a copy. */
  #runs: number;
  #copies = 0;

  constructor(
    cluster: Cluster,
    readonly sequence: bigint,
    readonly request: pb.TxnRequest,
    tag: () => pb.TxnSession,
    isResumed: boolean,
  ) {
    this.#cluster = cluster;
    this.#tag = tag;
    this.#runs = isResumed ? 1 : 0;
  }

  /** Whether the transaction was sent exactly once. */
  get hasOneCopy(): boolean {
    return this.#runs === 1 && this.#copies === 1;
  }

  /** Sends the transaction until its outcome is known. It throws as `Session.txn`. */
  async run(options: CallOptions = {}): Promise<Committed> {
    const limit = this.#cluster.limit(options);
    const tries = new Tries(this.#cluster, "repeatable", limit);
    this.#runs++;
    const answer = await tries
      .run((attempt) => sendTxn(attempt, { ...this.request, session: this.#tag() }))
      .catch(Failure.from);
    this.#copies += answer instanceof Failure ? tries.sent : tries.sent + 1;

    const mayHaveOtherCopy = tries.unknown || this.#runs > 1;
    const resolve = () => this.resolve({ timeoutMs: leftMs(limit.end), signal: limit.signal });
    if (!(answer instanceof Failure)) {
      // If this copy changed nothing, another could still find other data and change it.
      const earlier = answer.txnId === 0n && mayHaveOtherCopy ? await resolve() : undefined;
      return earlier ?? accept(this.#cluster, this.request, answer);
    }

    const gaveUp = answer.retryable || answer.unknown || !answer.sent;
    const wasSent = tries.sent > 0 || mayHaveOtherCopy;
    if (isSessionGone(answer.reason) || (gaveUp && wasSent)) throw unknownOutcome(answer);
    if (mayHaveOtherCopy) {
      // The stored response may belong to another transaction, so `resolve` cannot tell.
      if (answer.reason === "sequence_reused") throw unknownOutcome(answer);
      const earlier = await resolve();
      if (earlier) return earlier;
    }
    throw answer.to(NotCommittedError);
  }

  /**
   * Makes the outcome final. Returns undefined if the transaction did not commit; then it never
   * will. Throws `OutcomeUnknownError` after the timeout, or if the session is gone.
   */
  async resolve(options: CallOptions = {}): Promise<Committed | undefined> {
    const tries = new Tries(this.#cluster, "repeatable", this.#cluster.limit(options));
    const request = { transaction: this.#tag() };
    try {
      const { committed } = await tries.run((attempt) => attempt.call(rpc.resolve, request));
      return committed && accept(this.#cluster, this.request, committed);
    } catch (caught) {
      throw unknownOutcome(Failure.from(caught));
    }
  }
}

function unknownOutcome(failure: Failure): OutcomeUnknownError {
  const advice = "the transaction may have committed: find out before you repeat it";
  return failure.to(OutcomeUnknownError, advice);
}
