// Icons, as strokes on a grid of 16 by 16.

import { h } from "../lib/dom.js";

const CIRCLE = "M8 1.75a6.25 6.25 0 1 0 0 12.5 6.25 6.25 0 0 0 0-12.5Z";
const PATHS = {
  add: "M8 3v10M3 8h10",
  close: "m4 4 8 8M12 4l-8 8",
  error: `${CIRCLE}M8 4.75v3.75M8 11v.1`,
  group:
    "M5.5 7.5a2 2 0 1 0 0-4 2 2 0 0 0 0 4ZM1.75 13a3.75 3.25 0 0 1 7.5 0M10.5 7.5a2 2 0 0 0 0-4M11.5 9.9a3.6 3.2 0 0 1 2.75 3.1",
  info: `${CIRCLE}M8 7.5v3.75M8 5v.1`,
  keyboard:
    "M2.75 4h10.5a1 1 0 0 1 1 1v6a1 1 0 0 1-1 1H2.75a1 1 0 0 1-1-1V5a1 1 0 0 1 1-1ZM5 6.75h.1M8 6.75h.1M11 6.75h.1M5.5 9.5h5",
  letter: "M2.75 3.5h10.5a1 1 0 0 1 1 1v7a1 1 0 0 1-1 1H2.75a1 1 0 0 1-1-1v-7a1 1 0 0 1 1-1ZM2 4.5 8 9l6-4.5",
  lock: "M4 7h8a1 1 0 0 1 1 1v5a1 1 0 0 1-1 1H4a1 1 0 0 1-1-1V8a1 1 0 0 1 1-1ZM5.25 7V4.75a2.75 2.75 0 0 1 5.5 0V7",
  next: "m6 3.5 4.5 4.5L6 12.5",
  ok: `${CIRCLE}M5.25 8.25 7.25 10l3.5-3.75`,
  pause: "M5.5 3.5v9M10.5 3.5v9",
  play: "M5 3.25v9.5L12.5 8Z",
  policy: "M2.5 5h6M12.5 5h1M2.5 11h1M7.5 11h6M10.5 3v4M5.5 9v4",
  previous: "M10 3.5 5.5 8l4.5 4.5",
  producer: "M14 2 7 9M14 2 9.5 14 7 9 2 6.5Z",
  search: "M7 2.5a4.5 4.5 0 1 0 0 9 4.5 4.5 0 0 0 0-9ZM10.5 10.5l3 3",
  theme: `${CIRCLE}M8 2v12M10.25 3v10M12.25 4.5v7`,
  topic: "M3 4h10a1 1 0 0 1 1 1v6a1 1 0 0 1-1 1H3a1 1 0 0 1-1-1V5a1 1 0 0 1 1-1ZM6 4v8M10 4v8",
  warning: "M8 2.25 14.25 13.25H1.75ZM8 6.5v3M8 11.4v.1",
};

/** @typedef {keyof typeof PATHS} IconName */

/**
 * @param {IconName} name
 * @param {{ x: number, y: number }} [position] Within another SVG element.
 */
export function icon(name, position) {
  const props = { ...position, viewBox: "0 0 16 16", width: 16, height: 16, "aria-hidden": true };
  return h("svg.icon", props, h("path", { d: PATHS[name] }));
}
