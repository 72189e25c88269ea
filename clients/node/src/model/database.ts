/** The names and descriptions of databases. */

import * as pb from "../proto.js";

const STATES = {
  [pb.DatabaseState.DATABASE_STATE_CREATING]: "creating",
  [pb.DatabaseState.DATABASE_STATE_READY]: "ready",
  [pb.DatabaseState.DATABASE_STATE_DROPPING]: "dropping",
  [pb.DatabaseState.DATABASE_STATE_DROPPED]: "dropped",
  [pb.DatabaseState.DATABASE_STATE_DELETING]: "deleting",
  [pb.DatabaseState.DATABASE_STATE_FAILED]: "failed",
} as const;

/** Which clients of etcd's API reach a database. */
export interface EtcdRoutes {
  ports?: number[];
  serverNames?: string[];
  /** The common names of client certificates. */
  certificates?: string[];
}

/** A quota of 0 means no limit. */
export interface DatabaseSettings {
  maxBytes?: number;
  maxWritesPerSecond?: number;
  etcd?: EtcdRoutes;
}

export interface DatabaseCopy {
  node: string;
  address: string;
  isLeaving: boolean;
  isReachable: boolean;
  isOpen: boolean;
  /** Why this copy does not work, or empty. */
  problem: string;
  /** `ready`, `closed`, or why it does not serve. Empty from an older or silent node. */
  state: string;
  /** The index of the last entry in its journal. 0 unless it is open. */
  lastIndex: bigint;
}

export interface DatabaseInfo extends Required<DatabaseSettings> {
  name: string;
  /** It is never used again. */
  id: string;
  clusterId: string;
  state: "creating" | "ready" | "dropping" | "dropped" | "deleting" | "failed" | "unknown";
  isMoving: boolean;
  /** Whether an operator has chosen its nodes. */
  isPinned: boolean;
  wantedCopies: number;
  copies: DatabaseCopy[];
  /** Empty while it is closed. */
  leader: string;
  /** The size of the pages in use. */
  bytes: number;
  createdAt: Date;
  /** Until then, a drop can be undone. */
  deleteAt?: Date;
  /** Why it could not be created, or empty. */
  failure: string;
  /** Whether it checks its callers. Absent if too few copies know that. */
  accessControl?: boolean;
}

export function toDatabaseInfo(message: pb.DatabaseInfo): DatabaseInfo {
  const { state, bytes, quota, etcd = {}, createdMicros, deleteAtMicros, ...same } = message;
  const toDate = (micros: bigint) => new Date(Number(micros / 1000n));
  return {
    ...same,
    state: STATES[state as keyof typeof STATES] ?? "unknown",
    bytes: Number(bytes),
    maxBytes: Number(quota?.maxBytes ?? 0),
    maxWritesPerSecond: quota?.maxWritesPerSecond ?? 0,
    etcd,
    createdAt: toDate(createdMicros),
    deleteAt: deleteAtMicros > 0n ? toDate(deleteAtMicros) : undefined,
  };
}

export function isDatabaseId(text: string): boolean {
  return /^[0-9a-f]{32}$/.test(text);
}

/** Returns undefined for `default`. Throws `TypeError` for a malformed name. */
export function namedDatabase(name = "default"): string | undefined {
  const isLabel = typeof name === "string" && /^(?!-)[a-z0-9-]{1,63}(?<!-)$/.test(name);
  if (!isLabel || isDatabaseId(name)) {
    const advice = 'pass 1 to 63 lower-case letters, digits and inner hyphens, as in "team-a"';
    throw new TypeError(`${JSON.stringify(name)} cannot name a database; ${advice}`);
  }
  return name === "default" ? undefined : name;
}
