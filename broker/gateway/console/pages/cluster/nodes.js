// The table of nodes.

import { h } from "../../lib/dom.js";
import { bytes, count, duration, rate, UNKNOWN } from "../../lib/format.js";
import { badge, meter, muted, status } from "../../ui/parts.js";
import { createTable } from "../../ui/table.js";

/**
 * @import { Cluster, ClusterNode } from "../../api/types.js"
 * @typedef {ClusterNode & { leadsCatalog: boolean }} Row
 */

/** A disk that is fuller is marked before the node refuses publishes. */
const DISK_WARNING_SHARE = 0.9;

export function createNodesTable() {
  /** @type {import("../../ui/table.js").Column<Row>[]} */
  const columns = [
    { title: "Node", cell: ({ id }) => h("strong", id), sortBy: ({ id }) => id },
    { title: "State", cell: stateView },
    { title: "Address", kind: "fill", cell: addressView },
    { title: "Version", cell: ({ version }) => version || UNKNOWN },
    { title: "Leaders", kind: "number", cell: ({ leaders }) => count(leaders), sortBy: ({ leaders }) => leaders },
    { title: "Replicas", kind: "number", cell: ({ replicas }) => count(replicas), sortBy: ({ replicas }) => replicas },
    { title: "Published", kind: "number", cell: ({ rates }) => rate(rates?.records_per_second) },
    { title: "Latency p99", kind: "number", cell: ({ rates }) => duration(rates?.latency_p99_ms) },
    { title: "Disk", cell: diskView, sortBy: ({ disk }) => disk?.free_bytes ?? 0 },
  ];
  const table = createTable({ label: "Nodes", key: ({ id }) => id, columns });
  return (/** @type {Cluster} */ { nodes, catalog_leader: leader }) =>
    table(nodes.map((node) => ({ ...node, leadsCatalog: node.id === leader })));
}

/** @param {Row} node */
function stateView({ alive, stalled, draining, ready }) {
  if (!alive) return status("bad", "Down");
  if (stalled) return status("bad", "Stalled");
  if (draining) return status("neutral", "Draining");
  return ready === false ? status("warning", "Not ready") : status("good", "Up");
}

/** @param {Row} node */
function addressView({ address, rack, leadsCatalog }) {
  return [address, rack && muted(` in rack ${rack}`), " ", leadsCatalog && badge("neutral", "catalog leader")];
}

/** @param {Row} node */
function diskView({ disk }) {
  if (!disk) return UNKNOWN;
  const used = 1 - disk.free_bytes / disk.total_bytes;
  const tone = disk.low ? "bad" : used > DISK_WARNING_SHARE ? "warning" : "neutral";
  return [meter(used, tone), `${bytes(disk.free_bytes)} free`, muted(` of ${bytes(disk.total_bytes)}`)];
}
