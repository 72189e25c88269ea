/** A place in the history of a database. */
export interface Position {
  readonly txnId: bigint;
  /** Each restore starts a new timeline. 0 stands for the current one. */
  readonly timeline: bigint;
  /** 32 hex digits, or empty for the current database. */
  readonly databaseId: string;
}

/** Writes `DATABASE/TIMELINE/TXN`, as the other clients and the command line do. */
export function formatPosition({ databaseId, timeline, txnId }: Position): string {
  return `${databaseId}/${timeline}/${txnId}`;
}

/** Reads the text of `formatPosition`. Throws `RangeError` for any other. */
export function parsePosition(text: string): Position {
  const parts = /^([0-9a-f]{32})?\/(\d+)\/(\d+)$/i.exec(text.trim());
  const [, databaseId = "", timeline = "0", txnId] = parts ?? [];
  if (txnId === undefined) {
    throw new RangeError(`"${text}" is not a position; pass DATABASE/TIMELINE/TXN`);
  }
  return { databaseId, timeline: BigInt(timeline), txnId: BigInt(txnId) };
}
