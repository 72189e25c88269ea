/** The table of errors in proto/README.md. */

import { status as Code, type StatusObject } from "@grpc/grpc-js";
import { Failure, isSessionGone } from "../model/errors.js";
import * as pb from "../proto.js";

export function failureOfStatus(status: StatusObject, node: string, database?: string): Failure {
  const detail = detailOf(status);
  if (detail) return failureOfDetail(detail, node);
  if (status.code === Code.UNIMPLEMENTED && database) {
    const message = `${node} serves only the default database, or lacks this call; upgrade it`;
    return new Failure("unimplemented", message, { node, retryable: true });
  }
  if (status.code === Code.UNIMPLEMENTED) {
    const message = `${node} does not know this call; check that it is a node of this version`;
    return new Failure("unimplemented", message, { node });
  }
  const reason = status.code === Code.DEADLINE_EXCEEDED ? "timeout" : "connection_lost";
  return noAnswer(reason, node, status.details);
}

export function failureOfDetail(detail: pb.ErrorDetail, node: string): Failure {
  const { reason, message, leader } = detail;
  // An outcome of a later version counts as unknown.
  const unknown = detail.outcome !== pb.ErrorDetail_OutcomeClass.NOT_COMMITTED;
  const isMendable = reason === "other_cluster" || reason === "bad_token";
  const retryable = !isSessionGone(reason) && (detail.retryable || isMendable || unknown);
  return new Failure(reason, message, { node, leader, retryable, sent: true, unknown });
}

export function noAnswer(reason: string, node: string, why: string): Failure {
  const traits = { node, retryable: true, sent: true, unknown: true };
  return new Failure(reason, `${node} did not answer: ${why}`, traits);
}

function detailOf(status: StatusObject): pb.ErrorDetail | undefined {
  const [encoded] = status.metadata.get("calamus-error-bin");
  if (!Buffer.isBuffer(encoded) || encoded.length === 0) return undefined;
  try {
    return pb.ErrorDetail.decode(encoded);
  } catch {
    return undefined;
  }
}
