import { Failure, ignore } from "../model/errors.js";
import type { ClientOptions } from "../model/options.js";
import { now, within } from "../model/time.js";
import * as pb from "../proto.js";
import { noneAnswered } from "./identity.js";
import { isOlder, type Nodes, type Peer } from "./nodes.js";

/** How long a search waits for the leader once another node has answered. */
const GRACE_MS = 200;
/** How long a search that has found an older node looks for an upgraded member. */
const UPGRADED_MS = 500;
/** How often a busy client checks its choice of the leader, and the list of members. */
const REFRESH_MS = 5000;
/** How often it looks for the leader while a follower forwards its calls. */
const FOLLOWER_REFRESH_MS = 500;
/** How long reads pass over a preferred node after it has failed. */
const SUSPECT_MS = 5000;

type Answer = { peer: Peer; status: pb.NodeStatus };

/** Chooses the node for each attempt. Addresses in `avoid` are used only if no other answers. */
export class Router {
  #choice?: { peer: Peer; term: bigint; madeAt: number; refreshAt: number };
  #membersDueAt = 0;
  #turn = 0;
  /** Settles when the latest request for the list of members has ended. */
  learning: Promise<void> = Promise.resolve();

  constructor(
    private readonly nodes: Nodes,
    private readonly readFrom: ClientOptions["readFrom"] = "leader",
  ) {
    if (!["leader", "spread", "endpoints"].includes(readFrom)) {
      throw new TypeError(`readFrom is "${readFrom}"; pass "leader", "spread" or "endpoints"`);
    }
  }

  /** The node to call, unless a search is needed first. */
  known(isRead: boolean, avoid: readonly string[]): Peer | undefined {
    const choice = this.#choice;
    if (!choice) return undefined;
    if (now() > choice.refreshAt) {
      choice.refreshAt = now() + REFRESH_MS;
      this.search([]).catch(ignore);
    }
    const preferred = isRead ? this.#preferredForReads(avoid) : undefined;
    if (preferred) return preferred;

    const { peer, term, madeAt } = choice;
    const isOutdated = term < this.nodes.elected.term || peer.failedAt > madeAt;
    return isOutdated || avoid.includes(peer.address) ? undefined : peer;
  }

  /** Finds the leader, or else any node that answers. */
  async search(avoid: readonly string[]): Promise<Peer> {
    const { answers, failures } = await this.#askAll(avoid);
    const statuses = answers.map((answer) => answer.status);
    if (statuses.length > 0 && !this.nodes.clusterId) this.nodes.bind(statuses);
    this.nodes.allowForRival(statuses);
    const wanted = answers.filter((answer) => !avoid.includes(answer.peer.address));
    const candidates = wanted.length > 0 ? wanted : answers;
    const leader = candidates.find((answer) => this.#leads(answer.status));
    const [newest] = candidates.toSorted((a, b) => Number(b.status.term - a.status.term));
    const best = leader ?? newest;
    if (!best) throw noneAnswered(failures, this.nodes.database);

    let { peer } = best;
    const { term } = this.nodes.elected;
    if (now() >= this.#membersDueAt) {
      this.#membersDueAt = now() + REFRESH_MS;
      this.learning = this.nodes.learnMembers(peer).catch(ignore);
    }
    if (isOlder(best.status)) {
      const limit = { end: now() + UPGRADED_MS };
      peer = await within(this.#upgradedMember(avoid), limit).catch(() => best.peer);
    }
    const refreshAt = now() + (leader ? REFRESH_MS : FOLLOWER_REFRESH_MS);
    this.#choice = { peer, term, madeAt: now(), refreshAt };
    return peer;
  }

  /**
   * An upgraded member refuses what an older leader would get wrong, and forwards the rest. Fails if
   * none answers.
   */
  async #upgradedMember(avoid: readonly string[]): Promise<Peer> {
    await within(this.learning, { end: now() + GRACE_MS }).catch(ignore);
    const answering = async (address: string) => {
      const peer = this.nodes.peer(address);
      await this.nodes.ask(peer);
      return peer;
    };
    const wanted = this.nodes.upgraded.filter((address) => !avoid.includes(address));
    return Promise.any(wanted.map(answering));
  }

  #preferredForReads(avoid: readonly string[]): Peer | undefined {
    if (this.readFrom === "leader") return undefined;
    const isSpread = this.readFrom === "spread";
    const usable = (isSpread ? this.nodes.members : this.nodes.seeds)
      .map((address) => this.nodes.peer(address))
      .filter((peer) => !avoid.includes(peer.address) && now() > peer.failedAt + SUSPECT_MS);
    return usable[isSpread ? this.#turn++ % usable.length : 0];
  }

  /** A leader that is cut off does not know that it was replaced, so its term counts too. */
  #leads(status: pb.NodeStatus): boolean {
    return status.role === pb.Role.ROLE_LEADER && status.term >= this.nodes.elected.term;
  }

  /** Asks all known nodes at once, and the leaders that they name. */
  async #askAll(avoid: readonly string[]) {
    const answers: Answer[] = [];
    const failures: Failure[] = [];
    const asked = new Set<Peer>();
    const enough = Promise.withResolvers<void>();
    let grace: NodeJS.Timeout | undefined;

    const ask = async (peer: Peer) => {
      if (asked.has(peer)) return;
      asked.add(peer);
      try {
        const status = await this.nodes.ask(peer);
        answers.push({ peer, status });
        grace ??= setTimeout(enough.resolve, GRACE_MS).unref();
        const leads = this.#leads(status);
        // A new client hears all addresses, which may belong to several clusters or eras.
        if (leads && this.nodes.clusterId && !avoid.includes(peer.address)) enough.resolve();
        if (!leads && status.leaderAddress) await ask(this.nodes.peer(status.leaderAddress));
      } catch (caught) {
        failures.push(Failure.from(caught));
      }
    };
    await Promise.race([enough.promise, Promise.all(this.nodes.all().map(ask))]);
    clearTimeout(grace);
    return { answers, failures };
  }
}
