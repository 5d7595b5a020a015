// The partitions that are being moved, and why.

import { h } from "../../lib/dom.js";
import { count, plural, UNKNOWN } from "../../lib/format.js";
import { card, link, meter, muted } from "../../ui/parts.js";
import { createTable, rowLink } from "../../ui/table.js";

/** @import { Cluster } from "../../api/types.js" */

/** @type {import("../../ui/table.js").Column<Cluster["moves"][number]>[]} */
const COLUMNS = [
  { title: "Topic", cell: ({ topic }) => rowLink(link("topics", topic, { tab: "partitions" })) },
  { title: "Partition", kind: "number", cell: ({ partition }) => partition },
  { title: "From nodes", cell: ({ from }) => from.join(", ") },
  { title: "To nodes", cell: ({ to }) => to.join(", ") },
  {
    title: "Reason",
    kind: "fill",
    cell: ({ reason }) => (reason ? h("span", { title: reason }, reason) : muted(UNKNOWN)),
  },
];

export function createMoves() {
  const table = createTable({
    label: "Moves",
    none: "No partition is moving now.",
    key: ({ topic, partition }) => `${topic}/${partition}`,
    columns: COLUMNS,
  });
  return (/** @type {Cluster} */ cluster) => card({ title: "Moves", actions: progress(cluster) }, table(cluster.moves));
}

/** @param {Cluster} cluster */
function progress({ rebalance, moving }) {
  if (!rebalance) return moving > 0 && muted(`${plural(moving, "partition")} moving`);
  const total = rebalance.done + rebalance.moving + rebalance.waiting;
  return muted([
    meter(rebalance.done / Math.max(total, 1)),
    `Rebalance: ${count(rebalance.done)} of ${plural(total, "move")} done`,
  ]);
}
