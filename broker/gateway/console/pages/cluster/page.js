// The Cluster page: what is in trouble, the traffic of the last minutes, the nodes and the moves.

import { sum } from "../../lib/collections.js";
import { h } from "../../lib/dom.js";
import { count, plural } from "../../lib/format.js";
import { href } from "../../lib/route.js";
import { select } from "../../ui/form.js";
import { card, muted, pageHeader, series, stats, status } from "../../ui/parts.js";
import { failure, loaded, loading, sentence } from "../../ui/states.js";
import { createMoves } from "./moves.js";
import { createNodesTable } from "./nodes.js";
import { createPlots } from "./plots.js";

/** @import { Cluster } from "../../api/types.js" */

/** What to do about each kind of problem. */
const ADVICE = new Map([
  ["quota_full", "Their topics refuse publishes until space is freed or the quota is raised."],
  ["node_down", "Start the node, or replace it if its disk is lost."],
  ["not_ready", "The node's log says more."],
  ["stalled", "It counts as down. Check its disk, or replace the node."],
  ["not_reporting", "Its rates and its disk are missing here."],
  ["disk_low", "The node refuses publishes. Enlarge its disk, or move partitions to other nodes."],
  ["leaderless", "They can't be written or read until most of their replicas are up and have disk space."],
  ["under_replicated", "One more failure may stop them. Look for a node that is down, slow or full."],
  ["held_back", "Readers wait until it ends. The Transactions page lists it."],
]);

/** @type {import("../index.js").PageFactory} */
export function clusterPage(_route, _signal, watch) {
  const state = { node: "" };
  const plots = createPlots();
  const nodesTable = createNodesTable();
  const moves = createMoves();

  /** @param {Cluster} cluster */
  function content(cluster) {
    const plotted = cluster.nodes.filter(({ id }) => state.node === "" || state.node === String(id));
    return [
      totals(cluster),
      cluster.problems.length > 0 && card({ title: "In trouble" }, h("ul.rows", cluster.problems.map(problemView))),
      plots(plotted, watch.history, cluster.time_ms),
      card({ title: "Nodes" }, nodesTable(cluster)),
      moves(cluster),
    ];
  }

  function view() {
    /** @type {[string, string][]} */
    const nodes = (watch.poll.value?.nodes ?? []).map(({ id }) => [String(id), `Plots of node ${id}`]);
    return [
      pageHeader(
        { title: "Cluster", summary: "Nodes, their health, and the traffic of the last minutes." },
        nodes.length > 1 &&
          select(state, "node", [["", "Plots of all nodes"], ...nodes], { "aria-label": "Nodes in the plots" }),
      ),
      watch.denial
        ? failure(watch.denial, () => watch.retry())
        : loaded(watch.poll, (cluster) => (cluster ? content(cluster) : loading())),
    ];
  }
  return { title: "Cluster", view };
}

/** @param {Cluster} cluster */
function totals(cluster) {
  const { nodes, topics, partitions, leaderless, under_replicated: underReplicated } = cluster;
  // The counts of troubled partitions include the internal ones, so the total must too.
  const internal = cluster.internal_partitions ?? 0;
  const inTopics = `in ${plural(topics, "topic")}`;
  const note = internal > 0 ? `${count(partitions)} ${inTopics}, ${count(internal)} internal` : inTopics;
  const up = sum(nodes, ({ alive, stalled }) => Number(alive && !stalled));
  return stats([
    { label: "Nodes up", value: up, note: `of ${nodes.length}`, tone: up < nodes.length && "bad" },
    { label: "Partitions", value: count(partitions + internal), note },
    { label: "Without a leader", value: count(leaderless), tone: leaderless > 0 && "bad" },
    { label: "Under-replicated", value: count(underReplicated), tone: underReplicated > 0 && "warning" },
  ]);
}

/** @param {Cluster["problems"][number]} problem */
function problemView({ severity, kind, node, message, partitions }) {
  const links = partitions.map((name) =>
    h("a", { href: href(["topics", name.slice(0, name.lastIndexOf("/"))], { tab: "partitions" }) }, name),
  );
  return h(
    "li",
    { key: `${kind} ${node}` },
    h(
      "div",
      status(severity === "critical" ? "bad" : "warning", h("strong", sentence(message))),
      " ",
      muted(ADVICE.get(kind)),
    ),
    links.length > 0 && h("small", "Among them: ", series(links.slice(0, 8), 8)),
  );
}
