// A topic's partitions.

import * as api from "../../api/calls.js";
import { h } from "../../lib/dom.js";
import { count, duration, UNKNOWN } from "../../lib/format.js";
import { Poll } from "../../lib/poll.js";
import { href } from "../../lib/route.js";
import { badge, card, segmented, status } from "../../ui/parts.js";
import { loaded, notice } from "../../ui/states.js";
import { createRemoteTable, rowLink } from "../../ui/table.js";

/** @import { Partition } from "../../api/types.js" */

/**
 * @param {string} topic
 * @param {AbortSignal} signal
 */
export function createPartitions(topic, signal) {
  /** @type {"all" | "trouble"} */
  let scope = "all";
  const recordsLink = (/** @type {Partition} */ { partition }) =>
    rowLink(h("a.name", { href: href(["topics", topic], { partition }) }, partition));
  /** @type {import("../../ui/table.js").Column<Partition>[]} */
  const columns = [
    { title: "Partition", cell: recordsLink, sortName: "partition" },
    { title: "State", cell: stateView },
    { title: "Leader", cell: ({ leader }) => (leader ? `Node ${leader}` : UNKNOWN), sortName: "leader" },
    { title: "Replicas", kind: "fill", cell: replicasView },
    { title: "First offset", kind: "number", cell: (row) => count(row.leader ? row.log_start : null) },
    {
      title: "Next offset",
      kind: "number",
      cell: (row) => count(row.leader ? row.high_watermark : null),
      sortName: "high_watermark",
    },
  ];
  /** @type {import("../../ui/table.js").Column<Partition>} */
  const groupColumn = { title: "Raft group", kind: "number", cell: (row) => row.raft_group ?? UNKNOWN };
  /** @type {import("../../ui/table.js").Column<Partition>[]} */
  const remoteColumns = [
    { title: "First local", kind: "number", cell: (row) => count(row.remote?.local_start) },
    { title: "Next to upload", kind: "number", cell: (row) => count(row.remote?.uploaded_end) },
    { title: "Upload lag", kind: "number", cell: ({ remote }) => (remote ? duration(remote.upload_lag_ms) : UNKNOWN) },
  ];
  const none = "Every partition has a leader, and all its replicas in sync.";
  const table = createRemoteTable({ label: "Partitions", key: (row) => row.partition, columns, none }, reload);
  const query = () => ({ ...table.query(), in_trouble: String(scope === "trouble") });
  const poll = new Poll(signal, 5000, () => api.partitions(topic, query(), signal));

  function reload() {
    void poll.refresh();
  }

  return () => {
    const actions = segmented("Show", { all: "All", trouble: "In trouble" }, scope, (choice) => {
      scope = choice;
      table.rewind();
    });
    return card(
      { title: "Partitions", actions },
      loaded(poll, ({ partitions, total }) => {
        if (partitions.some((row) => row.raft_group) && !columns.includes(groupColumn)) columns.push(groupColumn);
        if (partitions.some((row) => row.remote) && !columns.includes(remoteColumns[0])) columns.push(...remoteColumns);
        const [failure] = partitions.flatMap((row) => row.remote?.failures ?? []);
        return [failure && notice("warning", `Remote storage: ${failure.message}`), table.view(partitions, total)];
      }),
    );
  };
}

/** @param {Partition} partition */
function stateView(partition) {
  if (!partition.leader) return status("bad", "No leader");
  if (partition.moving_to.length > 0) return status("neutral", `Moving to ${partition.moving_to.join(", ")}`);
  if (partition.in_sync.length < partition.replicas.length) return status("warning", "Under-replicated");
  if (partition.remote?.failures.length) return status("warning", "Remote storage fails");
  if (partition.remote?.reads_source) return status("neutral", "Reads the restore's source");
  return status("good", partition.asleep ? "Asleep" : "In sync");
}

/** @param {Partition} partition */
function replicasView({ replicas, in_sync: inSync }) {
  return h(
    "span.badges",
    replicas.map((node) => (inSync.includes(node) ? badge("neutral", node) : badge("warning", `${node} not in sync`))),
  );
}
