// The dialog that publishes a test record, or sets a key.

import * as api from "../../api/calls.js";
import { hasStatus } from "../../api/http.js";
import { typedKey } from "../../lib/bytes.js";
import { h } from "../../lib/dom.js";
import { count, parseDuration } from "../../lib/format.js";
import { openDialog } from "../../ui/dialog.js";
import { input, labelled, select, textArea } from "../../ui/form.js";
import { toast } from "../../ui/toast.js";
import { fullQuotaNotice } from "../topics/stored.js";
import { preview } from "./record.js";

/**
 * @import { Topic } from "../../api/types.js"
 * @import { Key } from "../../lib/bytes.js"
 * @typedef {{ key?: Key, version?: string | null }} Shown The version is null if the key is known to be absent.
 * @typedef {ReturnType<typeof firstValues>} Values
 */

/** @type {[string, string][]} */
const CONDITIONS = [
  ["none", "None"],
  ["absent", "The key is absent"],
  ["version", "The key has a version"],
];

export function newIdempotencyKey() {
  return crypto.getRandomValues(new Uint32Array(4)).join("-");
}

/**
 * @param {Topic} topic
 * @param {() => string | null | undefined} fullQuota The policy whose storage quota is full.
 * @param {(written?: Key) => unknown} onChange Is also called after a mismatch, which shows that somebody else has
 * published.
 * @param {Shown} [shown] The key on the tab Keys, if the user is there.
 */
export function openPublish(topic, fullQuota, onChange, shown) {
  const { name, key_index } = topic;
  const values = firstValues(shown);
  const untypableKey = values.key === "" ? shown?.key : undefined;
  /** The same input has the same idempotency key, so that a repetition is no mismatch with its own record. */
  let attempt = { input: "", id: "" };
  const body = () => [
    fullQuotaNotice(fullQuota()),
    labelled(
      "Value",
      textArea(values, "value", { rows: 6, autofocus: true }),
      "Consumers get it like any other record.",
    ),
    untypableKey === undefined ? placeFields(topic, values) : h("p", "Key: ", preview(untypableKey)),
    key_index && conditionFields(values),
    key_index && topic.cleanup !== "delete" && timeFields(values),
    labelled("Headers", textArea(values, "headers", { rows: 2, placeholder: "name=value" }), "One on each line."),
  ];
  const put = async () => {
    if (attempt.input !== JSON.stringify(values)) attempt = { input: JSON.stringify(values), id: newIdempotencyKey() };
    const key = untypableKey ?? values.key;
    const record = { value: values.value, headers: parseHeaders(values.headers) };
    const headers = { "idempotency-key": attempt.id, ...keyHeaders(values) };
    try {
      const { version } = await (values.deliverAt ? api.schedule : api.putKey)(name, key, record, headers);
      toast(`Published to ${name}, as version ${version}.`);
    } catch (error) {
      if (hasStatus(error, 412)) onChange();
      throw error;
    }
    onChange(key);
  };
  const publish = async () => {
    const stored = await api.publish(name, {
      value: values.value,
      key: values.key || undefined,
      partition: values.partition === "" ? undefined : Number(values.partition),
      headers: parseHeaders(values.headers),
    });
    // A policy's split may have sent it to another topic.
    toast(`Published to ${stored.topic}, partition ${stored.partition}, at offset ${count(stored.offset)}.`);
    onChange();
  };
  const run = async () => await (shown || Object.keys(keyHeaders(values)).length > 0 ? put() : publish());
  // The node would wait for space until its timeout, and report the full quota only then.
  const isReady = () => !fullQuota();
  openDialog({ title: `Publish to ${name}`, body, submit: { label: "Publish record", run, isReady } });
}

/** @param {Shown} [shown] */
function firstValues({ key, version } = {}) {
  return {
    value: "",
    key: typedKey(key ?? ""),
    partition: "",
    headers: "",
    condition: version === undefined ? "none" : version ? "version" : "absent",
    version: version ?? "",
    /** Whether the condition is still the one that came with the shown key. */
    isConditionOfLookup: version !== undefined,
    expiresAfter: "",
    deliverAt: "",
  };
}

/**
 * @param {Topic} topic
 * @param {Values} values
 */
function placeFields({ partitions, key_index }, values) {
  // The state of the key that was looked up says nothing about another key.
  const oninput = () => {
    if (values.isConditionOfLookup) Object.assign(values, { condition: "none", version: "" });
    values.isConditionOfLookup = false;
  };
  return h(
    "div.fields",
    { oninput },
    labelled("Key", input(values, "key", { class: "mono", placeholder: key_index ? "" : "None", required: key_index })),
    !key_index &&
      labelled(
        "Partition",
        input(values, "partition", { type: "number", min: 0, max: partitions - 1, placeholder: "Automatic" }),
      ),
  );
}

/** @param {Values} values */
function conditionFields(values) {
  const props = { class: "mono", required: true, pattern: "\\d+-[0-9a-f]{16}" };
  return h(
    "div.fields",
    { oninput: () => (values.isConditionOfLookup = false) },
    labelled("Condition", select(values, "condition", CONDITIONS)),
    values.condition === "version" && labelled("Version", input(values, "version", props)),
  );
}

/** @param {Values} values */
function timeFields(values) {
  return h(
    "div.fields",
    labelled("Expires after", input(values, "expiresAfter", { placeholder: "Never" }), "Such as 30s or 7d."),
    labelled(
      "Deliver at",
      input(values, "deliverAt", { type: "datetime-local", step: 1 }),
      "A local time, which makes the key a timer.",
    ),
  );
}

/**
 * The request's headers for the options that only a key's path takes.
 * @param {Values} values
 * @returns {Record<string, string>}
 */
function keyHeaders({ condition, version, expiresAfter, deliverAt }) {
  return {
    ...(condition === "absent" && { "if-none-match": "*" }),
    ...(condition === "version" && { "if-match": `"${version}"` }),
    ...(expiresAfter.trim() && { "busbar-key-expires-after": `${parseDuration(expiresAfter)}ms` }),
    ...(deliverAt && { "busbar-deliver-at": String(new Date(deliverAt).getTime()) }),
  };
}

/** @param {string} text */
function parseHeaders(text) {
  return text
    .split("\n")
    .filter((line) => line.trim() !== "")
    .map((line) => {
      const at = line.indexOf("=");
      if (at < 1) throw new Error(`The header “${line}” is not of the form name=value.`);
      return { name: line.slice(0, at).trim(), value: line.slice(at + 1) };
    });
}
