// Shows one record. Its key, headers and value may be any bytes, of any size.

import { field, hex, hexDump, toArray, visible } from "../../lib/bytes.js";
import { h } from "../../lib/dom.js";
import { bytes, count, dateTime } from "../../lib/format.js";
import { indent } from "../../lib/json.js";
import { decodeProtobuf, isPlainText } from "../../lib/protobuf.js";
import { openDialog } from "../../ui/dialog.js";
import { badge, button, facts, muted, segmented } from "../../ui/parts.js";
import { createWhy } from "./why.js";

/**
 * @import { StoredRecord } from "../../api/types.js"
 * @import { Bytes } from "../../lib/bytes.js"
 * @import { Child } from "../../lib/dom.js"
 */

const PREVIEW_MAX = 200;
const HEADER_MAX = 2000;
const HEADERS_MAX = 200;
const VALUE_MAX = 64 * 1024;

/** The start of a key or value, on one line. @param {Bytes} value */
export function preview(value, limit = PREVIEW_MAX) {
  if (value === null || value.length === 0) return muted(h("i", value === null ? "null" : "empty"));
  const cut = value.length > limit && "…";
  if (typeof value === "string") return h("span.bytes", visible(value.slice(0, limit)), cut);
  return [badge("neutral", "binary"), " ", h("span.bytes", hex(value.subarray(0, limit)), cut)];
}

/**
 * @param {StoredRecord} record
 * @param {AbortSignal} signal
 */
export function openRecord(record, signal) {
  const [content, why] = [createContent(record), createWhy(record, signal)];
  const body = () => [content(), h("h3", "Why: its state in each group"), why()];
  openDialog({ title: positionName(record), shape: "sheet", body });
}

/** As `busbar why` takes it. @param {import("../../api/types.js").Position} position */
export function positionName({ topic, partition, offset }) {
  return `${topic}/${partition}/${offset}`;
}

/**
 * @param {StoredRecord} record
 * @returns {() => Child}
 */
export function createContent(record) {
  const value = createValue(field(record, "value"), positionName(record).replaceAll("/", "-"));
  /** @type {[Child, Child][]} */
  const headers = record.headers
    .slice(0, HEADERS_MAX)
    .map((header) => [preview(field(header, "name"), HEADER_MAX), preview(field(header, "value"), HEADER_MAX)]);
  const left = record.headers.length - headers.length;
  return () => [
    facts([
      ["Time", dateTime(record.timestamp, { withMillis: true })],
      ["Key", preview(field(record, "key"), HEADER_MAX)],
    ]),
    value(),
    headers.length > 0 && [h("h3", "Headers"), facts(headers), left > 0 && muted(`and ${count(left)} more`)],
  ];
}

/**
 * @param {Bytes} value
 * @param {string} fileName
 * @returns {() => Child}
 */
function createValue(value, fileName) {
  if (value === null) return () => facts([["Value", [preview(null), muted(", a tombstone")]]]);
  const array = toArray(value);
  const json = typeof value === "string" && value.length <= VALUE_MAX ? indent(value) : null;
  const message = json === null && array.length <= VALUE_MAX ? decodeProtobuf(array) : null;
  const isText = typeof value === "string" && isPlainText(value);
  /** @type {Record<string, string>} */
  const texts = {
    ...(json !== null && { JSON: visible(json, { keepsLines: true }) }),
    ...(typeof value === "string" && { Text: visible(value.slice(0, VALUE_MAX), { keepsLines: true }) }),
    ...(message !== null && { Protobuf: message }),
    Hex: hexDump(array.subarray(0, VALUE_MAX)),
  };
  const formats = Object.fromEntries(Object.keys(texts).map((name) => [name, name]));
  let format = message !== null && !isText ? "Protobuf" : Object.keys(texts)[0];
  return () => [
    h(
      "div.spread",
      h("h3", "Value ", muted(bytes(array.length))),
      h(
        "div.actions",
        segmented("Format", formats, format, (choice) => (format = choice)),
        button("Download", () => download(array, fileName)),
      ),
    ),
    h("pre.code", { class: format !== "Hex" && "wraps", tabindex: 0 }, texts[format]),
    (format === "Hex" ? array : value).length > VALUE_MAX &&
      muted("This is the start. Download the value to see all of it."),
  ];
}

/**
 * @param {Uint8Array<ArrayBuffer>} array
 * @param {string} fileName
 */
function download(array, fileName) {
  const url = URL.createObjectURL(new Blob([array], { type: "application/octet-stream" }));
  Object.assign(document.createElement("a"), { href: url, download: `${fileName}.bin` }).click();
  URL.revokeObjectURL(url);
}
