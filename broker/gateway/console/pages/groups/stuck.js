// Says why a group's oldest records are unfinished, and lets the user skip one.

import * as api from "../../api/calls.js";
import { Action } from "../../lib/action.js";
import { visible } from "../../lib/bytes.js";
import { h } from "../../lib/dom.js";
import { duration, plural } from "../../lib/format.js";
import { Poll } from "../../lib/poll.js";
import { href } from "../../lib/route.js";
import { openDialog } from "../../ui/dialog.js";
import { button, card, muted } from "../../ui/parts.js";
import { errorNotice, loaded, notice, sentence } from "../../ui/states.js";
import { positionName } from "../records/record.js";
import { reasonView, recordNotice, stateBadge } from "../records/why.js";
import { BEHIND_SECONDS } from "../traffic.js";
import { reportOutcome } from "./actions.js";

/**
 * @import { Group, GroupPartition, Position, Why } from "../../api/types.js"
 * @typedef {{ position: Position, seconds: number, why: Why }} Explained
 */

/** Each `why` asks members and may read dead letters, so the page asks about few partitions, and rarely. */
const PARTITIONS_MAX = 3;
const POLL_MS = 10_000;
/** The oldest unfinished offset may hold nothing to deliver. At most this many such offsets are passed over. */
const GAP_MAX = 5;
const GAPS = ["marker", "aborted", "removed_by_compaction"];
/** A record in one of these states holds nothing up, so the card does not offer to skip it. */
const NOT_STUCK = ["delayed", "done", "dead_letter"];

/** @param {Group | GroupPartition} progress */
const age = (progress) => progress.behind_seconds ?? 0;
const isOverdue = (/** @type {Group | GroupPartition} */ progress) => age(progress) >= BEHIND_SECONDS;

/**
 * @param {AbortSignal} signal
 * @param {() => unknown} onSkipped
 * @returns {(group: Group) => import("../../lib/dom.js").Child}
 */
export function createStuck(signal, onSkipped) {
  const dryRun = new Action();
  /** @type {Group} */
  let group;
  /** @type {Poll<{ records: Explained[], partitions: number }> | undefined} */
  let poll;

  function reload() {
    void poll?.refresh();
    onSkipped();
  }

  /** @param {Explained} record */
  function recordView({ position, seconds, why }) {
    const { topic, partition, offset } = position;
    const delivery = why.groups.find((found) => found.group === group.group);
    const skip = () => dryRun.run(() => openSkip(group, position, reload));
    const canSkip = why.record === "stored" && !NOT_STUCK.includes(delivery?.state ?? "");
    return h(
      "li",
      { key: positionName(position) },
      h(
        "div.spread",
        h(
          "div.actions",
          h("a.name", { href: href(["topics", topic], { from: "offset", partition, offset }) }, positionName(position)),
          delivery && stateBadge(delivery),
          muted(`${duration(seconds * 1000)} behind`),
        ),
        canSkip && button("Skip", skip, { class: "small destructive" }),
      ),
      recordNotice(why),
      delivery && reasonView(delivery),
      why.unknown.map((text) => h("small", sentence(text))),
    );
  }

  return (latest) => {
    const hasChanged = poll && (isOverdue(latest) !== isOverdue(group) || latest.pause?.policy !== group.pause?.policy);
    group = latest;
    if (hasChanged) void poll?.refresh();
    if (!isOverdue(group)) return null;

    poll ??= new Poll(signal, POLL_MS, () => explainOldest(group, signal));
    const actions = poll.value && muted(`Behind in ${plural(poll.value.partitions, "partition")}`);
    return card(
      { title: "Oldest unfinished records", actions },
      errorNotice(dryRun.error),
      loaded(poll, ({ records, partitions }) =>
        records.length === 0 && partitions > 0
          ? muted("Scheduled records have become due, and wait for a member to read them.")
          : h("ul.rows", records.map(recordView)),
      ),
    );
  };
}

/**
 * @param {Group} group
 * @param {AbortSignal} signal
 */
async function explainOldest(group, signal) {
  // `group` has only the page of partitions that its table shows.
  const partitions = isOverdue(group) ? await api.groupPartitions(group.group) : [];
  const overdue = partitions.filter(isOverdue).sort((a, b) => age(b) - age(a));
  const named = overdue.filter((row) => row.oldest_due !== null).slice(0, PARTITIONS_MAX);
  const records = await Promise.all(named.map((row) => explain(group.group, row, signal)));
  return { records, partitions: overdue.length };
}

/**
 * Explains the oldest due record of a partition. The record at the committed offset may be one that is scheduled.
 * @param {string} group
 * @param {GroupPartition} row
 * @param {AbortSignal} signal
 * @returns {Promise<Explained>}
 */
async function explain(group, row, signal) {
  const first = BigInt(row.oldest_due ?? 0);

  for (let offset = first; ; offset++) {
    const position = { topic: row.topic, partition: row.partition, offset: String(offset) };
    const why = await api.why(position, signal, group);
    if (!GAPS.includes(why.record) || offset - first >= GAP_MAX) return { position, seconds: age(row), why };
  }
}

/**
 * Shows what a dry run finds, and asks for confirmation.
 * @param {Group} group
 * @param {Position} position
 * @param {() => unknown} onSkipped
 */
async function openSkip({ group, kafka, queue, members }, position, onSkipped) {
  const name = positionName(position);
  // Only members that the user is warned of are interrupted.
  const force = Boolean(kafka) && !queue && members.length > 0;
  const skip = { ...position, offset: BigInt(position.offset), force };
  const plan = await api.skipRecord(group, { ...skip, dry_run: true });

  const body = () => [
    h("p", `The group ${visible(group)} gives up this record, without a dead letter. The record stays in its topic.`),
    !plan.skipped && notice("neutral", "The group has already finished this record."),
    force && notice("warning", `The group's ${plural(members.length, "member")} will rejoin.`),
    plan.warnings.map((text) => notice("warning", sentence(visible(text)))),
  ];
  const run = async () => {
    const { skipped, warnings } = await api.skipRecord(group, skip);
    const unseen = warnings.filter((text) => !plan.warnings.includes(text));
    reportOutcome(skipped ? `Skipped ${name}.` : `${name} was already finished.`, unseen);
    onSkipped();
  };
  openDialog({ title: `Skip ${name}?`, body, submit: { label: "Skip record", run, isDestructive: true } });
}
