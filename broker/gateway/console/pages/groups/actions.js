// The dialogs that reset a group's offsets and that delete it, and the report of an action's outcome.

import * as api from "../../api/calls.js";
import { visible } from "../../lib/bytes.js";
import { h } from "../../lib/dom.js";
import { count, parseOffset, plural } from "../../lib/format.js";
import { navigate } from "../../lib/route.js";
import { openDialog } from "../../ui/dialog.js";
import { input, labelled, select } from "../../ui/form.js";
import { notice, sentence } from "../../ui/states.js";
import { createTable } from "../../ui/table.js";
import { toast } from "../../ui/toast.js";

/**
 * @import { Group, GroupPartition, Position } from "../../api/types.js"
 * @typedef {Position & { committed: GroupPartition["committed"] }} Move
 */

/** @type {[string, string][]} */
const POSITIONS = [
  ["earliest", "The earliest record"],
  ["latest", "The end"],
  ["time", "A time"],
  ["offset", "An offset"],
];

/** @type {import("../../ui/table.js").Column<Move>[]} */
const MOVE_COLUMNS = [
  { title: "Partition", kind: "fill", cell: ({ topic, partition }) => `${topic}/${partition}` },
  { title: "Committed now", kind: "number", cell: ({ committed }) => count(committed) },
  { title: "After the reset", kind: "number", cell: ({ offset }) => count(offset) },
];

/**
 * Asks for the position, and then shows what a dry run finds before it changes anything.
 * @param {Group} group
 * @param {() => unknown} onReset
 */
export function openReset(group, onReset) {
  const values = { to: "earliest", time: "", offset: "", topic: "", partition: "" };
  /** @type {[string, string][]} */
  const topics = group.topics.map((topic) => [topic, topic]);
  const body = () => [
    h(
      "div.fields",
      labelled("Reset to", select(values, "to", POSITIONS)),
      values.to === "time" &&
        labelled("Local time", input(values, "time", { type: "datetime-local", step: 1, required: true })),
      values.to === "offset" && labelled("Offset", input(values, "offset", { inputmode: "numeric", required: true })),
    ),
    h(
      "div.fields",
      labelled("Topic", select(values, "topic", [["", "All"], ...topics])),
      labelled("Partition", input(values, "partition", { type: "number", min: 0, placeholder: "All" })),
    ),
  ];
  const position = () => {
    if (values.to === "time") return new Date(values.time).toISOString();
    return values.to === "offset" ? String(parseOffset(values.offset)) : values.to;
  };
  const run = async () => {
    const reset = {
      to: position(),
      topics: values.topic ? [values.topic] : undefined,
      partition: values.partition === "" ? null : Number(values.partition),
      // Only members that the user is warned of are interrupted.
      force: group.members.length > 0,
    };
    const plan = await api.resetGroup(group.group, { ...reset, dry_run: true });
    const partitions = await api.groupPartitions(group.group);
    const confirmed = plan.offsets.map((position) => ({ ...position, offset: BigInt(position.offset) }));
    const apply = () => api.resetGroup(group.group, { ...reset, confirmed }).then(onReset);
    confirmReset({ ...group, partitions }, plan, apply);
  };
  openDialog({ title: `Reset the offsets of ${visible(group.group)}`, body, submit: { label: "Review", run } });
}

/**
 * @param {Group} group
 * @param {{ offsets: Position[], skipped: number, repeated: number, warnings: string[] }} plan
 * @param {() => Promise<unknown>} reset
 */
function confirmReset({ group, members, partitions }, { offsets, skipped, repeated, warnings }, reset) {
  const key = (/** @type {Move | Position | GroupPartition} */ { topic, partition }) => `${topic}/${partition}`;
  const committed = new Map(partitions.map((row) => [key(row), row.committed]));
  const moves = offsets.map((position) => ({ ...position, committed: committed.get(key(position)) ?? null }));
  const table = createTable({ label: "New offsets", key, columns: MOVE_COLUMNS });
  const body = () => [
    table(moves),
    skipped > 0 && notice("bad", `The group will skip about ${count(skipped)} of its records, and never get them.`),
    repeated > 0 && notice("warning", `The group will get about ${count(repeated)} of its records again.`),
    members.length > 0 && notice("warning", `Its ${plural(members.length, "member")} will restart at the new offsets.`),
    warnings.map((text) => notice("warning", sentence(visible(text)))),
  ];
  const run = () => reset().then(() => toast(`Reset ${plural(offsets.length, "offset")}.`));
  openDialog({ title: `Reset ${visible(group)}?`, body, submit: { label: "Reset offsets", run, isDestructive: true } });
}

/** @param {Group} group */
export function openDeleteGroup({ group, members, lag, delayed }) {
  const unfinished = Number(lag) + Number(delayed ?? 0);
  const body = () => [
    h("p", "This deletes the group's offsets and waiting replays, and can't be undone. Other records stay."),
    unfinished > 0 && notice("warning", `It has not finished ${count(unfinished)} of its records.`),
    members.length > 0 &&
      notice("warning", `It has ${plural(members.length, "member")}. Only a group without members can be deleted.`),
  ];
  const run = async () => {
    const { deleted_replays: replays } = await api.deleteGroup(group);
    toast(`Deleted the group ${visible(group)}${replays ? ` and ${plural(replays, "waiting replay")}` : ""}.`);
    navigate(["groups"]);
  };
  openDialog({ title: `Delete ${visible(group)}?`, body, submit: { label: "Delete group", run, isDestructive: true } });
}

/**
 * Warnings get a dialog, because a toast disappears before they are read.
 * @param {string} outcome
 * @param {string[]} warnings
 */
export function reportOutcome(outcome, warnings) {
  if (warnings.length === 0) toast(outcome);
  else openDialog({ title: outcome, body: () => warnings.map((text) => notice("warning", sentence(visible(text)))) });
}
