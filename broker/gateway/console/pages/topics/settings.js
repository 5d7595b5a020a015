// The dialogs that create, change and delete a topic.

import * as api from "../../api/calls.js";
import { Problem } from "../../api/http.js";
import { visible } from "../../lib/bytes.js";
import { h } from "../../lib/dom.js";
import { count, dateTime, exactBytes, exactDuration, parseBytes, parseDuration, plural } from "../../lib/format.js";
import { navigate } from "../../lib/route.js";
import { openDialog } from "../../ui/dialog.js";
import { checkbox, input, labelled, select } from "../../ui/form.js";
import { notice } from "../../ui/states.js";
import { toast } from "../../ui/toast.js";
import { groupConfigs, groupFields, parseGroups, untilFinished } from "./named-groups.js";
import { configChanges, remoteConfigs, remoteFields, remoteValues } from "./remote.js";

/**
 * @import { FlowGroup, Topic } from "../../api/types.js"
 * @import { NamedGroups } from "./named-groups.js"
 * @typedef {{ retention: string, retentionBytes: string }} Limits
 */

/** What a topic keeps, in a few words. @param {Topic} topic */
export function retention({ retention_ms: ms, retention_bytes: size, retention_groups: groups, cleanup }) {
  if (groups) return untilFinished(groups, ms, size);
  const limits = [cleanup !== "delete" && "compacted", ms && exactDuration(ms), size && exactBytes(size)];
  return limits.filter(Boolean).join(", ") || "forever";
}

export function openCreateTopic() {
  const values = {
    name: "",
    partitions: "1",
    replicas: "",
    durability: "fsync",
    cleanup: "delete",
    retention: "",
    retentionBytes: "",
    groups: "",
    minAge: "",
    ...remoteValues(),
  };
  let hasKeyIndex = false;
  let isStore = false;
  const cleanup = () => (isStore ? "compact" : values.cleanup);
  const isTiered = () => cleanup() === "delete" && !hasKeyIndex;
  const body = () => [
    labelled("Name", input(values, "name", { required: true, autofocus: true })),
    h(
      "div.fields",
      labelled("Partitions", input(values, "partitions", { type: "number", min: 1, required: true })),
      labelled("Replicas", input(values, "replicas", { type: "number", min: 1, placeholder: "Default" })),
    ),
    h(
      "label.option",
      checkbox(isStore, (checked) => (isStore = checked)),
      "A key-value store, also for locks and timers: indexed and compacted. The topic can't grow.",
    ),
    !isStore && storageFields(values, hasKeyIndex, (checked) => (hasKeyIndex = checked)),
    cleanup() !== "compact" && limitFields(values, hasKeyIndex ? "No limit" : "Default; 0 for no limit"),
    isTiered() && groupFields(values),
    remoteFields(values, isTiered()),
  ];
  const run = async () => {
    const { ms, size } = cleanup() === "compact" ? { ms: 0n, size: 0n } : parseLimits(values);
    const { set } = configChanges(remoteConfigs(values, remoteValues(), isTiered()));
    const { name } = await api.createTopic({
      name: values.name.trim(),
      partitions: Number(values.partitions),
      replicas: Number(values.replicas) || undefined,
      ...(isStore
        ? { store: true }
        : { durability: values.durability, cleanup: values.cleanup, key_index: hasKeyIndex || undefined }),
      // An empty field takes the cluster's default, and 0 is no limit.
      retention_ms: values.retention.trim() ? ms : undefined,
      retention_bytes: values.retentionBytes.trim() ? size : undefined,
      ...(isTiered() && values.groups.trim() ? parseGroups(values) : {}),
      configs: Object.keys(set).length > 0 ? set : undefined,
    });
    toast(`Created the topic ${name}.`);
    navigate(["topics", name]);
  };
  openDialog({ title: "Create a topic", body, submit: { label: "Create topic", run } });
}

/**
 * The settings that the preset for a store chooses by itself.
 * @param {{ durability: string, cleanup: string }} values
 * @param {boolean} hasKeyIndex
 * @param {(checked: boolean) => unknown} setKeyIndex
 */
function storageFields(values, hasKeyIndex, setKeyIndex) {
  return [
    h(
      "div.fields",
      labelled(
        "Acknowledge when",
        select(values, "durability", [
          ["fsync", "A quorum has synced"],
          ["replicated", "A quorum has it in memory"],
        ]),
      ),
      labelled(
        "Cleanup",
        select(values, "cleanup", [
          ["delete", "By retention"],
          ["compact", "Keep each key's newest"],
          ["both", "Both"],
        ]),
      ),
    ),
    h(
      "label.option",
      checkbox(hasKeyIndex, setKeyIndex),
      "Keep a key index, for reads by key and conditional writes. The topic can't grow.",
    ),
  ];
}

/** @param {Topic} topic */
function currentValues(topic) {
  return {
    partitions: String(topic.partitions),
    retention: topic.retention_ms ? exactDuration(topic.retention_ms) : "",
    retentionBytes: topic.retention_bytes ? exactBytes(topic.retention_bytes) : "",
    groups: topic.retention_groups?.join(", ") ?? "",
    minAge: topic.retention_min_age_ms === undefined ? "" : exactDuration(topic.retention_min_age_ms),
    batch: topic.max_batch_bytes ? exactBytes(topic.max_batch_bytes) : "",
    ...remoteValues(topic),
  };
}

/**
 * @param {Topic} topic
 * @param {{ partitions: string }} values
 */
function partitionsField(topic, values) {
  return labelled(
    "Partitions",
    input(values, "partitions", { type: "number", min: topic.partitions, required: true, disabled: topic.key_index }),
    topic.key_index ? "A topic with a key index can't grow." : "They can only grow.",
  );
}

/**
 * @param {Topic} topic
 * @param {() => unknown} onChanged
 */
export function openChangeTopic(topic, onChanged) {
  const initial = currentValues(topic);
  const values = { ...initial };
  let isAccepted = false;
  const isTiered = topic.cleanup === "delete" && !topic.key_index;
  const isChanged = (/** @type {keyof typeof initial} */ name) => values[name] !== initial[name];
  /** The values whose loss the node has named. The consent covers no others. */
  let refused = "";
  const hasLoss = () => refused === JSON.stringify(values);
  /** The last request that was sent. A refusal names only its loss, so the consent is for that request alone. */
  let step = "";
  const currentRisks = () =>
    hasLoss() ? "This change loses the data named below." : irreversibleEffects(topic, values);
  const body = () => {
    const risks = currentRisks();
    return [
      h(
        "div.fields",
        partitionsField(topic, values),
        labelled("Largest batch", input(values, "batch", { placeholder: "1MiB" })),
      ),
      topic.cleanup !== "compact" && limitFields(values),
      isTiered && groupFields(values),
      remoteFields(values, isTiered, topic),
      risks && [
        notice("warning", risks),
        h(
          "label.option",
          checkbox(isAccepted, (checked) => (isAccepted = checked)),
          "I understand that this can't be undone",
        ),
      ],
    ];
  };
  const isReady = () => JSON.stringify(values) !== JSON.stringify(initial) && (isAccepted || !currentRisks());
  // Only what the user changed is sent, so that another's change of the rest stays.
  const save = async () => {
    const { ms, size } = parseLimits(values);
    const acceptedStep = hasLoss() && step;
    const configs = remoteConfigs(values, initial, isTiered);
    if (isChanged("groups") || isChanged("minAge")) Object.assign(configs, groupConfigs(values));
    if (Object.keys(configs).length > 0) {
      // In the same step, because the local retention must be within it, and the groups decide what a size does.
      if (isChanged("retention")) configs["retention.ms"] = ms;
      if (isChanged("retentionBytes")) configs["retention.bytes"] = size;
      step = "configs";
      await api.changeTopicConfigs(topic.name, { ...configChanges(configs), allow_data_loss: acceptedStep === step });
    }
    step = "topic";
    await api.changeTopic(topic.name, {
      partitions: isChanged("partitions") ? Number(values.partitions) : undefined,
      retention_ms: isChanged("retention") ? ms : undefined,
      retention_bytes: isChanged("retentionBytes") ? size : undefined,
      max_batch_bytes: isChanged("batch") ? parseBytes(values.batch.trim() || "0") : undefined,
      allow_data_loss: acceptedStep === step,
    });
    toast(`Changed the topic ${topic.name}.`);
    onChanged();
  };
  const run = async () => {
    const sent = JSON.stringify(values);
    try {
      await save();
    } catch (error) {
      const wouldLoseData = error instanceof Problem && error.wouldLoseData;
      refused = wouldLoseData ? sent : "";
      if (wouldLoseData) isAccepted = false;
      throw error;
    }
  };
  openDialog({ title: `Change ${topic.name}`, body, submit: { label: "Save changes", run, isReady } });
}

/**
 * @param {Topic} topic
 * @param {() => FlowGroup[]} groups Those that read the topic.
 */
export function openDeleteTopic({ name, partitions }, groups) {
  const values = { name: "" };
  const body = () => [
    h(
      "p",
      `This deletes all records in its ${plural(partitions, "partition")}. Its producers and consumers will fail.`,
    ),
    groups()
      .map(({ group, lag, delayed }) => ({ group, unfinished: Number(lag) + Number(delayed ?? 0) }))
      .filter(({ unfinished }) => unfinished > 0)
      .map(({ group, unfinished }) =>
        notice("warning", `The group ${visible(group)} has not finished ${count(unfinished)} of the records.`),
      ),
    h("p", "From feature level 15 it stays in the trash for a time, with its dead letters and replies."),
    labelled("Type the topic's name to confirm", input(values, "name", { autofocus: true })),
  ];
  const run = async () => {
    const { in_trash_until_ms: untilMs } = await api.deleteTopic(name);
    toast(`Deleted the topic ${name}.${untilMs ? ` It is in the trash until ${dateTime(untilMs)}.` : ""}`);
    navigate(["topics"]);
  };
  const isReady = () => values.name === name;
  openDialog({ title: `Delete ${name}?`, body, submit: { label: "Delete topic", run, isReady, isDestructive: true } });
}

/** @param {Limits} values */
function limitFields(values, placeholder = "No limit") {
  return h(
    "div.fields",
    labelled("Retention time", input(values, "retention", { placeholder }), "Such as 7d or 1h30m."),
    labelled("Retention size", input(values, "retentionBytes", { placeholder }), "For each partition, such as 10GiB."),
  );
}

/** 0 is no limit. @param {Limits} values */
function parseLimits({ retention: time, retentionBytes: size }) {
  return { ms: /^\s*0?\s*$/.test(time) ? 0n : parseDuration(time), size: parseBytes(size.trim() || "0") };
}

/**
 * @param {Topic} topic
 * @param {Limits & NamedGroups & { partitions: string, remote: string, backup: string }} values
 */
function irreversibleEffects(topic, values) {
  /** @type {(parse: (text: string) => bigint, text: string, old: Topic["retention_ms"]) => boolean} */
  const isLower = (parse, text, old) => {
    try {
      return parse(text) > 0n && (!old || parse(text) < BigInt(old));
    } catch {
      return false;
    }
  };
  const deletes =
    isLower(parseDuration, values.retention, topic.retention_ms) ||
    // With named groups, a size deletes nothing.
    (!values.groups.trim() &&
      isLower(parseBytes, values.retentionBytes, topic.retention_groups ? null : topic.retention_bytes));
  return [
    deletes && "Records beyond the lower retention limit will be deleted, also those that no group has read.",
    values.groups.trim() &&
      !topic.retention_groups &&
      "Records that the named groups have finished will be deleted, also if other groups have not read them.",
    Number(values.partitions) > topic.partitions &&
      "Keys will move to other partitions, so a key's new records may be read before its old ones.",
    values.remote === "off" &&
      values.backup === "off" &&
      topic.backup_within_ms &&
      "The topic's backup will be deleted.",
    values.remote === "on" && !topic.remote && "Remote storage can't be turned off again.",
  ]
    .filter(Boolean)
    .join(" ");
}
