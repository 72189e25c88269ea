import { toWhole } from "../model/bytes.js";
import type { CallOptions, ClientOptions } from "../model/options.js";
import { type Limit, now } from "../model/time.js";
import { Lookout } from "./lookout.js";
import { Nodes } from "./nodes.js";
import { Router } from "./router.js";

const DEFAULT_TIMEOUT_MS = 15_000;

/** The state that all calls of one client share. */
export class Cluster {
  readonly nodes: Nodes;
  readonly router: Router;
  readonly lookout: Lookout;
  readonly timeoutMs: number;
  /** The last write of this client, which its reads with a maximum age must include. */
  ownTxnId = 0n;

  constructor(seeds: string[], options: ClientOptions) {
    this.nodes = new Nodes(seeds, options);
    this.router = new Router(this.nodes, options.readFrom);
    this.lookout = new Lookout(this.nodes);
    this.timeoutMs = options.timeoutMs ?? DEFAULT_TIMEOUT_MS;
  }

  /** Makes later reads with a maximum age include this transaction. */
  noteTxn(txn: { txnId: bigint } | undefined): void {
    if (txn && txn.txnId > this.ownTxnId) this.ownTxnId = txn.txnId;
  }

  /** The limit of a call that begins now. */
  limit({ timeoutMs = this.timeoutMs, signal }: CallOptions = {}): Limit {
    return { end: now() + toWhole("timeoutMs", timeoutMs), signal };
  }
}
