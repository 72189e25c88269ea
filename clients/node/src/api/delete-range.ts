/**
 * Deletes a large range in parts, so that other writers are not blocked.
 *
 * A part is retried only in a session. Without one, a delayed copy could delete later writes.
 */

import type { Cluster } from "../discovery/cluster.js";
import { asWriteError, ignore } from "../model/errors.js";
import type { Operation } from "../model/op.js";
import type { CallOptions } from "../model/options.js";
import type * as pb from "../proto.js";
import { rpc } from "../transport/methods.js";
import { read } from "./reads.js";
import { Session } from "./session.js";
import { CLEAN_UP_MS, txn } from "./writes.js";

export async function deleteRange(
  cluster: Cluster,
  tree: string,
  range: pb.Range,
  options: CallOptions,
): Promise<number> {
  let session: Session | undefined;
  let deleted = 0;
  try {
    let part = await firstPart(cluster, tree, range, options);
    // A cluster that is low on space refuses new sessions, but needs the delete all the more.
    if (part.rest) session = await Session.open(cluster, options).catch(ignore);
    for (;;) {
      const operations = [part.operation];
      const sent = session ? session.txn(operations, options) : txn(cluster, operations, options);
      const [result] = (await sent).results;
      if (result?.kind === "deleteRange") deleted += result.deleted;
      if (!part.rest) return deleted;
      part = await firstPart(cluster, tree, part.rest, options);
    }
  } catch (error) {
    throw asWriteError(error);
  } finally {
    await session?.close({ timeoutMs: CLEAN_UP_MS }).catch(ignore);
  }
}

async function firstPart(
  cluster: Cluster,
  tree: string,
  range: pb.Range,
  options: CallOptions,
): Promise<{ operation: Operation; rest?: pb.Range }> {
  const { first = range, rest, values } = await read(cluster, rpc.split, { tree, range }, options);
  // A key that is too large for one part loses some values, and stays in the range.
  if (values) return { operation: { kind: { $case: "removeValues", value: values } }, rest: range };
  return { operation: { kind: { $case: "deleteRange", value: { tree, range: first } } }, rest };
}
