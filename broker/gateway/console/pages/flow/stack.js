// The map for narrow screens: each topic, with its producers and groups listed below.

import { visible } from "../../lib/bytes.js";
import { h } from "../../lib/dom.js";
import { plural } from "../../lib/format.js";
import { href } from "../../lib/route.js";
import { icon } from "../../ui/icons.js";
import { muted } from "../../ui/parts.js";
import { policyBadges, rateText } from "../traffic.js";
import { groupBox, producerBox, topicBox } from "./boxes.js";
import { groupFigures, producerFigures } from "./edge.js";

/**
 * @import { FlowGroup, FlowProducer } from "../../api/types.js"
 * @import { Box } from "./boxes.js"
 * @import { Figure } from "./edge.js"
 * @import { Block, Side } from "./layout.js"
 */

/**
 * @template Edge
 * @typedef {{ noun: string, direction: string, box: (edge: Edge) => Box, figures: (edge: Edge) => Figure[] }} Kind
 */

const PRODUCERS = { noun: "producer", direction: "from", box: producerBox, figures: producerFigures };
const GROUPS = { noun: "group", direction: "to", box: groupBox, figures: groupFigures };

/** @param {Block[]} blocks */
export function stackView(blocks) {
  const topics = blocks.flatMap((block) => block.topics.map(({ vertex }) => topicView(topicBox(vertex), block)));
  return h("ul.rows", topics);
}

/**
 * @param {Box} topic
 * @param {Block} block
 */
function topicView(topic, { producers, groups }) {
  const isInTrouble = topic.class === "bad" || topic.class === "warning";
  return h(
    "li",
    { key: topic.name },
    h(
      "div.stack-topic",
      icon(topic.icon),
      h("a.name", { href: topic.href }, topic.name),
      h("small", { class: isInTrouble && `toned ${topic.class}` }, topic.note),
    ),
    sideView(topic.name, producers, PRODUCERS),
    sideView(topic.name, groups, GROUPS),
  );
}

/**
 * @template {FlowProducer | FlowGroup} Edge
 * @param {string} topic
 * @param {Side<Edge>} side
 * @param {Kind<Edge>} kind
 */
function sideView(topic, side, kind) {
  const edges = side.edges.filter(({ edge }) => edge.topic === topic);
  const omitted = side.omitted.find((found) => found.topic === topic);
  const allClients = href(["topics", topic], { tab: "clients" });
  return [
    edges.map(({ id, edge }) => h("div.stack-edge", { key: id }, edgeView(edge, kind))),
    omitted && h("a.stack-edge", { href: allClients }, `and ${plural(omitted.count, `more ${kind.noun}`)}`),
  ];
}

/**
 * @template {FlowProducer | FlowGroup} Edge
 * @param {Edge} edge
 * @param {Kind<Edge>} kind
 */
function edgeView(edge, kind) {
  const box = kind.box(edge);
  const figures = kind.figures(edge).filter((figure) => figure !== false);
  return [
    h("div", muted(kind.direction), " ", h("a.name", { href: box.href }, visible(box.name))),
    h(
      "small.details",
      h("span", visible(box.note)),
      h("span", rateText(edge)),
      figures.map(([text, tone]) => h("span.toned", { class: tone }, text)),
      policyBadges(edge.policies),
    ),
  ];
}
