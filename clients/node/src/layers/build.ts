/** What secondary and text indexes share: their state, and the wait for their build. */

import type { ReadOptions } from "../api/reads.js";
import { toText, treeName } from "../model/bytes.js";
import { type CalamusError, Failure, ReadError } from "../model/errors.js";
import { warningsOf } from "../model/notices.js";
import type { CallOptions } from "../model/options.js";
import { leftMs, sleep } from "../model/time.js";
import * as pb from "../proto.js";
import type { LayerCalls } from "./calls.js";

const FIRST_PAUSE_MS = 5;
const LONGEST_PAUSE_MS = 200;

export interface IndexStatus {
  /** Only a `ready` index answers queries. */
  readonly state: "building" | "ready" | "failed";
  /** Names the document that has failed the build. */
  readonly failure: string | undefined;
  /** The keys that the build has passed, and those that the tree has now. */
  readonly builtKeys: number;
  readonly treeKeys: number;
  /** The values that are left out because of `skipOtherValues`. */
  readonly skipped: number;
  /** The size of its pages. */
  readonly bytes: number;
  /** Why it may not do its job, such as a field that no document has. Absent if nothing is known. */
  readonly warnings?: string[];
}

export interface ListedIndex {
  readonly tree: string;
  readonly name: string;
  readonly status: IndexStatus;
  /** For a text index: a rebuild that runs, or that has failed. */
  readonly rebuild?: IndexStatus;
}

export interface CreateIndexOptions extends CallOptions {
  /**
   * The consent that the first index needs in a database from version 0.1, unless that is upgraded.
   * It raises the format, which cannot be undone.
   */
  upgradeFormat?: boolean;
}

export function toIndexStatus(status: pb.IndexStatus | undefined): IndexStatus {
  const { state, failure, builtKeys = 0n, treeKeys = 0n, skipped = 0n, bytes = 0n } = status ?? {};
  return {
    state: toState(state),
    failure: failure || undefined,
    builtKeys: Number(builtKeys),
    treeKeys: Number(treeKeys),
    skipped: Number(skipped),
    bytes: Number(bytes),
    ...warningsOf(status),
  };
}

function toState(state: pb.IndexStatus_State | undefined): IndexStatus["state"] {
  if (state === pb.IndexStatus_State.STATE_READY) return "ready";
  return state === pb.IndexStatus_State.STATE_FAILED ? "failed" : "building";
}

/** A handle to an index of either kind. */
export abstract class IndexHandle {
  readonly tree: string;
  readonly name: string;

  constructor(
    protected readonly calls: LayerCalls,
    tree: string,
    name: string,
  ) {
    this.tree = treeName(tree);
    this.name = toText("an index's name", name);
  }

  /** Lists the tree's indexes of this kind. */
  protected abstract list(options: ReadOptions): Promise<ListedIndex[]>;

  /** Describes the index. Returns undefined if it does not exist. */
  async status(options: ReadOptions = {}): Promise<IndexStatus | undefined> {
    const index = await this.#find(options);
    return index?.status;
  }

  async #find(options: ReadOptions): Promise<ListedIndex | undefined> {
    const indexes = await this.list(options);
    return indexes.find(({ tree, name }) => tree === this.tree && name === this.name);
  }

  /**
   * Waits until the index answers queries. A large tree needs more than the default `timeoutMs`.
   * Throws `ReadError` with `index_not_ready` if the build has failed, `no_such_index` or `timeout`.
   */
  async waitUntilReady(options: CallOptions = {}): Promise<IndexStatus> {
    return this.waitFor((index) => index.status, options);
  }

  protected async waitFor(
    statusOf: (index: ListedIndex) => IndexStatus,
    options: CallOptions,
  ): Promise<IndexStatus> {
    const { end, signal } = this.calls.cluster.limit(options);
    for (let pauseMs = FIRST_PAUSE_MS; ; pauseMs = Math.min(2 * pauseMs, LONGEST_PAUSE_MS)) {
      const index = await this.#find({ signal, maxAgeMs: 0 });
      if (!index) throw this.#error("no_such_index", "does not exist; create it");
      const status = statusOf(index);
      const { state, failure, builtKeys, treeKeys } = status;
      if (state === "ready") return status;
      if (state === "failed")
        throw this.#error("index_not_ready", `could not be built: ${failure}`);
      if (leftMs(end) === 0) {
        throw this.#error("timeout", `is built for ${builtKeys} of ${treeKeys} keys; wait longer`);
      }
      await sleep(Math.min(pauseMs, leftMs(end)), signal);
    }
  }

  #error(reason: string, what: string): CalamusError {
    const message = `the index "${this.name}" of the tree "${this.tree}" ${what}`;
    return new Failure(reason, message).to(ReadError);
  }
}
