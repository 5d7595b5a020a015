// The list of dead-letter topics. Counting reads them, so it is not polled.

import * as api from "../../api/calls.js";
import { h } from "../../lib/dom.js";
import { clock, count, dateTime } from "../../lib/format.js";
import { Poll } from "../../lib/poll.js";
import { button, link, muted, pageHeader, series } from "../../ui/parts.js";
import { empty, loaded } from "../../ui/states.js";
import { createTable, rowLink } from "../../ui/table.js";

/** @import { DeadLetterTopic } from "../../api/types.js" */

const waiting = (/** @type {DeadLetterTopic} */ { letters, replayed, discarded }) => letters - replayed - discarded;
const newest = (/** @type {DeadLetterTopic} */ { groups }) =>
  Math.max(0, ...groups.map((group) => Number(group.newest)));

/** @type {import("../../ui/table.js").Column<DeadLetterTopic>[]} */
const COLUMNS = [
  { title: "Topic", cell: (row) => rowLink(link("dead-letters", row.topic)), sortBy: (row) => row.topic },
  {
    title: "Given up by",
    kind: "fill",
    cell: (row) => series([...new Set(row.groups.map(({ group }) => group))].map((name) => link("groups", name))),
  },
  { title: "Newest", cell: (row) => muted(dateTime(newest(row) || null)), sortBy: newest },
  { title: "Waiting", kind: "number", cell: waitingView, sortBy: waiting },
  { title: "Replayed", kind: "number", cell: (row) => count(row.replayed), sortBy: (row) => row.replayed },
  { title: "Discarded", kind: "number", cell: (row) => count(row.discarded), sortBy: (row) => row.discarded },
];

/** @type {import("../index.js").PageFactory} */
export function deadLetterTopicsPage(_route, signal) {
  const poll = new Poll(signal, Infinity, () => api.deadLetterTopics(signal));
  const table = createTable({ label: "Dead-letter topics", key: (row) => row.topic, columns: COLUMNS });
  const advice = [
    "When a group gives up on a record, it goes to a dead-letter topic such as ",
    h("code", "orders.dlq"),
    ". You can read and replay it here.",
  ];
  const view = () => [
    pageHeader(
      { title: "Dead letters", summary: "Records that groups have given up on." },
      poll.value && muted(`Counted at ${clock(poll.loadedAt)}`),
      button("Refresh", () => poll.refresh()),
    ),
    h(
      "div.card",
      loaded(poll, (topics) => (topics.length > 0 ? table(topics) : empty("letter", "No dead letters", advice))),
    ),
  ];
  return { title: "Dead letters", view };
}

/** Only the newest records of a large topic are counted. @param {DeadLetterTopic} topic */
function waitingView(topic) {
  return h(
    "span",
    { class: waiting(topic) > 0 && "toned warning" },
    count(waiting(topic)),
    topic.unread > 0 && " or more",
  );
}
