// Keys and values are bytes. These are their notations, which lose nothing on the way there and back.

const encoder = new TextEncoder();
const decoder = new TextDecoder("utf-8", { ignoreBOM: true });

export const utf8 = {
  /** @param {string} text */
  encode: (text) => encoder.encode(text),
  /**
   * Invalid bytes become U+FFFD.
   * @param {Uint8Array} bytes
   */
  decode: (bytes) => decoder.decode(bytes),
};

/** @param {Uint8Array[]} parts */
export function concat(parts) {
  const whole = new Uint8Array(parts.reduce((sum, part) => sum + part.length, 0));
  let at = 0;
  for (const part of parts) {
    whole.set(part, at);
    at += part.length;
  }
  return whole;
}

/**
 * The order of keys.
 * @type {(a: Uint8Array, b: Uint8Array) => number}
 */
export function compare(a, b) {
  for (let at = 0; at < a.length && at < b.length; at++) {
    if (a[at] !== b[at]) return a[at] - b[at];
  }
  return a.length - b.length;
}

/**
 * The text of these bytes, if they are UTF-8.
 * @param {Uint8Array} bytes
 */
export function textOf(bytes) {
  const text = utf8.decode(bytes);
  return compare(utf8.encode(text), bytes) === 0 ? text : undefined;
}

/**
 * The text of these bytes, if a text area shows and keeps all of it. It would turn CR into LF.
 * @param {Uint8Array} bytes
 */
export function plainTextOf(bytes) {
  const text = textOf(bytes);
  return text === undefined || /[^\P{Cc}\n\t]/u.test(text) ? undefined : text;
}

/** @param {number} byte */
const digits = (byte) => byte.toString(16).padStart(2, "0");

/** @type {Record<string, string>} */
const ESCAPES = { "\\": "\\\\", "\t": "\\t", "\n": "\\n", "\r": "\\r" };
const INVISIBLE = /[\p{Cc}\p{Cf}\p{Zl}\p{Zp}\ufffd]/u;

/**
 * One line, in the notation of `calamus scan`. Characters that hide or reorder text are escaped too.
 * @param {Uint8Array} bytes
 */
export function escape(bytes) {
  let line = "";
  for (let at = 0; at < bytes.length;) {
    const lead = bytes[at];
    const length = lead < 0xc0 ? 1 : lead < 0xe0 ? 2 : lead < 0xf0 ? 3 : 4;
    const character = lead < 0x80 ? String.fromCharCode(lead) : utf8.decode(bytes.subarray(at, at + length));
    const isVisible = !INVISIBLE.test(character);
    line += ESCAPES[character] ?? (isVisible ? character : `\\x${digits(lead)}`);
    at += isVisible ? length : 1;
  }
  return line;
}

/** @param {string} line */
export function unescape(line) {
  const parts = line.split(/(\\x[0-9a-fA-F]{2}|\\.?)/su).map((part) => {
    if (!part.startsWith("\\")) return utf8.encode(part);
    if (part.length === 4) return Uint8Array.of(parseInt(part.slice(2), 16));
    const character = Object.keys(ESCAPES).find((character) => ESCAPES[character] === part);
    if (!character)
      throw new Error(`${part} is no escape: write \\\\ for a backslash, or use \\t, \\n, \\r or \\x00 to \\xff`);
    return utf8.encode(character);
  });
  return concat(parts);
}

/** @type {(bytes: Uint8Array, width: number) => Uint8Array[]} */
const rows = (bytes, width) =>
  Array.from({ length: Math.ceil(bytes.length / width) }, (_, row) => bytes.subarray(row * width, (row + 1) * width));

/** @param {Uint8Array} bytes */
export const hex = (bytes) =>
  rows(bytes, 16)
    .map((row) => Array.from(row, digits).join(" "))
    .join("\n");

/** @param {string} text */
export function unhex(text) {
  const packed = text.replace(/\s/g, "");
  if (packed.length % 2 || /[^0-9a-f]/i.test(packed)) throw new Error("hex needs two digits, 0 to f, for each byte");
  return Uint8Array.from(packed.match(/../g) ?? [], (pair) => parseInt(pair, 16));
}

/**
 * Lines of offset, hex and ASCII.
 * @type {(bytes: Uint8Array, width: number) => string}
 */
export function dump(bytes, width) {
  const ascii = (/** @type {number} */ byte) => (byte >= 0x20 && byte < 0x7f ? String.fromCharCode(byte) : "·");
  const lines = rows(bytes, width).map((row, at) =>
    [(at * width).toString(16).padStart(4, "0"), hex(row).padEnd(3 * width - 1), Array.from(row, ascii).join("")].join(
      "  ",
    ),
  );
  return lines.join("\n");
}
