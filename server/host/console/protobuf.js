// Protobuf, driven by the descriptors that the node serves: the page has no copy of the schema.
//
// Fields keep their names from the .proto files. 64-bit integers are bigints, and enum values are their names. A field
// that can be absent (a message, an `optional`, or part of a `oneof`) is then undefined. Any other has its default.

import { concat, utf8 } from "./bytes.js";

/** @typedef {Record<string, any>} Message */
/**
 * @typedef {object} Field
 * @property {string} name
 * @property {number} number
 * @property {number} type
 * @property {string} [type_name]
 * @property {number} [label]
 * @property {number} [oneof_index] also set for an `optional` field
 */
/** @typedef {{wire: number, zero: unknown, read(reader: Reader): unknown, write(value: any): Uint8Array}} Codec */

// Wire types, and the types and the label of descriptor.proto that need a name here.
const [VARINT, FIXED64, DELIMITED, FIXED32] = [0, 1, 2, 5];
const [UINT32, STRING, MESSAGE, ENUM, REPEATED] = [13, 9, 11, 14, 3];

class Reader {
  #at = 0;

  /** @param {Uint8Array} bytes */
  constructor(bytes) {
    this.bytes = bytes;
  }

  get done() {
    return this.#at === this.bytes.length;
  }

  /** @param {number} length */
  take(length) {
    if (length > this.bytes.length - this.#at) throw new Error("a message is cut short");
    return this.bytes.subarray(this.#at, (this.#at += length));
  }

  varint() {
    for (let value = 0n, shift = 0n; ; shift += 7n) {
      const [byte] = this.take(1);
      value |= BigInt(byte & 0x7f) << shift;
      if (byte < 0x80) return value;
    }
  }

  delimited() {
    return this.take(Number(this.varint()));
  }

  fixed64() {
    return new DataView(this.take(8).slice().buffer);
  }

  /** @param {number} wire */
  skip(wire) {
    if (wire === VARINT) this.varint();
    else if (wire === DELIMITED) this.delimited();
    else if (wire === FIXED64 || wire === FIXED32) this.take(wire === FIXED64 ? 8 : 4);
    else throw new Error(`a message has the unknown wire type ${wire}`);
  }
}

/** @param {bigint | number} value */
function varint(value) {
  const bytes = [];
  let rest = BigInt.asUintN(64, BigInt(value));
  for (; rest >= 0x80n; rest >>= 7n) bytes.push(Number(rest & 0x7fn) | 0x80);
  return Uint8Array.of(...bytes, Number(rest));
}

/** @param {Uint8Array} bytes */
const delimited = (bytes) => concat([varint(bytes.length), bytes]);

/** @type {(from: (raw: bigint) => unknown, to?: (value: any) => bigint | number) => Codec} */
const integer = (from, to = BigInt) => ({
  wire: VARINT,
  zero: from(0n),
  read: (reader) => from(reader.varint()),
  write: (value) => varint(to(value)),
});

/** @type {(zero: unknown, get: (view: DataView) => unknown, set: (view: DataView, value: any) => void) => Codec} */
const fixed64 = (zero, get, set) => ({
  wire: FIXED64,
  zero,
  read: (reader) => get(reader.fixed64()),
  write(value) {
    const bytes = new Uint8Array(8);
    set(new DataView(bytes.buffer), value);
    return bytes;
  },
});

/** @type {(zero: unknown, from: (bytes: Uint8Array) => unknown, to: (value: any) => Uint8Array) => Codec} */
const sized = (zero, from, to) => ({
  wire: DELIMITED,
  zero,
  read: (reader) => from(reader.delimited()),
  write: (value) => delimited(to(value)),
});

/** The scalar types that the protocol uses, by their numbers in descriptor.proto. @type {Record<number, Codec>} */
const SCALARS = {
  /* double  */ 1: fixed64(
    0,
    (view) => view.getFloat64(0, true),
    (view, value) => view.setFloat64(0, value, true),
  ),
  /* int64   */ 3: integer((raw) => BigInt.asIntN(64, raw)),
  /* uint64  */ 4: integer((raw) => raw),
  /* int32   */ 5: integer((raw) => Number(BigInt.asIntN(32, raw))),
  /* fixed64 */ 6: fixed64(
    0n,
    (view) => view.getBigUint64(0, true),
    (view, value) => view.setBigUint64(0, value, true),
  ),
  /* bool    */ 8: integer(Boolean),
  /* string  */ 9: sized("", utf8.decode, utf8.encode),
  /* bytes   */ 12: sized(
    new Uint8Array(),
    (bytes) => bytes,
    (bytes) => bytes,
  ),
  /* uint32  */ 13: integer(Number),
  /* sint32  */ 17: integer(
    (raw) => Number((raw >> 1n) ^ -(raw & 1n)),
    (value) => ((value << 1) ^ (value >> 31)) >>> 0,
  ),
  /* sint64  */ 18: integer(
    (raw) => (raw >> 1n) ^ -(raw & 1n),
    (value) => (value << 1n) ^ (value >> 63n),
  ),
};

/** @type {(name: string, number: number, type: number) => Field} */
const single = (name, number, type) => ({ name, number, type, oneof_index: 0 });
/** @type {(name: string, number: number, type_name: string) => Field} */
const list = (name, number, type_name) => ({ name, number, type: MESSAGE, type_name, label: REPEATED });
const NAME = single("name", 1, STRING);

/** As much of descriptor.proto as it takes to read the rest. */
const DESCRIPTORS = {
  Set: [list("file", 1, "File")],
  File: [
    single("package", 2, STRING),
    list("messages", 4, "Message"),
    list("enums", 5, "Enum"),
    list("services", 6, "Service"),
  ],
  Message: [NAME, list("fields", 2, "Field"), list("messages", 3, "Message"), list("enums", 4, "Enum")],
  Field: [
    NAME,
    single("number", 3, UINT32),
    single("label", 4, UINT32),
    single("type", 5, UINT32),
    single("type_name", 6, STRING),
    single("oneof_index", 9, UINT32),
  ],
  Enum: [NAME, list("values", 2, "Value")],
  Value: [NAME, single("number", 2, UINT32)],
  Service: [NAME, list("methods", 2, "Method")],
  Method: [NAME, single("input", 2, STRING), single("output", 3, STRING)],
};

/** Types are named as in descriptors: ".calamus.v1.Entry". */
export class Schema {
  /** @type {Map<string, Field[]>} */
  #messages = new Map(Object.entries(DESCRIPTORS));
  /** @type {Map<string, Codec>} */
  #enums = new Map();
  /** @type {Map<string, {input: string, output: string}>} */
  #methods = new Map();

  /** @param {Uint8Array} descriptorSet */
  constructor(descriptorSet) {
    for (const file of this.decode("Set", descriptorSet).file) {
      this.#learn(`.${file.package}`, file);
      for (const service of file.services) {
        for (const method of service.methods)
          this.#methods.set(`/${file.package}.${service.name}/${method.name}`, method);
      }
    }
  }

  /**
   * @param {string} scope
   * @param {Message} parent a file or a message
   */
  #learn(scope, parent) {
    for (const message of parent.messages) {
      this.#messages.set(`${scope}.${message.name}`, message.fields);
      this.#learn(`${scope}.${message.name}`, message);
    }
    for (const { name, values } of parent.enums) {
      const [names, numbers] = [new Map(), new Map()];
      for (const value of values) {
        names.set(value.number, value.name);
        numbers.set(value.name, value.number);
      }
      // A newer member of the cluster may send a value that this node does not know.
      const nameOf = (/** @type {bigint} */ raw) => names.get(Number(raw)) ?? String(raw);
      this.#enums.set(
        `${scope}.${name}`,
        integer(nameOf, (value) => known(numbers.get(value), value)),
      );
    }
  }

  /** @param {string} path */
  method(path) {
    return known(this.#methods.get(path), path);
  }

  /** @type {(field: Field) => Codec} */
  #codec({ type, type_name = "" }) {
    if (type === ENUM) return known(this.#enums.get(type_name), type_name);
    if (type !== MESSAGE) return known(SCALARS[type], `the scalar type ${type}`);
    return sized(
      undefined,
      (bytes) => this.decode(type_name, bytes),
      (message) => this.encode(type_name, message),
    );
  }

  /**
   * The `bytes` fields of the result are views of the input.
   * @type {(type: string, bytes: Uint8Array) => Message}
   */
  decode(type, bytes) {
    const fields = known(this.#messages.get(type), type);
    /** @type {Message} */
    const message = {};
    for (const field of fields) {
      if (field.label === REPEATED) message[field.name] = [];
      else if (field.oneof_index === undefined) message[field.name] = this.#codec(field).zero;
    }
    for (const reader = new Reader(bytes); !reader.done;) {
      const tag = Number(reader.varint());
      const [field, wire] = [fields.find(({ number }) => number === tag >>> 3), tag & 7];
      if (!field) {
        reader.skip(wire);
        continue;
      }
      const codec = this.#codec(field);
      if (field.label !== REPEATED) message[field.name] = codec.read(reader);
      else if (wire === codec.wire) message[field.name].push(codec.read(reader));
      else
        for (const packed = new Reader(reader.delimited()); !packed.done;) message[field.name].push(codec.read(packed));
    }
    return message;
  }

  /** @type {(type: string, message: Message) => Uint8Array} */
  encode(type, message) {
    const fields = known(this.#messages.get(type), type);
    const parts = Object.entries(message).flatMap(([name, value]) => {
      const field = known(
        fields.find((field) => field.name === name),
        `${type}.${name}`,
      );
      if (value === undefined) return [];
      const codec = this.#codec(field);
      const values = /** @type {unknown[]} */ (field.label === REPEATED ? value : [value]);
      return values.flatMap((one) => [varint(field.number * 8 + codec.wire), codec.write(one)]);
    });
    return concat(parts);
  }
}

/** @type {<T>(found: T | undefined, name: string) => T} */
function known(found, name) {
  if (found === undefined) throw new Error(`the console and the node's schema disagree about ${name}`);
  return found;
}
