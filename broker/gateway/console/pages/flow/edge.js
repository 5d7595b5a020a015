// One edge of the map: a line as thick as its rate, with its figures above it and its policies below.

import { sum } from "../../lib/collections.js";
import { h } from "../../lib/dom.js";
import { duration, rate, short } from "../../lib/format.js";
import { href } from "../../lib/route.js";
import { isBehind, isBlocked, policyEffects, policyTitle, rateText } from "../traffic.js";
import { fit, NOTE_FONT, textWidth } from "./text.js";

/**
 * @import { FlowGroup, FlowPolicy, FlowProducer } from "../../api/types.js"
 * @import { Tone } from "../../ui/parts.js"
 * @typedef {[text: string, tone: Tone] | false} Figure
 *
 * @typedef {object} Edge
 * @property {string} key
 * @property {string} title
 * @property {FlowProducer | FlowGroup} edge
 * @property {Tone} tone
 * @property {Figure[]} figures Besides the rate.
 * @property {[x: number, y: number]} from
 * @property {[x: number, y: number]} to
 * @property {number} y Of the straight part.
 * @property {number} overhang How far the line runs on beyond `to`.
 * @property {boolean} isDimmed
 */

/** The share of an edge's length that each of its two bends takes. */
const BEND = 0.24;
const CHIPS_MAX = 2;
const CHIP_PADDING = 7;
const CHIP_GAP = 4;

/** @type {(edge: FlowProducer) => Figure[]} */
export const producerFigures = ({ failures_per_second: failures, throttled_per_second: throttled }) => [
  failures > 0 && [`${rate(failures)} failing`, "bad"],
  throttled > 0 && ["throttled", "warning"],
];

/** @type {(edge: FlowGroup) => Figure[]} */
export const groupFigures = (edge) => {
  const seconds = Number(edge.behind_seconds);
  const age = isBehind(edge) && seconds >= 1 ? ` (${duration(seconds * 1000)})` : "";
  return [[`lag ${short(edge.lag)}${age}`, isBehind(edge) ? "warning" : "neutral"], faultFigure(edge)];
};

/** @type {(edge: FlowGroup) => Figure} */
function faultFigure(edge) {
  if (edge.push?.paused) return ["paused", "bad"];
  if (isBlocked(edge)) return ["dependency down", "bad"];
  return edge.failures_per_second > 0 && [`${rate(edge.failures_per_second)} failing`, "bad"];
}

/** @param {FlowGroup} edge */
export function groupTitle({ topic, group, push }) {
  const title = `${topic} to ${group}`;
  if (!push) return title;
  if (push.paused === 0) return `${title}; pushed, up to ${push.concurrency} at a time`;
  return `${title}; ${push.paused} of ${push.members} paused${push.failure ? `: ${push.failure}` : ""}`;
}

/** @param {Edge} edge */
export function edgeView({ key, title, edge, tone, figures, from: [x0, y0], to: [x1, y1], y, overhang, isDimmed }) {
  const perSecond = edge.records_per_second;
  const bend = Math.round((x1 - x0) * BEND);
  const curve = (/** @type {number[]} */ [x, start, end]) =>
    `C${x + bend / 2} ${start} ${x + bend / 2} ${end} ${x + bend} ${end}`;
  const d = `M${x0} ${y0}${curve([x0, y0, y])}H${x1 - bend}${curve([x1 - bend, y, y1])}h${overhang}`;
  // One pixel more for each tenfold rate.
  const thickness = Math.min(2 + Math.round(Math.log10(1 + perSecond)), 8);
  const middle = (x0 + x1) / 2;
  const classes = [tone, perSecond === 0 && "idle", isDimmed && "dimmed"].filter(Boolean).join(" ");
  const failure = "last_failure" in edge && edge.last_failure ? `; last failure: ${edge.last_failure}` : "";
  return h(
    "g.edge",
    { key, class: classes, style: { "--thickness": `${thickness}px` } },
    h("title", title + failure),
    h("path.edge-line", { d }),
    perSecond > 0 && h("path.edge-motion", { d }),
    h(
      "text.edge-figures",
      { x: middle, y: y - 9 },
      h("tspan.edge-rate", rateText(edge)),
      figures.map((figure) => figure && h("tspan", { dx: 9, class: figure[1] }, figure[0])),
    ),
    chipsView(edge.policies, middle, y + 7, x1 - x0 - 1.5 * bend),
  );
}

/**
 * @param {FlowPolicy[]} policies
 * @param {number} middle
 * @param {number} y
 * @param {number} room
 */
function chipsView(policies, middle, y, room) {
  const named = policies.slice(0, policies.length > CHIPS_MAX ? CHIPS_MAX - 1 : CHIPS_MAX);
  const rest = policies.slice(named.length);
  const labels = named.map((policy) => ({
    text: policyEffects(policy),
    of: [policy],
    path: ["policies", policy.name],
  }));
  if (rest.length > 0) labels.push({ text: `${rest.length} more`, of: rest, path: ["policies"] });
  const wanted = sum(labels, ({ text }) => textWidth(text, NOTE_FONT));
  const scale = Math.min(1, (room - labels.length * 2 * CHIP_PADDING) / wanted);
  const chips = labels.map((label) => {
    const text = fit(label.text, NOTE_FONT, scale * textWidth(label.text, NOTE_FONT));
    return { ...label, text, width: Math.ceil(textWidth(text, NOTE_FONT)) + 2 * CHIP_PADDING };
  });
  let right = Math.round(middle - (sum(chips, ({ width }) => width + CHIP_GAP) + CHIP_GAP) / 2);
  return chips.map(({ text, width, of, path }) => {
    right += CHIP_GAP + width;
    return h(
      "a.chip",
      { href: href(path), transform: `translate(${right - width} ${y})` },
      h("title", of.map(policyTitle).join("\n")),
      h("rect", { width, height: 18, rx: 9 }),
      h("text", { x: width / 2, y: 13 }, text),
    );
  });
}
