// The scheduled records that a group or a queue gets next.

import * as api from "../../api/calls.js";
import { visible } from "../../lib/bytes.js";
import { h } from "../../lib/dom.js";
import { dateTime } from "../../lib/format.js";
import { Poll } from "../../lib/poll.js";
import { href } from "../../lib/route.js";
import { card, muted } from "../../ui/parts.js";
import { loaded } from "../../ui/states.js";
import { createTable } from "../../ui/table.js";
import { positionName } from "../records/record.js";

/**
 * @import { Group, ScheduledRecord } from "../../api/types.js"
 * @import { Column } from "../../ui/table.js"
 */

/** Each key costs the read of a record, so the card lists few records, and rarely. */
const RECORDS_MAX = 10;
const POLL_MS = 10_000;

/** @type {Column<ScheduledRecord>[]} */
const COLUMNS = [
  { title: "Due", cell: (row) => dateTime(Number(row.due_ms)) },
  { title: "Record", cell: recordLink },
  { title: "Key", kind: "fill", cell: ({ key, key_base64: binary }) => (key ? visible(key) : muted(binary ?? "none")) },
];

/**
 * @param {AbortSignal} signal
 * @returns {(group: Group) => import("../../lib/dom.js").Child}
 */
export function createScheduled(signal) {
  const none = "No record is scheduled. The delayed ones wait for a retry.";
  const table = createTable({ label: "Scheduled records", key: positionName, columns: COLUMNS, none });
  /** @type {Poll<{ records: ScheduledRecord[], next: string | null }> | undefined} */
  let poll;

  return (group) => {
    if (!Number(group.queue?.delayed ?? group.delayed ?? 0)) return null;

    poll ??= new Poll(signal, POLL_MS, () => api.scheduledRecords(group.group, RECORDS_MAX, signal));
    // The page needs only the right to the group, and the list also needs the right to read its topics.
    if (poll.error && !poll.value) return null;

    const actions = poll.value?.next && muted(`The next ${RECORDS_MAX}`);
    return card(
      { title: "Scheduled records", actions },
      loaded(poll, ({ records }) => table(records)),
    );
  };
}

/** @param {ScheduledRecord} record */
function recordLink(record) {
  const { topic, partition, offset } = record;
  const query = { from: "offset", partition, offset };
  return h("a.name", { href: href(["topics", topic], query) }, positionName(record));
}
