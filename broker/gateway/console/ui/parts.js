// The small parts that pages are made of.

import { visible } from "../lib/bytes.js";
import { h } from "../lib/dom.js";
import { href } from "../lib/route.js";
import { icon } from "./icons.js";

/**
 * @import { Child, Props } from "../lib/dom.js"
 * @typedef {"neutral" | "good" | "warning" | "bad" | "policy"} Tone
 * @typedef {{ title: string, view: () => Child }} Page
 */

/**
 * @param {{ title: string, parent?: [label: string, section: string], summary?: Child }} heading
 * @param {Child[]} actions
 */
export function pageHeader({ title, parent, summary }, ...actions) {
  return h(
    "header.page-header",
    h(
      "div.page-title",
      h("div.trail", parent && [h("a", { href: href([parent[1]]) }, parent[0]), icon("next")], h("h1", visible(title))),
      h("p.summary", summary),
    ),
    h("div.actions", actions),
  );
}

/**
 * @param {{ title: string, actions?: Child }} heading
 * @param {Child[]} content
 */
export function card({ title, actions }, ...content) {
  return h("section.card", { "aria-label": title }, h("header", h("h2", title), h("div.actions", actions)), content);
}

/**
 * @param {Child} label
 * @param {() => unknown} onclick
 * @param {Props} [props]
 */
export function button(label, onclick, props) {
  return h("button.button", { type: "button", onclick, ...props }, label);
}

/**
 * @param {import("./icons.js").IconName} name
 * @param {string} label
 * @param {() => unknown} onclick
 * @param {Props} [props]
 */
export function iconButton(name, label, onclick, props) {
  return button(icon(name), onclick, { class: "quiet square", "aria-label": label, title: label, ...props });
}

/**
 * @param {Tone} tone
 * @param {Child} label
 */
export function badge(tone, label) {
  return h(`span.badge.${tone}`, label);
}

/**
 * A coloured dot, and the same in words.
 * @param {Tone} tone
 * @param {Child} label
 */
export function status(tone, label) {
  return h(`span.status.${tone}`, label);
}

/**
 * A link to the page of a topic, group, policy, transaction or principal.
 * @param {"topics" | "groups" | "dead-letters" | "policies" | "transactions" | "access"} section
 * @param {string} name
 * @param {import("../lib/route.js").Query} [query]
 */
export function link(section, name, query) {
  return h("a.name", { href: href([section, name], query) }, visible(name));
}

/** @param {Child} text */
export function muted(text) {
  return h("span.muted", text);
}

/** The first items with commas between them, and the number of the others. @param {Child[]} items */
export function series(items, limit = 4) {
  const shown = items.slice(0, limit).map((item, at) => [at > 0 && ", ", item]);
  return [shown, items.length > limit && muted(` and ${items.length - limit} more`)];
}

/** A row of large figures. @param {{ label: string, value: Child, note?: Child, tone?: Tone | false }[]} figures */
export function stats(figures) {
  return h(
    "dl.stats",
    figures.map(({ label, value, note, tone }) =>
      h("div", { class: tone }, h("dt", label), h("dd", h("strong", value), muted(note))),
    ),
  );
}

/** Names and their values. A value of `false` leaves its row out. @param {[name: Child, value: Child][]} rows */
export function facts(rows) {
  const shown = rows.filter(([, value]) => value !== false);
  return h(
    "dl.facts",
    shown.map(([name, value]) => [h("dt", name), h("dd", value)]),
  );
}

/**
 * A bar that is filled to `share`, from 0 to 1. The figure belongs next to it.
 * @param {number} share
 * @param {Tone} tone
 */
export function meter(share, tone = "neutral") {
  return h(`span.meter.${tone}`, { "aria-hidden": true, style: { "--share": `${Math.min(share, 1) * 100}%` } });
}

/**
 * Buttons of which one is pressed.
 * @template {string} T
 * @param {string} label
 * @param {Record<T, string>} choices
 * @param {T} current
 * @param {(choice: T) => void} choose
 */
export function segmented(label, choices, current, choose) {
  const names = /** @type {T[]} */ (Object.keys(choices));
  return h(
    "div.segmented",
    { role: "group", "aria-label": label },
    names.map((name) =>
      h("button", { type: "button", "aria-pressed": name === current, onclick: () => choose(name) }, choices[name]),
    ),
  );
}
