// The parts of a group's page that only a queue has.

import { visible } from "../../lib/bytes.js";
import { h } from "../../lib/dom.js";
import { count, duration, plural, UNKNOWN } from "../../lib/format.js";
import { link, muted, series, stats } from "../../ui/parts.js";
import { notice } from "../../ui/states.js";

/**
 * @import { FlowGroup, GroupPartition, Queue, QueueCounts, QueueWorker } from "../../api/types.js"
 * @import { Column } from "../../ui/table.js"
 */

const workerName = (/** @type {QueueWorker} */ { id, name }) => visible(name ?? id);

/** @type {Column<QueueWorker>[]} */
export const WORKER_COLUMNS = [
  { title: "Worker", cell: (row) => h("span.name", { title: visible(row.id) }, workerName(row)), sortBy: workerName },
  { title: "Host", cell: (row) => visible(row.host) || muted(UNKNOWN) },
  { title: "Topics", kind: "fill", cell: (row) => series(row.topics.map((topic) => link("topics", topic))) },
];

/** @type {Column<GroupPartition>[]} */
export const QUEUE_PARTITION_COLUMNS = [
  { title: "Topic", kind: "fill", cell: ({ topic, partition }) => link("topics", topic, { partition }) },
  { title: "Partition", kind: "number", cell: (row) => row.partition },
  { title: "Committed", kind: "number", cell: (row) => count(row.committed) },
  { title: "Waiting", kind: "number", cell: (row) => count(row.queue?.waiting) },
  { title: "Leased", kind: "number", cell: (row) => count(row.queue?.leased) },
  { title: "Delayed", kind: "number", cell: (row) => count(row.queue?.delayed) },
  { title: "Dead", kind: "number", cell: (row) => count(row.queue?.dead_letters) },
  { title: "Oldest", kind: "number", cell: (row) => age(row.queue) },
];

/** @param {QueueCounts | null} counts */
function age(counts) {
  const seconds = counts?.oldest_seconds;
  return duration(typeof seconds === "number" ? seconds * 1000 : null);
}

/** @param {Queue} queue */
export function queueWarnings({ breaker_open: isOpen, dead_letter_error: error }) {
  return [
    isOpen && notice("warning", "The breaker is open: deliveries are paused after repeated failures."),
    error !== null && notice("bad", `Dead letters can't be stored: ${visible(error)}`),
  ];
}

/**
 * @param {Queue} queue
 * @param {FlowGroup[]} edges
 */
export function queueTotals(queue, edges) {
  const letters = [...new Set(edges.flatMap((edge) => edge.dead_letter_topic ?? []))];
  const notes = [
    Number(queue.given_up) > 0 && `${count(queue.given_up)} not stored yet`,
    Number(queue.dropped) > 0 && `${count(queue.dropped)} dropped`,
    ...letters.map((topic) => link("dead-letters", topic)),
  ];
  return stats([
    { label: "Waiting", value: count(queue.waiting) },
    { label: "Leased", value: count(queue.leased), note: `${plural(queue.workers.length, "worker")} listed` },
    { label: "Delayed", value: count(queue.delayed) },
    {
      label: "Dead",
      value: count(queue.dead_letters),
      note: series(notes.filter(Boolean), 3),
      tone: queue.dead_letter_error !== null && "bad",
    },
    { label: "Oldest", value: age(queue) },
  ]);
}
