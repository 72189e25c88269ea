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

export function toText(what: string, text: unknown): string {
  if (typeof text === "string") return text;
  throw new TypeError(`${what} has the type ${typeof text}; pass a string`);
}

export function treeName(name: string): string {
  return toText("a tree's name", name);
}

export function collectionName(name: string): string {
  return toText("a collection's name", name);
}

/** The fields by which a message names a counter. */
export function counterIn(collection: string, name: string): { collection: string; name: string } {
  return { collection: collectionName(collection), name: toText("a counter's name", name) };
}

/** As `Object.entries`, which would take a `Map` or a number for an empty object. */
export function entriesOf<T>(what: string, object: Readonly<Record<string, T>>): [string, T][] {
  checkObject(what, object);
  return Object.entries(object);
}

/** Refuses a misspelt field, which would otherwise select or allow more than the caller meant. */
export function checkFields(what: string, object: object, allowed: readonly string[]): void {
  checkObject(what, object);
  const unknown = Object.keys(object).find((field) => !allowed.includes(field));
  if (unknown === undefined) return;
  throw new TypeError(`${what} has the unknown field "${unknown}"; use ${allowed.join(", ")}`);
}

function checkObject(what: string, object: object): void {
  const type = Object.prototype.toString.call(object);
  if (type !== "[object Object]") throw new TypeError(`${what} is ${type}; pass a plain object`);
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

export function toUint32(name: string, value: number): number {
  return Math.min(toWhole(name, value), 2 ** 32 - 1);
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
