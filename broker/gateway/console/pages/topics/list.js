// The list of topics.

import * as api from "../../api/calls.js";
import { groupBy, matches, sum } from "../../lib/collections.js";
import { h } from "../../lib/dom.js";
import { count, plural, rate, short, UNKNOWN } from "../../lib/format.js";
import { Poll } from "../../lib/poll.js";
import { searchBox } from "../../ui/form.js";
import { icon } from "../../ui/icons.js";
import { badge, button, link, muted, pageHeader } from "../../ui/parts.js";
import { emptyList, loaded } from "../../ui/states.js";
import { createTable, rowLink } from "../../ui/table.js";
import { isHeldBack, lagView } from "../traffic.js";
import { openCreateTopic, retention } from "./settings.js";
import { sizeText } from "./stored.js";
import { trashCard } from "./trash.js";

/**
 * @import { FlowGroup, FlowTopic, Topic } from "../../api/types.js"
 * @typedef {Topic & { traffic?: FlowTopic, groups: FlowGroup[] }} Row
 */

/** @type {import("../../ui/table.js").Column<Row>[]} */
const COLUMNS = [
  { title: "Topic", kind: "fill", cell: nameView, sortBy: ({ name }) => name },
  { title: "Partitions", kind: "number", cell: (row) => count(row.partitions), sortBy: (row) => row.partitions },
  { title: "Replicas", kind: "number", cell: (row) => row.replicas },
  {
    title: "Size",
    kind: "number",
    cell: (row) => sizeText(row.traffic),
    sortBy: (row) => Number(row.traffic?.size.local_bytes ?? 0),
  },
  { title: "Retention", cell: (row) => muted(retention(row)) },
  rateColumn("Published", "records_per_second"),
  rateColumn("Read", "read_records_per_second"),
  { title: "Groups", kind: "number", cell: (row) => short(row.groups.length), sortBy: (row) => row.groups.length },
  {
    title: "Lag",
    kind: "number",
    cell: (row) => lagView(row.groups),
    sortBy: (row) => sum(row.groups, ({ lag }) => lag),
  },
];

/** @type {import("../index.js").PageFactory} */
export function topicsPage({ query }, signal) {
  const state = { search: query.get("search") ?? "" };
  const topics = new Poll(signal, 3000, () => api.topics(signal));
  const flow = new Poll(signal, 2000, () => api.flow({}, signal));
  const table = createTable({ label: "Topics", key: ({ name }) => name, columns: COLUMNS });
  // Most users have nothing in the trash, so it is polled only on request.
  /** @type {ReturnType<typeof trashCard> | undefined} */
  let trash;
  const showTrash = () => (trash = trashCard(signal, () => topics.refresh()));

  /** @param {Topic[]} all */
  function content(all) {
    if (all.length === 0) return emptyList("topic", "topics", "A topic stores records. Create one to publish to it.");
    const traffic = new Map(flow.value?.topics.map((topic) => [topic.name, topic]));
    const groups = groupBy(flow.value?.groups ?? [], ({ topic }) => topic);
    const found = all.filter(({ name }) => matches(state.search, name));
    return table(
      found.map((topic) => ({ ...topic, traffic: traffic.get(topic.name), groups: groups.get(topic.name) ?? [] })),
    );
  }

  const summary = (/** @type {Topic[]} */ all) =>
    `${plural(all.length, "topic")} with ${plural(
      sum(all, ({ partitions }) => partitions),
      "partition",
    )}`;
  const view = () => [
    pageHeader(
      { title: "Topics", summary: topics.value && summary(topics.value) },
      searchBox(state, "Find a topic"),
      !trash && button("Show trash", showTrash),
      button([icon("add"), "Create topic"], openCreateTopic, { class: "primary" }),
    ),
    trash?.(),
    h("div.card", loaded(topics, content)),
  ];
  return { title: "Topics", view };
}

/** @param {Row} row */
function nameView({ name, traffic }) {
  const leaderless = traffic?.leaderless ?? 0;
  return [
    rowLink(link("topics", name)),
    " ",
    leaderless > 0 && badge("bad", `${count(leaderless)} without a leader`),
    isHeldBack(traffic) && badge("warning", "held back"),
  ];
}

/**
 * @param {string} title
 * @param {"records_per_second" | "read_records_per_second"} name
 * @returns {import("../../ui/table.js").Column<Row>}
 */
function rateColumn(title, name) {
  const cell = (/** @type {Row} */ { traffic }) =>
    traffic?.[name] ? rate(traffic[name]) : muted(traffic ? "idle" : UNKNOWN);
  return { title, kind: "number", cell, sortBy: ({ traffic }) => traffic?.[name] ?? 0 };
}
