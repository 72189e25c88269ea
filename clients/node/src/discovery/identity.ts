import { Metadata } from "@grpc/grpc-js";
import { Failure, ignore } from "../model/errors.js";
import type { ClientOptions } from "../model/options.js";
import { now, within } from "../model/time.js";
import type * as pb from "../proto.js";
import type { Link } from "../transport/link.js";
import { rpc } from "../transport/methods.js";

const SIGN_IN_MS = 10_000;
/** How long a sign-in waits for one node before it also asks the next. */
const NEXT_NODE_MS = 1000;
/** How long a wrong password is not sent again, because repeated failures lock the user out. */
const REFUSAL_MS = 10_000;

/** What the client says about itself in each call: its cluster, its era and its token. */
export class Identity {
  /** Each change makes a new object, so that a stream can tell that its metadata is out of date. */
  metadata = new Metadata();
  readonly #account?: pb.SignInRequest;
  #renewAt = 0;
  #signingIn?: Promise<void>;
  #refusal?: { failure: Failure; until: number };

  constructor(
    { user, password, certs }: ClientOptions,
    private readonly links: () => Link[],
    private readonly database?: string,
  ) {
    if (user === undefined && password === undefined) return;
    if (user === undefined || password === undefined || certs === undefined) {
      throw new TypeError(
        "signing in needs `user`, `password`, and `certs` for TLS; pass all three",
      );
    }
    this.#account = { user, password };
  }

  get needsToken(): boolean {
    return this.#account !== undefined && now() >= this.#renewAt;
  }

  set(key: string, value: string): void {
    if (this.metadata.get(key)[0] !== value) this.metadata = this.with({ [key]: value });
  }

  /** The metadata with further keys. */
  with(further: Record<string, string>): Metadata {
    const metadata = this.metadata.clone();
    for (const [key, value] of Object.entries(further)) metadata.set(key, value);
    return metadata;
  }

  dropToken(): void {
    this.#renewAt = 0;
  }

  /** Signs in if that is due. Concurrent callers share the work. */
  async ensureToken(): Promise<void> {
    if (!this.#account || !this.needsToken) return;
    if (this.#refusal && now() < this.#refusal.until) throw this.#refusal.failure;
    this.#signingIn ??= this.#signIn(this.#account).finally(() => {
      this.#signingIn = undefined;
    });
    await this.#signingIn;
  }

  async #signIn(account: pb.SignInRequest): Promise<void> {
    const failures: Failure[] = [];
    const calls: Promise<void>[] = [];
    const decided = Promise.withResolvers<true>();
    const fail = (caught: unknown) => {
      const failure = Failure.from(caught).unsent();
      failures.push(failure);
      if (failure.reason !== "bad_credentials") return;
      this.#refusal = { failure, until: now() + REFUSAL_MS };
      decided.resolve(true);
    };
    for (const link of this.links()) {
      const call = this.#signInAt(link, account).then(() => decided.resolve(true), fail);
      calls.push(call);
      const either = Promise.race([decided.promise, call]);
      const isDecided = await within(either, { end: now() + NEXT_NODE_MS }).catch(ignore);
      if (isDecided) break;
    }
    await Promise.race([decided.promise, Promise.all(calls)]);
    if (this.needsToken) throw noneAnswered(failures, this.database);
  }

  async #signInAt(link: Link, account: pb.SignInRequest): Promise<void> {
    const sentAt = now();
    const metadata = this.metadata.clone();
    metadata.remove("authorization");
    const call = link.unary(rpc.signIn, account, metadata, { timeoutMs: SIGN_IN_MS });
    const { token, lifetimeMs } = await call.answer;
    this.set("authorization", `Bearer ${token}`);
    this.#renewAt = sentAt + Number(lifetimeMs) / 2;
  }
}

/** Sums up the failures of a search or a sign-in. A refusal says more than a silence. */
export function noneAnswered(failures: Failure[], database?: string): Failure {
  const reasons = new Set(failures.map((failure) => failure.reason));
  reasons.delete("unimplemented");
  if (database && reasons.size === 1 && reasons.has("other_cluster")) return reusedName(database);
  const refusal = failures.find((failure) => !failure.retryable || failure.reason === "slow_down");
  if (refusal) return refusal;
  const why = [...new Set(failures.map((failure) => failure.message))].join("; ");
  const advice = "check the addresses, `certs`, and that the nodes run";
  const message = `no node is usable: ${why}; ${advice}`;
  return new Failure("unreachable", message, { retryable: true });
}

function reusedName(database: string): Failure {
  const what = `the name "${database}" belongs to another database now`;
  const why = "this client's database was dropped, or another cluster has taken over its addresses";
  return new Failure("other_cluster", `${what}: ${why}; connect again if you mean the new one`);
}
