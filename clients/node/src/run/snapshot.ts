import type { Cluster } from "../discovery/cluster.js";
import type { Callee } from "../discovery/lookout.js";
import { type Attempt, Tries } from "../discovery/tries.js";
import { Failure, NotCommittedError } from "../model/errors.js";
import type * as pb from "../proto.js";
import { noAnswer } from "../transport/classify.js";
import { rpc } from "../transport/methods.js";
import type { Stream } from "../transport/stream.js";
import { ENDED } from "./work.js";

type Page = pb.SnapshotResponse & { check: pb.ReadCheck };
type SnapshotStream = Stream<pb.SnapshotRequest, pb.SnapshotResponse>;

/** The reads of one attempt. They share a stream, which can change nodes until its first answer. */
export class Snapshot {
  /** What the reads have seen. */
  readonly checks: pb.ReadCheck[] = [];
  /** Why a read failed. The attempt must then not commit. */
  failure?: Failure;
  /** The unanswered reads, in the order in which the node answers them. */
  readonly #waiting: { request: pb.SnapshotRequest; page: PromiseWithResolvers<Page> }[] = [];
  #stream?: SnapshotStream;
  #source?: { callee: Callee; stream: SnapshotStream };
  #isReceiving = false;
  #hasEnded = false;

  constructor(
    private readonly cluster: Cluster,
    private readonly signal?: AbortSignal,
  ) {}

  async read(request: pb.SnapshotRequest): Promise<Page> {
    if (this.#hasEnded) throw ENDED.to(NotCommittedError);
    try {
      if (this.failure) throw this.failure;
      this.#stream?.send(request);
      const page = Promise.withResolvers<Page>();
      this.#waiting.push({ request, page });
      if (!this.#isReceiving) void this.#receive();
      return await page.promise;
    } catch (caught) {
      throw Failure.from(caught).to(NotCommittedError);
    }
  }

  /** Releases the snapshot, and fails the reads that the body has not awaited. */
  end(): void {
    this.#hasEnded = true;
    if (this.#waiting.length > 0) this.#fail(ENDED);
    else this.#stream?.end();
  }

  async #receive(): Promise<void> {
    const { cluster, signal } = this;
    this.#isReceiving = true;
    try {
      if (!this.#source) {
        const tries = new Tries(cluster, "read", cluster.limit({ signal }));
        this.#source = await tries.run((attempt) => this.#open(attempt));
      }
      const { callee, stream } = this.#source;
      while (this.#waiting.length > 0) {
        const limit = cluster.limit({ signal });
        this.#deliver(callee, await cluster.lookout.wait(callee, stream.next(), limit));
      }
    } catch (caught) {
      const error = caught instanceof Failure ? cluster.nodes.explain(caught) : caught;
      if (!this.#hasEnded && error instanceof Failure) this.failure = error;
      this.#fail(error);
    } finally {
      this.#isReceiving = false;
    }
  }

  async #open(attempt: Attempt) {
    const [first, ...others] = this.#waiting;
    if (!first) throw ENDED;
    this.#stream?.cancel();
    const stream = attempt.peer.stream(rpc.snapshot, first.request, attempt.metadata);
    this.#stream = stream;
    for (const { request } of others) stream.send(request);
    try {
      this.#deliver(attempt, await attempt.wait(stream.next()));
    } catch (caught) {
      // A stream that `end` has cancelled says nothing about the node.
      throw this.#hasEnded ? ENDED : caught;
    }
    return { callee: attempt, stream };
  }

  #deliver({ peer }: Callee, response: pb.SnapshotResponse | undefined): void {
    if (!response?.check) throw noAnswer("connection_lost", peer.address, "it ended the snapshot");
    this.checks.push(response.check);
    this.#waiting.shift()?.page.resolve({ ...response, check: response.check });
  }

  #fail(error: unknown): void {
    this.#stream?.cancel();
    this.#stream = undefined;
    for (const { page } of this.#waiting.splice(0)) page.reject(error);
  }
}
