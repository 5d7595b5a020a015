// The producers, groups and principals of a topic.

import { visible } from "../../lib/bytes.js";
import { compareNames } from "../../lib/collections.js";
import { h } from "../../lib/dom.js";
import { bytes, duration, rate, UNKNOWN } from "../../lib/format.js";
import { card, link, muted } from "../../ui/parts.js";
import { loaded } from "../../ui/states.js";
import { createTable, rowLink } from "../../ui/table.js";
import { producerId } from "../flow/graph.js";
import { failuresView, lagView, policyBadges, producerName, producerNote } from "../traffic.js";

/**
 * @import { Flow, FlowGroup, FlowPrincipal, FlowProducer } from "../../api/types.js"
 * @import { Column } from "../../ui/table.js"
 */

/** @type {Column<FlowProducer>[]} */
const PRODUCER_COLUMNS = [
  {
    title: "Producer",
    kind: "fill",
    cell: (row) => [h("span.name", producerName(row)), " ", muted(producerNote(row))],
  },
  { title: "Policies", cell: (row) => policyBadges(row.policies) },
  { title: "Last failure", cell: (row) => muted(row.last_failure ?? UNKNOWN) },
  {
    title: "Published",
    kind: "number",
    cell: (row) => rate(row.records_per_second),
    sortBy: (row) => row.records_per_second,
  },
  {
    title: "Bytes",
    kind: "number",
    cell: (row) => `${bytes(row.bytes_per_second)}/s`,
    sortBy: (row) => row.bytes_per_second,
  },
  { title: "Throttled", kind: "number", cell: (row) => rate(row.throttled_per_second) },
  { title: "Failures", kind: "number", cell: (row) => failuresView([row]) },
];

/** @type {Column<FlowGroup>[]} */
const GROUP_COLUMNS = [
  { title: "Group", kind: "fill", cell: (row) => rowLink(link("groups", row.group)) },
  { title: "Policies", cell: (row) => policyBadges(row.policies) },
  { title: "Members", kind: "number", cell: (row) => row.members },
  {
    title: "Finished",
    kind: "number",
    cell: (row) => rate(row.records_per_second),
    sortBy: (row) => row.records_per_second,
  },
  { title: "Lag", kind: "number", cell: (row) => lagView([row]), sortBy: (row) => Number(row.lag) },
  { title: "Behind by", kind: "number", cell: ({ behind_seconds: age }) => duration(age ? age * 1000 : null) },
  { title: "Failures", kind: "number", cell: (row) => failuresView([row]) },
];

/** @type {Column<FlowPrincipal>[]} */
const PRINCIPAL_COLUMNS = [
  { title: "Principal", kind: "fill", cell: (row) => h("span.name", visible(row.principal)) },
  { title: "Published", kind: "number", cell: (row) => rate(row.records_per_second) },
  { title: "Bytes in", kind: "number", cell: (row) => `${bytes(row.bytes_per_second)}/s` },
  { title: "Read", kind: "number", cell: (row) => rate(row.read_records_per_second) },
  { title: "Bytes out", kind: "number", cell: (row) => `${bytes(row.read_bytes_per_second)}/s` },
];

/** @param {import("../../lib/poll.js").Poll<Flow>} flow */
export function createClients(flow) {
  const producersTable = createTable({
    label: "Producers",
    key: producerId,
    columns: PRODUCER_COLUMNS,
    none: "Nothing has published in the last minute.",
  });
  const groupsTable = createTable({
    label: "Groups",
    key: (row) => row.group,
    columns: GROUP_COLUMNS,
    none: "No group reads this topic.",
  });
  const principalsTable = createTable({ label: "Principals", key: (row) => row.principal, columns: PRINCIPAL_COLUMNS });
  return () =>
    loaded(flow, ({ producers, groups, principals = [] }) => [
      card(
        { title: "Producers" },
        producersTable(producers.toSorted((a, b) => compareNames(producerId(a), producerId(b)))),
      ),
      card({ title: "Groups" }, groupsTable(groups.toSorted((a, b) => compareNames(a.group, b.group)))),
      principals.some((row) => row.principal !== "anonymous") &&
        card(
          { title: "Principals" },
          principalsTable(principals.toSorted((a, b) => compareNames(a.principal, b.principal))),
        ),
    ]);
}
