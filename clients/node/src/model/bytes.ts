/** Checks arguments, and converts them to what the protocol takes. */

import { isUint8Array } from "node:util/types";

/** A key or a value. A string is stored as UTF-8. */
export type Bytes = Uint8Array | string;

export const EMPTY: Buffer = Buffer.alloc(0);
export const INTEGER_BYTES = 8;

/** Makes a copy, so that a retry sends the same bytes even if the caller reuses its array. */
export function toBytes(bytes: Bytes): Buffer {
  if (typeof bytes === "string" || isUint8Array(bytes)) return Buffer.from(bytes);
  throw new TypeError(`a key or value has the type ${typeof bytes}; pass a string or a Uint8Array`);
}

export function treeName(name: string): string {
  if (typeof name === "string") return name;
  throw new TypeError(`a tree's name has the type ${typeof name}; pass a string`);
}

/** The fields by which a message names a key. */
export function keyIn(tree: string, key: Bytes): { tree: string; key: Buffer } {
  return { tree: treeName(tree), key: toBytes(key) };
}

export function fitsInt64(value: bigint): boolean {
  return BigInt.asIntN(64, value) === value;
}

export function toInt64(value: bigint | number): bigint {
  const isExact = typeof value === "bigint" ? fitsInt64(value) : Number.isSafeInteger(value);
  if (isExact) return BigInt(value);
  throw new RangeError(`${value} is not an exact integer of 64 bits; pass a bigint that fits`);
}

/** Checks a count or a time. It rounds up, so that a lifetime is never shortened. */
export function toWhole(name: string, value: number): number {
  if (typeof value !== "number" || !(value >= 0)) {
    throw new RangeError(`${name} is ${value}; pass a number that is not negative`);
  }
  return Math.min(Math.ceil(value), Number.MAX_SAFE_INTEGER);
}

export function toTtl(ttlMs: number): bigint {
  return BigInt(toWhole("ttlMs", ttlMs));
}

/** Encodes an integer as `add` does: 8 bytes, little endian. Throws `RangeError` beyond 64 bits. */
export function encodeInt(value: bigint | number): Buffer {
  const bytes = Buffer.alloc(INTEGER_BYTES);
  bytes.writeBigInt64LE(toInt64(value));
  return bytes;
}

/** Decodes a value of `add` or `encodeInt`. Throws `RangeError` unless it has 8 bytes. */
export function decodeInt(value: Uint8Array): bigint {
  if (value.length !== INTEGER_BYTES) {
    throw new RangeError(`the value has ${value.length} bytes, but an integer has 8`);
  }
  return Buffer.from(value).readBigInt64LE();
}
