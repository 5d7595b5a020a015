// Shows a Protobuf message without its schema, by field numbers. The wire format does not tell a string from bytes or a
// nested message, nor an integer from a float, so those are guesses.

import { hex, visible } from "./bytes.js";

const DEPTH_MAX = 16;
const FIELD_NUMBER_MAX = 2n ** 29n - 1n;
const VARINT_BYTES_MAX = 10;
const WIRE_TYPES = { varint: 0, fixed64: 1, length: 2, fixed32: 5 };
/** Confluent's framing begins with a zero and a schema id of four bytes. No message begins with a zero. */
const FRAME_BYTES = 5;
const CONTROL = /(?![\t\n\r])\p{Cc}/u;

/** Reads from the front of some bytes, and throws a RangeError at their end. */
class Reader {
  /** @param {Uint8Array} array */
  constructor(array) {
    this.rest = array;
  }

  /** @param {number} length */
  take(length) {
    if (length > this.rest.length) throw new RangeError("cut off");
    const taken = this.rest.subarray(0, length);
    this.rest = this.rest.subarray(length);
    return taken;
  }

  /** @param {number} length */
  view(length) {
    const taken = this.take(length);
    return new DataView(taken.buffer, taken.byteOffset, length);
  }

  varint() {
    let value = 0n;
    for (let at = 0; at < VARINT_BYTES_MAX; at++) {
      const [byte] = this.take(1);
      value |= BigInt(byte & 0x7f) << BigInt(7 * at);
      if (byte < 0x80) return value;
    }
    throw new RangeError("too long for a varint");
  }
}

/**
 * A line for each field, or null if the bytes are no message.
 * @param {Uint8Array} array
 */
export function decodeProtobuf(array) {
  if (array.length === 0) return null;
  const reader = new Reader(array);
  return attempt(() => [...(array[0] === 0 ? [frame(reader)] : []), ...fields(reader, 0)].join("\n"));
}

/** Many short texts are also valid messages. One whose first field is a string begins with a line feed. @param {string} text */
export function isPlainText(text) {
  return !text.startsWith("\n") && !CONTROL.test(text);
}

/**
 * @template T
 * @param {() => T} read
 */
function attempt(read) {
  try {
    return read();
  } catch (error) {
    if (error instanceof RangeError) return null;
    throw error;
  }
}

/** @param {Reader} reader */
function frame(reader) {
  const id = reader.view(FRAME_BYTES).getUint32(1);
  // The path to the message in its schema follows: a count in zigzag encoding, and that many indexes.
  for (let left = reader.varint() >> 1n; left > 0n; left--) reader.varint();
  if (reader.rest.length === 0) throw new RangeError("no fields");
  return `# schema ${id}`;
}

/**
 * @param {Reader} reader
 * @param {number} depth
 * @returns {string[]}
 */
function fields(reader, depth) {
  const lines = [];
  while (reader.rest.length > 0) {
    const tag = reader.varint();
    const number = tag >> 3n;
    if (number < 1n || number > FIELD_NUMBER_MAX) throw new RangeError("no field number");

    const type = Number(tag & 7n);
    if (type === WIRE_TYPES.length) lines.push(delimited(number, reader.take(Number(reader.varint())), depth));
    else lines.push([`${number}: ${scalar(reader, type)}`]);
  }
  return lines.flat();
}

/**
 * @param {Reader} reader
 * @param {number} type
 */
function scalar(reader, type) {
  if (type === WIRE_TYPES.varint) return BigInt.asIntN(64, reader.varint());
  if (type === WIRE_TYPES.fixed64) {
    const view = reader.view(8);
    return `${view.getBigInt64(0, true)} (as a double ${view.getFloat64(0, true)})`;
  }
  if (type === WIRE_TYPES.fixed32) {
    const view = reader.view(4);
    return `${view.getInt32(0, true)} (as a float ${Number(view.getFloat32(0, true).toPrecision(7))})`;
  }
  throw new RangeError("unknown wire type");
}

/**
 * @param {bigint} number
 * @param {Uint8Array} array
 * @param {number} depth
 */
function delimited(number, array, depth) {
  const text = toText(array);
  const mayNest = depth < DEPTH_MAX && (text === null || !isPlainText(text));
  const nested = mayNest && attempt(() => fields(new Reader(array), depth + 1));
  if (nested) return [`${number} {`, ...nested.map((line) => `  ${line}`), "}"];

  const isText = text !== null && !CONTROL.test(text);
  return [`${number}: ${isText ? visible(JSON.stringify(text)) : `<${hex(array)}>`}`];
}

/** @param {Uint8Array} array */
function toText(array) {
  try {
    return new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(array);
  } catch {
    return null;
  }
}
