/** How the reads and changes of layers reach a node. */

import { type ReadOptions, read, recency } from "../api/reads.js";
import { changing } from "../api/writes.js";
import type { Cluster } from "../discovery/cluster.js";
import { type CalamusError, Failure, OutcomeUnknownError } from "../model/errors.js";
import type { CallOptions } from "../model/options.js";
import type * as pb from "../proto.js";
import type { Runner } from "../run/runner.js";
import type { Method } from "../transport/methods.js";

type Recency = { consistency: pb.Consistency; atLeast: pb.SeenTxn | undefined };

export class LayerCalls {
  constructor(
    readonly cluster: Cluster,
    readonly runner: Runner,
    private readonly maxAgeMs?: number,
  ) {}

  read<Request extends Partial<Recency>, Response>(
    method: Method<Request, Response>,
    fields: Omit<Request, keyof Recency>,
    options: ReadOptions,
  ): Promise<Response> {
    const recent: Recency = recency(options);
    const request = { ...fields, ...recent } as Request;
    const maxAgeMs = options.maxAgeMs ?? this.maxAgeMs;
    return read(this.cluster, method, request, { ...options, maxAgeMs });
  }

  /** Makes a change that is repeated after an unknown outcome. */
  repeatable<Request, Response>(
    method: Method<Request, Response>,
    request: Request,
    options: CallOptions,
  ): Promise<Response> {
    return changing(this.cluster, "repeatable", options, (attempt) =>
      attempt.call(method, request),
    );
  }

  /** Makes a change whose late copy could remove what is written after the call has returned. */
  once<Request, Response>(
    method: Method<Request, Response>,
    request: Request,
    options: CallOptions,
  ): Promise<Response> {
    return changing(this.cluster, "once", options, (attempt) => attempt.call(method, request));
  }
}

export function missingResult(): CalamusError {
  const message = "the response lacks the operation's result; read before you repeat it";
  return new Failure("bad_answer", message).to(OutcomeUnknownError);
}
