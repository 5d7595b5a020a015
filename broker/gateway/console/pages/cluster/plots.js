// The plots of throughput and latency, over all nodes or one.

import { groupBy, sum } from "../../lib/collections.js";
import { h } from "../../lib/dom.js";
import { bytes, duration, rate } from "../../lib/format.js";
import { createPlot } from "../../ui/plot.js";

/**
 * @import { ClusterNode, Rates } from "../../api/types.js"
 * @typedef {(nodes: Rates[], name: keyof Rates) => number | null} Combine
 */

/** A node whose rates are older is not waited for. */
const LATE_MS = 3000;

/** @type {Combine} */
const total = (nodes, name) => sum(nodes, (rates) => rates[name]);

/** Percentiles can't be added, so a plot of several nodes has the highest. @type {Combine} */
const highest = (nodes, name) => {
  const known = nodes.flatMap((rates) => rates[name] ?? []);
  return known.length > 0 ? Math.max(...known) : null;
};

export function createPlots() {
  const lines = ["In", "Out"];
  const records = createPlot({ title: "Records", lines, format: rate });
  const volume = createPlot({ title: "Bytes", lines, format: (value) => `${bytes(value)}/s`, isBytes: true });
  const latency = createPlot({ title: "Publish latency", lines: ["p50", "p99"], format: duration });

  /**
   * @param {ClusterNode[]} nodes
   * @param {Map<number, Map<number, Rates>>} history
   * @param {number} now
   */
  return (nodes, history, now) => {
    const seconds = completeSeconds(nodes.map(({ id }) => [...(history.get(id)?.values() ?? [])]));
    const samples = (/** @type {Combine} */ combine, /** @type {(keyof Rates)[]} */ ...names) =>
      seconds.map(([time, rates]) => ({ time, values: names.map((name) => combine(rates, name)) }));
    return h(
      "div.columns",
      records(samples(total, "records_per_second", "read_records_per_second"), now),
      volume(samples(total, "bytes_per_second", "read_bytes_per_second"), now),
      latency(samples(highest, "latency_p50_ms", "latency_p99_ms"), now),
    );
  };
}

/**
 * The nodes' rates by second, oldest first, up to the last second that all have reported: a sum of fewer would dip.
 * @param {Rates[][]} histories
 */
function completeSeconds(histories) {
  const ends = histories.map((history) => Math.max(0, ...history.map(({ time_ms: time }) => time)));
  const end = Math.min(...ends.filter((time) => time >= Math.max(...ends) - LATE_MS));
  const seconds = groupBy(histories.flat(), ({ time_ms: time }) => time);
  return [...seconds].filter(([time]) => time <= end).sort(([a], [b]) => a - b);
}
