// Modal dialogs. The browser keeps the focus inside, closes one on Escape, and then returns the focus.

import { Action } from "../lib/action.js";
import { h, redraw } from "../lib/dom.js";
import { form } from "./form.js";
import { button, iconButton } from "./parts.js";
import { errorNotice } from "./states.js";

/**
 * @typedef {object} Dialog
 * @property {string} title
 * @property {() => import("../lib/dom.js").Child} body
 * @property {Submit} [submit] Without it, the dialog only shows something.
 * @property {"wide" | "sheet"} [shape] A sheet fills the right side of the window.
 *
 * @typedef {object} Submit
 * @property {string} label
 * @property {() => Promise<unknown>} run The dialog closes if this succeeds, and shows the error if not.
 * @property {boolean} [isDestructive] Cancel then has the focus, unless an input asks for it.
 * @property {() => boolean} [isReady]
 *
 * @typedef {Dialog & { key: string, action: Action, element?: HTMLDialogElement }} OpenDialog
 */

/** @type {Set<OpenDialog>} */
const dialogs = new Set();
let opened = 0;

/** @param {Dialog} dialog */
export function openDialog(dialog) {
  dialogs.add({ ...dialog, key: `dialog ${opened++}`, action: new Action() });
  redraw();
}

export function closeDialogs() {
  for (const dialog of dialogs) dialog.element?.close();
  dialogs.clear();
}

export function dialogsView() {
  return [...dialogs].map(dialogView);
}

/** @param {OpenDialog} dialog */
function dialogView(dialog) {
  const { key, title, submit, action } = dialog;
  const close = () => dialog.element?.close();
  const isReady = () => submit?.isReady?.() ?? true;
  const run = () => isReady() && action.run(() => submit?.run().then(close));
  const props = {
    key,
    class: dialog.shape,
    "aria-label": title,
    closedby: submit ? "closerequest" : "any",
    mount: (/** @type {HTMLDialogElement} */ element) => (dialog.element = element).showModal(),
    // The outcome of a running request must not go unseen.
    oncancel: (/** @type {Event} */ event) => action.isRunning && event.preventDefault(),
    onclose: () => dialogs.delete(dialog),
  };
  return h(
    "dialog",
    props,
    form(
      "form",
      run,
      h("header", h("h2", title), !submit && iconButton("close", "Close", close)),
      h("div.dialog-body", dialog.body()),
      errorNotice(action.error),
      submit &&
        h(
          "footer",
          button("Cancel", close, { disabled: action.isRunning, autofocus: submit.isDestructive }),
          h(
            "button.button",
            {
              class: submit.isDestructive ? "danger" : "primary",
              disabled: !isReady(),
              "aria-busy": action.isRunning,
            },
            submit.label,
          ),
        ),
    ),
  );
}
