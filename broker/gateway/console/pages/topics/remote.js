// A topic's backup and remote storage: the fields of the dialogs, and the configs that they amount to.

import { h } from "../../lib/dom.js";
import { exactBytes, exactDuration, parseBytes, parseDuration } from "../../lib/format.js";
import { input, labelled, select } from "../../ui/form.js";

/**
 * @import { Topic } from "../../api/types.js"
 * @typedef {{ backup: string, remote: string, localTime: string, localBytes: string, uploadWithin: string }} Remote
 */

const BACKUP = "busbar.backup.enable";

/** The fields' values for a topic, or for a new one. @param {Topic} [topic] @returns {Remote} */
export function remoteValues(topic) {
  const remote = topic?.remote;
  return {
    backup: !topic || remote || topic.backup_within_ms ? "on" : "off",
    remote: remote ? "on" : "off",
    localTime: remote?.local_retention_ms ? exactDuration(remote.local_retention_ms) : "",
    localBytes: remote?.local_retention_bytes ? exactBytes(remote.local_retention_bytes) : "",
    uploadWithin: remote ? exactDuration(remote.upload_within_ms) : "",
  };
}

/**
 * @param {Remote} values
 * @param {boolean} isTiered Whether the topic can have a local retention.
 * @param {Topic} [topic] Left out for a new topic, which has the cluster's defaults.
 */
export function remoteFields(values, isTiered, topic) {
  const isOn = values.remote === "on";
  /** @type {[string, string][]} */
  const choices = [
    ["off", topic ? "Off" : "Default"],
    ["on", "On"],
  ];
  /** @type {[string, string][]} */
  const backups = [
    ["on", topic ? "On" : "Default"],
    ["off", "Off"],
  ];
  const placeholder = "All that is retained";
  return [
    h(
      "div.fields",
      labelled(
        "Remote storage",
        select(values, "remote", choices, { disabled: Boolean(topic?.remote) }),
        "Lets old records be only in the nodes' bucket.",
      ),
      isOn && labelled("Upload within", input(values, "uploadWithin", { placeholder: "The nodes' setting" })),
      !isOn && labelled("Backup", select(values, "backup", backups), "Keeps a copy in the nodes' bucket."),
    ),
    isOn &&
      isTiered &&
      h(
        "div.fields",
        labelled("Local time", input(values, "localTime", { placeholder }), "How long the nodes keep a record."),
        labelled("Local size", input(values, "localBytes", { placeholder }), "For each partition."),
      ),
  ];
}

/**
 * The configs for the fields that differ from `initial`. 0 stands for a default.
 * @param {Remote} values
 * @param {Remote} initial
 * @param {boolean} isTiered Whether the topic can have a local retention.
 */
export function remoteConfigs(values, initial, isTiered) {
  /** @type {Record<string, bigint | boolean>} */
  const configs = {};
  if (values.remote === "off") {
    if (values.backup !== initial.backup) configs[BACKUP] = values.backup === "on";
    return configs;
  }
  /** @type {(name: string, field: keyof Remote, parse: (text: string) => bigint) => void} */
  const add = (name, field, parse) => {
    if (values[field] !== initial[field]) configs[name] = /^\s*0?\s*$/.test(values[field]) ? 0n : parse(values[field]);
  };
  if (initial.remote === "off") configs["remote.storage.enable"] = true;
  // A topic with remote storage can't opt out of backups.
  if (initial.backup === "off") configs[BACKUP] = 0n;
  add("busbar.upload.within.ms", "uploadWithin", parseDuration);
  if (isTiered) {
    add("local.retention.ms", "localTime", parseDuration);
    add("local.retention.bytes", "localBytes", parseBytes);
  }
  return configs;
}

/** The body of a change of configs. @param {Record<string, bigint | boolean | string>} configs */
export function configChanges(configs) {
  const entries = Object.entries(configs);
  return {
    set: Object.fromEntries(entries.filter(([, value]) => value !== 0n).map(([name, value]) => [name, String(value)])),
    reset: entries.filter(([, value]) => value === 0n).map(([name]) => name),
  };
}

/** The end of a topic's summary. @param {Topic} topic */
export function remoteSummary(topic) {
  const { remote, backup_within_ms, restoring } = topic;
  const { localTime, localBytes } = remoteValues(topic);
  const local = [localTime, localBytes].filter(Boolean).join(", ");
  const uploads = remote ? "remote storage" : backup_within_ms && "backed up";
  const parts = [uploads, local && `local: ${local}`, restoring && "being restored"];
  return parts.map((part) => (part ? ` · ${part}` : "")).join("");
}
