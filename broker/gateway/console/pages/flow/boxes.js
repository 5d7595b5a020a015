// What the Flow page says about a producer, topic or group, in both of its layouts.

import { count, plural, rate } from "../../lib/format.js";
import { href } from "../../lib/route.js";
import { isHeldBack, producerName, producerNote } from "../traffic.js";
import { holdsDeadLetters } from "./graph.js";

/**
 * @import { FlowGroup, FlowProducer } from "../../api/types.js"
 * @import { IconName } from "../../ui/icons.js"
 * @typedef {{ icon: IconName, name: string, note: string, href: string, class?: string }} Box
 */

/** @type {(edge: FlowProducer) => Box} */
export const producerBox = (edge) => ({
  icon: "producer",
  name: producerName(edge),
  note: producerNote(edge),
  href: href(["flow"], { search: producerName(edge) }),
});

/** @type {(edge: FlowGroup) => Box} */
export const groupBox = (edge) => ({
  icon: "group",
  name: edge.group,
  note: edge.members > 0 ? (edge.push ? "push · " : "") + plural(edge.members, "member") : "no members",
  href: href(["groups", edge.group]),
});

/**
 * @param {import("./graph.js").Vertex} vertex
 * @returns {Box}
 */
export function topicBox({ topic, origin, waiting }) {
  const { name, leaderless, partitions, records_per_second: perSecond } = topic;
  const isDeadLetters = origin?.role === "dead letters" || waiting !== undefined;
  /** @type {Box} */
  const box = {
    name,
    icon: isDeadLetters ? "letter" : "topic",
    note: `${origin?.role ?? plural(partitions, "partition")} · ${perSecond > 0 ? rate(perSecond) : "idle"}`,
    href: href([waiting || holdsDeadLetters(topic) ? "dead-letters" : "topics", name]),
    class: origin ? "derived" : "topic",
  };

  if (leaderless > 0) return { ...box, note: `${leaderless} of ${partitions} without a leader`, class: "bad" };
  if (isHeldBack(topic)) return { ...box, note: "waits for a transaction", class: "warning" };
  if (!waiting) return box;
  const letters = waiting.hasMore ? `${count(waiting.letters)}+ dead letters` : plural(waiting.letters, "dead letter");
  return { ...box, note: `${letters} waiting`, class: "warning" };
}
