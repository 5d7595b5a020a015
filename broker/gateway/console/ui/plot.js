// Lines over the last minutes. The SVG stretches to its box and the labels are HTML, so nothing is measured.

import { h } from "../lib/dom.js";
import { clock, UNKNOWN } from "../lib/format.js";

/**
 * @typedef {{ time: number, values: (number | null)[] }} Sample One value for each line; null leaves a gap.
 * @typedef {{ title: string, lines: string[], format: (value: number) => string, isBytes?: boolean }} Plot
 */

export const WINDOW_MS = 5 * 60_000;
/** A plot with few samples starts with this window, so that they are not squeezed into a corner. */
const WINDOW_MIN_MS = 60_000;
/** Samples that are further apart are not joined. */
const GAP_MS = 12_000;
/** The width and height of the SVG's coordinates. */
const SIZE = 1000;

/**
 * Returns the plot's view. The legend has the newest values, or those at the pointer or the arrow keys.
 * @param {Plot} plot
 * @returns {(samples: Sample[], now: number) => import("../lib/dom.js").Child}
 */
export function createPlot({ title, lines, format, isBytes }) {
  /** The time that the user points at. @type {number | null} */
  let cursor = null;

  return (all, now) => {
    const newest = all.at(-1)?.time ?? 0;
    const end = now - newest > GAP_MS ? now : newest;
    const samples = all.filter(({ time }) => time >= end - WINDOW_MS);
    const minutes = Math.ceil(Math.max(end - (samples[0]?.time ?? end), WINDOW_MIN_MS) / 60_000);
    const start = end - minutes * 60_000;
    const top = axisTop(Math.max(0, ...samples.flatMap(({ values }) => values.map(Number))), isBytes);
    const x = (/** @type {number} */ time) => (time - start) / (end - start);
    const shown = nearest(samples, cursor ?? end);
    const text = (/** @type {number | null | undefined} */ value) =>
      typeof value === "number" ? format(value) : UNKNOWN;

    /** @param {PointerEvent & { currentTarget: Element }} event */
    function onpointermove({ currentTarget, clientX }) {
      const box = currentTarget.getBoundingClientRect();
      cursor = start + ((clientX - box.left) / box.width) * (end - start);
    }

    /** @param {KeyboardEvent} event */
    function onkeydown({ key }) {
      const step = key === "ArrowLeft" ? -1 : key === "ArrowRight" ? 1 : 0;
      if (shown && step) cursor = (samples[samples.indexOf(shown) + step] ?? shown).time;
    }

    const leave = () => (cursor = null);
    const events = { onpointermove, onkeydown, onpointerleave: leave, onblur: leave };
    return h(
      "figure.card.plot",
      { "aria-label": title },
      h(
        "figcaption",
        h("h2", title),
        h(
          "div.legend",
          lines.map((name, line) => h(`span.line-${line}`, name, h("strong", text(shown?.values[line])))),
        ),
      ),
      h(
        "div.plot-y",
        { "aria-hidden": true },
        [top, top / 2, 0].map((value) => h("span", format(value))),
      ),
      h(
        "div.plot-area",
        { tabindex: 0, role: "img", "aria-label": `${title}, last ${minutes} min`, ...events },
        h(
          "svg",
          { viewBox: `0 0 ${SIZE} ${SIZE}`, preserveAspectRatio: "none" },
          lines.map((_, line) => lineView(runs(samples, line, x, top), line)).reverse(),
        ),
        cursor !== null &&
          shown &&
          h("div.plot-cursor", { style: { left: `${x(shown.time) * 100}%` } }, h("span", clock(shown.time))),
      ),
      h("div.plot-x", { "aria-hidden": true }, h("span", `${minutes} min ago`), h("span", "now")),
    );
  };
}

/**
 * The least round number that is at least `max`, and whose half is round too.
 * @param {number} max
 */
export function axisTop(max, isBytes = false) {
  if (max <= 0) return 2;
  const unit = isBytes ? 1024 ** Math.max(0, Math.floor(Math.log2(max) / 10)) : 1;
  const power = unit * 10 ** Math.floor(Math.log10(max / unit));
  const top = power * ([1, 2, 3, 4, 6, 8].find((step) => step * power >= max) ?? 10);
  return isBytes && top >= 1000 * unit ? 1024 * unit : top;
}

/**
 * @param {Sample[]} samples
 * @param {number} time
 * @returns {Sample | undefined}
 */
function nearest(samples, time) {
  const distance = (/** @type {Sample} */ sample) => Math.abs(sample.time - time);
  return samples.filter((sample) => distance(sample) <= GAP_MS).sort((a, b) => distance(a) - distance(b))[0];
}

/**
 * The points of one line, split at its gaps.
 * @param {Sample[]} samples
 * @param {number} line
 * @param {(time: number) => number} x
 * @param {number} top
 */
function runs(samples, line, x, top) {
  /** @type {number[][][]} */
  const found = [];
  let previous = -Infinity;
  for (const { time, values } of samples) {
    const value = values[line];
    if (value !== null && time - previous > GAP_MS) found.push([]);
    if (value !== null) found.at(-1)?.push([x(time), 1 - value / top].map((share) => Math.round(share * SIZE)));
    previous = value === null ? -Infinity : time;
  }
  return found;
}

/**
 * @param {number[][][]} points
 * @param {number} line
 */
function lineView(points, line) {
  // `h0` makes a single point a dot.
  const strokes = points.map((run) => `M${run.join(" ")}h0`);
  const areas = points.map((run, at) => `${strokes[at]}V${SIZE}H${run[0][0]}Z`);
  return h(`g.line-${line}`, h("path.area", { d: areas.join("") }), h("path.stroke", { d: strokes.join("") }));
}
