// Inputs that read and write one property of an object.

import { h } from "../lib/dom.js";
import { remember } from "../lib/route.js";
import { icon } from "./icons.js";

/** @import { Child, Props } from "../lib/dom.js" */

/**
 * @param {string} label
 * @param {Child} control
 * @param {Child} [hint]
 */
export function labelled(label, control, hint) {
  return h("div.field", h("label", h("span", label), control), hint && h("small", hint));
}

/**
 * @template {string} K
 * @param {Record<K, string>} values
 * @param {K} name
 * @returns {Props}
 */
export function bind(values, name) {
  const oninput = (/** @type {{ target: HTMLInputElement }} */ { target }) => (values[name] = target.value);
  return { value: values[name], oninput };
}

/**
 * @template {string} K
 * @param {Record<K, string>} values
 * @param {K} name
 * @param {Props} [props]
 */
export function input(values, name, props) {
  return h("input", { autocomplete: "off", spellcheck: "false", ...props, ...bind(values, name) });
}

/**
 * @template {string} K
 * @param {Record<K, string>} values
 * @param {K} name
 * @param {Props} [props]
 */
export function textArea(values, name, props) {
  return h("textarea.mono", { spellcheck: "false", ...props, ...bind(values, name) });
}

/**
 * @template {string} K
 * @param {Record<K, string>} values
 * @param {K} name
 * @param {[value: string, label: string][]} choices
 * @param {Props} [props]
 */
export function select(values, name, choices, props) {
  const options = choices.map(([value, label]) => h("option", { key: value, value }, label));
  return h("select", { ...props, ...bind(values, name) }, options);
}

/**
 * @param {boolean} checked
 * @param {(checked: boolean) => unknown} change
 * @param {Props} [props]
 */
export function checkbox(checked, change, props) {
  const onchange = (/** @type {{ target: HTMLInputElement }} */ { target }) => change(target.checked);
  return h("input", { type: "checkbox", checked, onchange, ...props });
}

/**
 * The key `/` moves the focus here. The search is kept in the address, for the way back.
 * @param {{ search: string }} values
 * @param {string} label
 */
export function searchBox(values, label) {
  return h(
    "div.search",
    { oninput: () => remember({ search: values.search }) },
    icon("search"),
    input(values, "search", { type: "search", placeholder: label, "aria-label": label }),
    h("kbd", { "aria-hidden": true }, "/"),
  );
}

/**
 * @param {string} selector
 * @param {() => unknown} submit
 * @param {Child[]} content
 */
export function form(selector, submit, ...content) {
  const onsubmit = (/** @type {Event} */ event) => {
    event.preventDefault();
    submit();
  };
  return h(selector, { onsubmit }, content);
}
