/** The errors that callers see, and the failure of one attempt, which they do not see. */

/** The base of all errors that concern the cluster. */
export class CalamusError extends Error {
  override name = "CalamusError";

  constructor(
    message: string,
    /** A stable name for programs, such as `conflict` or `no_such_tree`. Expect new ones. */
    readonly reason: string,
    /** The address of the node that failed or refused, if there is one. */
    readonly node?: string,
    options?: ErrorOptions,
  ) {
    super(message, options);
  }
}

/** The write changed nothing, and never will. */
export class NotCommittedError extends CalamusError {
  override name = "NotCommittedError";
}

/** The write may have committed, or may still commit. */
export class OutcomeUnknownError extends CalamusError {
  override name = "OutcomeUnknownError";
}

/** A read or a watch failed. It is safe to read again. */
export class ReadError extends CalamusError {
  override name = "ReadError";
}

/** The changes that a watch needs are purged, or a restore undid them. Scan again. */
export class PositionLostError extends ReadError {
  override name = "PositionLostError";
}

/** No node answered, the credentials were refused, or the database does not exist. */
export class ConnectError extends CalamusError {
  override name = "ConnectError";
}

type Traits = Partial<
  Pick<Failure, "node" | "leader" | "retryable" | "sent" | "unknown" | "cause">
>;

/** One failed attempt. By default it is final, and nothing was sent. */
export class Failure {
  readonly node?: string;
  /** The leader that the node has named. */
  readonly leader?: string;
  readonly retryable: boolean = false;
  /** The request may have reached a node. */
  readonly sent: boolean = false;
  /** The request may have run, or may still run. */
  readonly unknown: boolean = false;
  readonly cause?: unknown;

  constructor(
    readonly reason: string,
    readonly message: string,
    traits: Traits = {},
  ) {
    Object.assign(this, traits);
  }

  /** Returns a caught failure, and throws anything else again. */
  static from(caught: unknown): Failure {
    if (caught instanceof Failure) return caught;
    throw caught;
  }

  static aborted(signal: AbortSignal | undefined): Failure {
    return new Failure("aborted", "the call was aborted by its signal", { cause: signal?.reason });
  }

  static closed(): Failure {
    return new Failure("closed", "the client is closed; connect a new one");
  }

  /** The same failure, for a request that is on its way and has no answer. */
  unanswered(): Failure {
    return new Failure(this.reason, this.message, { ...this, sent: true, unknown: true });
  }

  /** The same failure, for a request that it has kept from being sent. */
  unsent(): Failure {
    return new Failure(this.reason, this.message, { ...this, sent: false, unknown: false });
  }

  to(kind: typeof CalamusError, advice?: string): CalamusError {
    const text = advice ? `${this.message}; ${advice}` : this.message;
    const source = this.node ? `${this.reason}, from ${this.node}` : this.reason;
    const options = this.cause === undefined ? undefined : { cause: this.cause };
    const error = new kind(`${text} [${source}]`, this.reason, this.node, options);
    if (this.retryable) temporary.add(error);
    return error;
  }
}

const temporary = new WeakSet<CalamusError>();

/** Whether a later call may succeed without any change by the caller. */
export function isTemporary(error: unknown): boolean {
  return error instanceof CalamusError && temporary.has(error);
}

export function hasReason(error: unknown, reason: string): boolean {
  return error instanceof CalamusError && error.reason === reason;
}

/** Whether the session or its stored response is gone, so that no retry can tell the outcome. */
export function isSessionGone(reason: string): boolean {
  return reason === "no_such_session" || reason === "sequence_answered";
}

/** Reports the error of a read that a write depends on as an error of that write. */
export function asWriteError(error: unknown): unknown {
  if (!(error instanceof ReadError)) return error;
  return new NotCommittedError(error.message, error.reason, error.node, { cause: error });
}

/** For a rejection that is reported elsewhere, or does not matter. */
export function ignore(): undefined {}
