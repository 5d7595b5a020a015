// The page of one consumer group: its lag over time, its members and its partitions.

import * as api from "../../api/calls.js";
import { HISTORY_SECONDS } from "../../api/cluster-watch.js";
import { visible } from "../../lib/bytes.js";
import { groupBy, sum } from "../../lib/collections.js";
import { h } from "../../lib/dom.js";
import { count, duration, plural, rate, short, UNKNOWN } from "../../lib/format.js";
import { Poll } from "../../lib/poll.js";
import { button, card, link, muted, pageHeader, series, stats } from "../../ui/parts.js";
import { createPlot } from "../../ui/plot.js";
import { loaded, notice, sentence } from "../../ui/states.js";
import { createRemoteTable, createTable } from "../../ui/table.js";
import { failuresView, isBehind, policyBadges } from "../traffic.js";
import { openDeleteGroup, openReset } from "./actions.js";
import { pauseButton, pauseNotice } from "./pause.js";
import { QUEUE_PARTITION_COLUMNS, queueTotals, queueWarnings, WORKER_COLUMNS } from "./queue.js";
import { createScheduled } from "./scheduled.js";
import { createQueueSettings } from "./settings.js";
import { createStuck } from "./stuck.js";

/**
 * @import { FlowGroup, Group, GroupPartition, Member } from "../../api/types.js"
 * @import { Column } from "../../ui/table.js"
 */

const memberName = (/** @type {Member} */ { id, name }) => (name ? visible(name) : `Member ${id}`);

/** @type {Column<Member>[]} */
const MEMBER_COLUMNS = [
  { title: "Member", cell: (row) => h("span.name", memberName(row)), sortBy: memberName },
  { title: "Client", cell: clientView },
  { title: "Topics", kind: "fill", cell: (row) => series(row.topics.map((topic) => link("topics", topic))) },
  { title: "Partitions", kind: "number", cell: (row) => count(row.partitions), sortBy: (row) => row.partitions },
  { title: "Silent for", kind: "number", cell: (row) => duration(row.silent_ms) },
  { title: "Session timeout", kind: "number", cell: (row) => duration(row.session_timeout_ms) },
];

/** @type {Column<GroupPartition & { owner?: string }>[]} */
const PARTITION_COLUMNS = [
  { title: "Topic", cell: ({ topic, partition }) => link("topics", topic, { partition }) },
  { title: "Partition", kind: "number", cell: (row) => row.partition },
  { title: "Owner", kind: "fill", cell: (row) => row.owner ?? muted("none"), sortName: "member" },
  { title: "Committed", kind: "number", cell: (row) => count(row.committed) },
  { title: "Next offset", kind: "number", cell: (row) => count(row.high_watermark) },
  { title: "Lag", kind: "number", cell: (row) => count(row.lag), sortName: "lag" },
  { title: "Behind by", kind: "number", cell: ({ behind_seconds: age }) => duration(age ? age * 1000 : null) },
];

/** @type {import("../index.js").PageFactory} */
export function groupPage({ path: [, name] }, signal) {
  const flow = new Poll(signal, 2000, () => api.flow({ group: name, history: HISTORY_SECONDS }, signal));
  const lagPlot = createPlot({ title: "Lag", lines: ["Records"], format: short });
  const ratePlot = createPlot({ title: "Finished", lines: ["Records"], format: rate });
  const membersTable = createTable({
    label: "Members",
    key: ({ id }) => id,
    columns: MEMBER_COLUMNS,
    none: "No member is running. The group keeps its offsets.",
  });
  const workersTable = createTable({
    label: "Workers",
    key: ({ id }) => id,
    columns: WORKER_COLUMNS,
    none: "No worker has a session. Those that pull over HTTP are not listed.",
  });
  const [groupTable, queueTable] = [PARTITION_COLUMNS, QUEUE_PARTITION_COLUMNS].map((columns) =>
    partitionsTable(columns, reload),
  );
  const stuck = createStuck(signal, reload);
  const scheduled = createScheduled(signal);
  let table = groupTable;
  /** @type {ReturnType<typeof createQueueSettings> | undefined} */
  let settings;
  const poll = new Poll(signal, 2000, () => api.group(name, table.query(), signal));

  function reload() {
    void poll.refresh();
  }

  /** @param {Group} group */
  function content(group) {
    const { groups: edges, time_ms: now } = flow.value ?? { groups: [], time_ms: 0 };
    const owners = new Map(group.members.map((member) => [member.id, memberName(member)]));
    const partitions = group.partitions.map((row) => ({ ...row, owner: owners.get(row.member ?? "") }));
    const policies = new Map(edges.flatMap((edge) => edge.policies).map((policy) => [policy.name, policy]));
    const [queue, actions] = [group.queue, policyBadges([...policies.values()])];
    table = queue ? queueTable : groupTable;
    return [
      pauseNotice(group),
      warnings(group),
      queue ? [queueWarnings(queue), queueTotals(queue, edges)] : totals(group, edges),
      stuck(group),
      h("div.columns", lagPlot(samples(edges, "lag"), now), ratePlot(samples(edges, "records_per_second"), now)),
      queue
        ? card({ title: "Workers", actions }, workersTable(queue.workers))
        : card({ title: "Members", actions }, membersTable(group.members)),
      card({ title: "Partitions" }, table.view(partitions, group.total)),
      scheduled(group),
      queue && (settings ??= createQueueSettings(name, signal))(),
    ];
  }

  function view() {
    const group = poll.value;
    return [
      pageHeader(
        { title: name, parent: ["Groups", "groups"], summary: group && summary(group) },
        group && button("Delete", () => openDeleteGroup(group), { class: "destructive" }),
        group && button("Reset offsets", () => openReset(group, reload)),
        group && pauseButton(group, reload),
      ),
      loaded(poll, content),
    ];
  }
  return { title: name, view };
}

/**
 * @param {typeof PARTITION_COLUMNS} columns
 * @param {() => void} reload
 */
function partitionsTable(columns, reload) {
  const none = "The group has not read anything yet.";
  return createRemoteTable(
    { label: "Partitions", key: (row) => `${row.topic}/${row.partition}`, columns, none },
    reload,
  );
}

/** @param {Group} group */
function summary({ topics, kafka, queue, filter }) {
  const parts = [
    queue && "Queue",
    topics.length > 0 && ["Reads ", series(topics.map((topic) => link("topics", topic)))],
    filter?.expression && `filter: ${visible(filter.expression)}`,
    kafka && `Kafka's ${kafka.protocol} protocol: ${kafka.state}`,
    kafka?.protocol_type && `type: ${visible(kafka.protocol_type)}`,
    kafka?.assignor && `assignor: ${visible(kafka.assignor)}`,
  ];
  return parts.filter(Boolean).map((part, at) => [at > 0 && " · ", part]);
}

/** @param {Member} member */
function clientView({ kafka, version }) {
  if (!kafka) return version ? `Version ${visible(version)}` : muted(UNKNOWN);
  const title = `Member id: ${visible(kafka.member_id)}`;
  return h("span.name", { title }, visible(kafka.client_id), muted(visible(kafka.client_host)));
}

/** @param {Group} group */
function warnings({ canary, filter, removed_records: removed, unavailable }) {
  const waiting = filter?.waiting_members.length;
  return [
    waiting ? notice("warning", `The group's filter has changed, and leaves ${plural(waiting, "member")} idle.`) : null,
    unavailable &&
      notice(
        "warning",
        `A dependency is unavailable for ${plural(unavailable.records, "record")}, which uses up no delivery.`,
        unavailable.reason && ` A handler says: ${visible(unavailable.reason)}`,
      ),
    removed ? notice("bad", `Retention has removed ${plural(removed, "record")} before this group read them.`) : null,
    canary &&
      notice(
        canary.state === "active" ? "neutral" : "warning",
        sentence(canary.summary),
        " ",
        link("policies", canary.policy),
      ),
  ];
}

/**
 * @param {Group} group
 * @param {FlowGroup[]} edges
 */
function totals({ lag, delayed, behind_seconds: seconds, members, total }, edges) {
  const oldest = Number(seconds);
  const notes = [
    oldest >= 1 && `${duration(oldest * 1000)} behind`,
    Number(delayed) > 0 && `${count(delayed)} more not yet due`,
  ];
  const letters = [...new Set(edges.flatMap((edge) => edge.dead_letter_topic ?? []))];
  return stats([
    {
      label: "Lag",
      value: count(lag),
      note: notes.filter(Boolean).join(", "),
      tone: edges.some(isBehind) && "warning",
    },
    { label: "Finished", value: rate(sum(edges, (edge) => edge.records_per_second)) },
    {
      label: "Failures",
      value: failuresView(edges),
      note: series(
        letters.map((topic) => link("dead-letters", topic)),
        1,
      ),
    },
    { label: "Members", value: count(members.length), note: `for ${plural(total, "partition")}` },
  ]);
}

/**
 * The sum over the group's topics.
 * @param {FlowGroup[]} edges
 * @param {"lag" | "records_per_second"} name
 */
function samples(edges, name) {
  const times = groupBy(
    edges.flatMap((edge) => edge.history ?? []),
    (point) => point.time_ms,
  );
  const sums = [...times].map(([time, points]) => ({ time, values: [sum(points, (point) => point[name])] }));
  return sums.sort((a, b) => a.time - b.time);
}
