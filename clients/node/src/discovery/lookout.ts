/**
 * Keeps calls from waiting for a node that is frozen, cut off or deaf.
 *
 * While an answer is late, the client asks all nodes for their term. A wait ends before its limit
 * only if another node leads in a later term, and the called node is silent or lacks that term.
 */

import { Failure, ignore } from "../model/errors.js";
import { type Limit, leftMs, now, onAbort } from "../model/time.js";
import { noAnswer } from "../transport/classify.js";
import type { Exchange } from "../transport/stream.js";
import type { Nodes, Peer } from "./nodes.js";

/** How late an answer is before the client looks. The nodes need longer to replace a leader. */
const LOOK_AFTER_MS = 150;
/** The time between two rounds of questions while the budget lasts, and once it is spent. */
const QUICK_ROUND_MS = 25;
const SLOW_ROUND_MS = 250;
/** The budget of quick rounds. The time of a slow round earns one back. */
const QUICK_ROUNDS = 40;
/** A node that works knows of a term this soon after the client knows its leader. */
const NEWS_MS = 20;
/** A node that works reports its status within this time and two round trips. */
const ANSWER_MS = 150;

/** The node that a call or a stream waits for. */
export interface Callee {
  readonly peer: Peer;
  /** The newest term that the client knew when the call began. */
  readonly term: bigint;
}

export class Lookout {
  /** The checks of the late answers. They share one timer, because a burst makes thousands late. */
  readonly #late = new Set<(time: number) => void>();
  #ticker?: NodeJS.Timeout;
  #lastRoundAt = 0;
  #rounds = QUICK_ROUNDS;

  constructor(private readonly nodes: Nodes) {}

  /** Waits for an answer, which is due after `dueInMs`. Abandons it if the wait fails. */
  async wait<T>(callee: Callee, exchange: Exchange<T>, limit: Limit, dueInMs = 0): Promise<T> {
    const result = Promise.withResolvers<T>();
    const node = callee.peer.address;
    const giveUp = (failure: Failure) => {
      const wasSent = exchange.abandon();
      result.reject(wasSent ? failure.unanswered() : failure.unsent());
    };
    const look = (time: number) => {
      if (time >= limit.end) {
        giveUp(noAnswer("timeout", node, "the time ran out"));
      } else if (this.isLeftBehind(callee)) {
        giveUp(noAnswer("leader_lost", node, "another node leads now"));
      }
    };
    const patienceMs = Math.min(dueInMs + LOOK_AFTER_MS, leftMs(limit.end));
    const timer = setTimeout(() => this.#addLate(look), patienceMs);
    const detach = onAbort(limit.signal, () => giveUp(Failure.aborted(limit.signal)));
    exchange.answer.then(result.resolve, result.reject);
    try {
      const answer = await result.promise;
      callee.peer.heardAt = now();
      return answer;
    } finally {
      clearTimeout(timer);
      this.#late.delete(look);
      detach();
    }
  }

  /** Asks all nodes for their term, unless the last round of questions is too recent. */
  askAllIfDue(): void {
    const sinceMs = now() - this.#lastRoundAt;
    const rounds = Math.min(this.#rounds + sinceMs / SLOW_ROUND_MS, QUICK_ROUNDS);
    if (sinceMs < QUICK_ROUND_MS || rounds < 1) return;
    this.#lastRoundAt = now();
    this.#rounds = rounds - 1;
    const peers = this.nodes.all();
    // A single node has no successor.
    if (peers.length === 1) return;
    for (const peer of peers) this.nodes.ask(peer).catch(ignore);
  }

  /** Whether the cluster has gone on without the node since the call began. */
  isLeftBehind({ peer, term }: Callee): boolean {
    const { elected } = this.nodes;
    const { question, reply, roundTripMs = 0 } = peer;
    const knowsAt = elected.heardAt + NEWS_MS;
    if (elected.term <= term || elected.leader === peer.address || now() < knowsAt) return false;
    if ((reply?.term ?? 0n) >= elected.term) return false;
    if (question && now() - question.askedAt >= ANSWER_MS + 2 * roundTripMs) return true;
    // A node that refuses the question may be stopping, and still finishes its calls.
    return reply?.term !== undefined && reply.askedAt >= knowsAt;
  }

  #addLate(look: (time: number) => void): void {
    this.#late.add(look);
    if (!this.#ticker) this.#tick();
  }

  #tick(): void {
    this.#ticker = undefined;
    if (this.#late.size === 0) return;
    this.#ticker = setTimeout(() => this.#tick(), QUICK_ROUND_MS);
    const time = now();
    for (const look of this.#late) look(time);
    this.askAllIfDue();
  }
}
