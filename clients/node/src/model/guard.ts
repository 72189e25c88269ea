import * as pb from "../proto.js";
import { type Bytes, keyIn, toBytes } from "./bytes.js";

/** A condition of a transaction. Build it with `guard`. */
export type Guard = pb.Guard;

const OPERATORS = {
  "==": pb.VersionCompare_Operator.EQUAL,
  "!=": pb.VersionCompare_Operator.NOT_EQUAL,
  "<": pb.VersionCompare_Operator.LESS,
  ">": pb.VersionCompare_Operator.GREATER,
};

function on(tree: string, key: Bytes, condition: Guard["condition"]): Guard {
  return { ...keyIn(tree, key), condition };
}

/** Builds the conditions for the option `when` of a transaction. */
export const guard = {
  /** The key exists. */
  exists(tree: string, key: Bytes): Guard {
    return on(tree, key, { $case: "exists", value: true });
  },

  /** The key does not exist. */
  missing(tree: string, key: Bytes): Guard {
    return on(tree, key, { $case: "exists", value: false });
  },

  /** The key has exactly this value. */
  value(tree: string, key: Bytes, value: Bytes): Guard {
    return on(tree, key, { $case: "valueEquals", value: toBytes(value) });
  },

  /** Compares the txn id that last wrote the key. A missing key has version 0. */
  version(tree: string, key: Bytes, comparison: keyof typeof OPERATORS, version: bigint): Guard {
    const operator = OPERATORS[comparison];
    if (!operator) throw new TypeError(`"${comparison}" is no comparison; pass ==, !=, < or >`);
    return on(tree, key, { $case: "version", value: { operator, version } });
  },

  /** The key of a multi-value tree has this value. */
  hasValue(tree: string, key: Bytes, value: Bytes): Guard {
    return on(tree, key, { $case: "hasValue", value: toBytes(value) });
  },

  /** The key of a multi-value tree does not have this value. */
  lacksValue(tree: string, key: Bytes, value: Bytes): Guard {
    return on(tree, key, { $case: "lacksValue", value: toBytes(value) });
  },
};
