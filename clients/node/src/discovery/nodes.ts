import type { Metadata } from "@grpc/grpc-js";
import { namedDatabase } from "../model/database.js";
import { Failure } from "../model/errors.js";
import type { ClientOptions } from "../model/options.js";
import { now } from "../model/time.js";
import type * as pb from "../proto.js";
import { Link } from "../transport/link.js";
import { rpc } from "../transport/methods.js";
import { Identity } from "./identity.js";

const STATUS_MS = 3000;
/** A forced promotion raises the term to the next multiple of this. */
const TERMS_PER_ERA = 1_000_000_000n;
/** Only this text shows that a node has dropped a newer field of a transaction's read. */
const UNKNOWN_READ = "the read names nothing that this version knows";

/** A user without the privilege `status` sees no release. */
export function isOlder(status: pb.NodeStatus): boolean {
  return status.version.startsWith("0.1.");
}

function isUpgradedVoter(status: pb.NodeStatus): boolean {
  const canForward = status.working === true && status.leader !== "";
  return status.version !== "" && !isOlder(status) && status.voter && canForward;
}

/** A node, and the questions about its status. It has at most one open question. */
export class Peer extends Link {
  question?: { askedAt: number; answer: Promise<pb.NodeStatus> };
  /** The last question that has ended. It has no term if it failed. */
  reply?: { askedAt: number; term?: bigint };
  /** The fastest question so far. It measures the network, and not a stall of the node. */
  roundTripMs?: number;
  /** When a call last failed there. */
  failedAt = -Infinity;
}

/** What the client knows about its cluster. */
export class Nodes {
  readonly identity: Identity;
  /** Undefined for `default`. */
  readonly database?: string;
  /** Empty until the client has connected. */
  clusterId = "";
  members: string[] = [];
  /** The working voters with a release after 0.1. */
  upgraded: string[] = [];
  standbys: string[] = [];
  /** The newest term that is known to have a leader, and when the client heard of it. */
  elected = { term: 0n, leader: "", heardAt: -Infinity };
  /** The leader that the last error has named. */
  #hint = "";
  /** The name of the node at each address. */
  readonly #names = new Map<string, string>();
  readonly #peers = new Map<string, Peer>();
  readonly #closing = new AbortController();
  readonly closed: AbortSignal = this.#closing.signal;
  readonly #linkOptions: ClientOptions;

  constructor(
    readonly seeds: string[],
    options: ClientOptions,
  ) {
    this.database = namedDatabase(options.database);
    this.#linkOptions = { certs: options.certs, streams: options.streams, database: this.database };
    const liveliestFirst = () => this.all().sort((a, b) => b.heardAt - a.heardAt);
    this.identity = new Identity(options, liveliestFirst, this.database);
  }

  all(): Peer[] {
    const known = [
      ...this.seeds,
      ...this.members,
      ...this.standbys,
      this.elected.leader,
      this.#hint,
    ];
    return [...new Set(known)].filter(Boolean).map((address) => this.peer(address));
  }

  peer(address: string): Peer {
    let peer = this.#peers.get(address);
    if (!peer) {
      peer = new Peer(address, this.#linkOptions);
      this.#peers.set(address, peer);
      if (this.closed.aborted) peer.close();
    }
    return peer;
  }

  /** Makes the nodes of other clusters refuse all later calls. */
  bind(statuses: pb.NodeStatus[]): void {
    const [clusterId = "", ...others] = new Set(statuses.map((status) => status.clusterId));
    if (others.length > 0) {
      const which = statuses.map((status) => `${status.address} to ${status.clusterId}`).join(", ");
      const message = `the addresses belong to several clusters: ${which}; give those of one`;
      throw new Failure("other_cluster", message);
    }
    this.clusterId = clusterId;
    this.identity.set("calamus-cluster", clusterId);
    for (const status of statuses) this.#noteLeader(status);
  }

  /**
   * Two promotions that know nothing of each other begin the same era, and the winner may have the
   * lower term. So the client gives up a term that no voter in a search has.
   */
  allowForRival(statuses: pb.NodeStatus[]): void {
    const voters = statuses.filter((status) => status.voter);
    const [newest] = voters.toSorted((a, b) => Number(b.term - a.term));
    if (!newest?.leaderAddress || newest.term >= this.elected.term) return;
    const era = this.elected.term / TERMS_PER_ERA;
    if (era === 0n || newest.term / TERMS_PER_ERA !== era) return;
    this.elected = { term: newest.term, leader: newest.leaderAddress, heardAt: now() };
  }

  /** Asks a node for its status, or joins the open question. A failure counts as not sent. */
  ask(peer: Peer): Promise<pb.NodeStatus> {
    peer.question ??= { askedAt: now(), answer: this.#ask(peer) };
    return peer.question.answer;
  }

  /** Fetches the list of members. A hung member delays it. */
  async learnMembers(peer: Peer): Promise<void> {
    const { members } = await this.#status(peer, true);
    if (members.length > 0) this.members = members.map((member) => member.address).filter(Boolean);
    this.upgraded = members.filter(isUpgradedVoter).map((member) => member.address);
  }

  /** Names the member that lacks a call or a kind of read. */
  explain(failure: Failure): Failure {
    const { reason, node, retryable, sent } = failure;
    const name = this.#names.get(node ?? "");
    const isTooOld = reason === "unimplemented" || failure.message.includes(UNKNOWN_READ);
    if (!isTooOld || !name) return failure;
    const message = `the member ${name} is too old for this call, so upgrade it`;
    return new Failure(reason, message, { node, retryable, sent });
  }

  noteFailure({ reason, node, leader, retryable }: Failure): void {
    if (leader && reason !== "other_cluster") this.#hint = leader;
    if (!node) return;
    if (reason === "bad_token") this.identity.dropToken();
    else if (reason === "bad_certificate") this.peer(node).disconnect();
    else if (retryable) this.peer(node).failedAt = now();
  }

  close(): void {
    this.#closing.abort();
    for (const peer of this.#peers.values()) peer.close();
  }

  async #ask(peer: Peer): Promise<pb.NodeStatus> {
    const askedAt = now();
    try {
      const { node } = await this.#status(peer, false);
      peer.heardAt = now();
      peer.roundTripMs = Math.min(peer.roundTripMs ?? Infinity, now() - askedAt);
      peer.reply = { askedAt, term: node.term };
      return node;
    } catch (caught) {
      const failure = Failure.from(caught).unsent();
      peer.reply = { askedAt };
      this.noteFailure(failure);
      throw failure;
    } finally {
      peer.question = undefined;
    }
  }

  async #status(peer: Peer, allNodes: boolean) {
    await this.identity.ensureToken();
    let standbys: string[] = [];
    const onHeaders = (headers: Metadata) => {
      standbys =
        headers
          .get("calamus-standbys")
          .join(",")
          .match(/[^\s,]+/g) ?? [];
    };
    const metadata = this.identity.with({ "calamus-routing": "1" });
    const call = peer.unary(rpc.status, { allNodes }, metadata, {
      timeoutMs: STATUS_MS,
      onHeaders,
    });
    const { node, members } = await call.answer;

    if (!node?.clusterId || (this.clusterId && node.clusterId !== this.clusterId)) {
      const message = `${peer.address} does not belong to the cluster`;
      throw new Failure("other_cluster", message, { node: peer.address, retryable: true });
    }
    this.#names.set(peer.address, node.name);
    // A node without a leader may have an outdated list, or none.
    if (node.leader || this.standbys.length === 0) this.standbys = standbys;
    if (this.clusterId) this.#noteLeader(node);
    return { node, members };
  }

  #noteLeader({ term, leaderAddress }: pb.NodeStatus): void {
    if (!leaderAddress || term <= this.elected.term) return;
    this.elected = { term, leader: leaderAddress, heardAt: now() };
    const era = term / TERMS_PER_ERA;
    if (era > 0n) this.identity.set("calamus-era", `${era}`);
  }
}
