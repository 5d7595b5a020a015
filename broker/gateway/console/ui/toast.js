// A short message that an action has succeeded.

import { h, redraw } from "../lib/dom.js";
import { icon } from "./icons.js";

const SHOWN_MS = 6000;

let message = "";
let timer = 0;

/** @param {string} text */
export function toast(text) {
  message = text;
  clearTimeout(timer);
  if (text) timer = setTimeout(() => toast(""), SHOWN_MS);
  redraw();
}

/** The outer element always exists, because screen readers announce only changes of one. */
export function toastView() {
  return h("div.toasts", { role: "status" }, message && h("div.toast", icon("ok"), message));
}
