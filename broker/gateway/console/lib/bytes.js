// Shows keys, values and headers, which may be any bytes.

/**
 * Text if the bytes are UTF-8, otherwise the bytes.
 * @typedef {string | Uint8Array<ArrayBuffer> | null} Bytes
 * @typedef {NonNullable<Bytes>} Key
 */

/** Control characters, and those that are invisible or reorder the text around them. */
const INVISIBLE = /[\p{Cc}\p{Bidi_Control}\u200b\u2028\u2029\ufeff]/gu;
const ESCAPES = new Map([
  ["\n", "\\n"],
  ["\r", "\\r"],
  ["\t", "\\t"],
]);
const DUMP_WIDTH = 16;

/**
 * Reads a field that the API sends as `name` or as `name_base64`.
 * @param {Record<string, any>} object
 * @param {string} name
 * @returns {Bytes}
 */
export function field(object, name) {
  const encoded = object[`${name}_base64`];
  if (typeof encoded !== "string") return object[name] ?? null;
  return Uint8Array.from(atob(encoded), (character) => character.charCodeAt(0));
}

/** @param {NonNullable<Bytes>} value */
export function toArray(value) {
  return typeof value === "string" ? new TextEncoder().encode(value) : value;
}

/** @param {NonNullable<Bytes>} value */
export function toBase64(value) {
  return btoa(Array.from(toArray(value), (byte) => String.fromCharCode(byte)).join(""));
}

/** The key as the text of an input; empty if an input would lose or hide a part of it. @param {Key} key */
export function typedKey(key) {
  return typeof key === "string" && visible(key) === key ? key : "";
}

/** Replaces the characters that can't be seen by escapes. @param {string} text */
export function visible(text, { keepsLines = false } = {}) {
  return text.replace(INVISIBLE, (character) => {
    if (keepsLines && (character === "\n" || character === "\t")) return character;
    return ESCAPES.get(character) ?? `\\u${character.charCodeAt(0).toString(16).padStart(4, "0")}`;
  });
}

/** @param {Uint8Array} array */
export function hex(array) {
  return Array.from(array, (byte) => byte.toString(16).padStart(2, "0")).join(" ");
}

/** Lines of a position, 16 bytes in hexadecimal, and those of them that are printable. @param {Uint8Array} array */
export function hexDump(array) {
  const lines = [];
  for (let at = 0; at < array.length; at += DUMP_WIDTH) {
    const line = array.subarray(at, at + DUMP_WIDTH);
    const printable = Array.from(line, (byte) => (byte >= 0x20 && byte < 0x7f ? String.fromCharCode(byte) : "."));
    lines.push(`${at.toString(16).padStart(4, "0")}  ${hex(line).padEnd(DUMP_WIDTH * 3)} ${printable.join("")}`);
  }
  return lines.join("\n");
}
