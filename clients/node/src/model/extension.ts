/** Operations that travel as an `Extension`, which an older node refuses. */

import { BinaryReader } from "@bufbuild/protobuf/wire";
import * as pb from "../proto.js";

const LAYER = "calamus.v1";

/** The numbers that transactions.proto gives the operations of layers. */
export const TAG = {
  queryIndex: 7,
  searchText: 8,
  addToCounter: 9,
  resetCounter: 10,
  appendSamples: 11,
} as const;

export function extension(kind: pb.Extension["kind"]): pb.Operation {
  const request = Buffer.from(pb.Extension.encode({ kind }).finish());
  return { kind: { $case: "layer", value: { layer: LAYER, request } } };
}

/** Tells the kind of an extension without decoding it. Any other operation has no tag. */
export function tagOf(operation: pb.Operation | undefined): number | undefined {
  if (operation?.kind?.$case !== "layer") return undefined;
  const { layer, request } = operation.kind.value;
  if (layer !== LAYER || request.length === 0) return undefined;
  const [tag] = new BinaryReader(request).tag();
  return tag;
}
