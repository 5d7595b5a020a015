// Keyboard shortcuts. None acts while the user types, or while a dialog is open.

import { h } from "../lib/dom.js";
import { navigate } from "../lib/route.js";
import { SECTIONS } from "../pages/index.js";
import { openDialog } from "../ui/dialog.js";
import { facts } from "../ui/parts.js";

/** @param {AbortSignal} signal */
export function listenForShortcuts(signal) {
  let previous = "";
  addEventListener(
    "keydown",
    (event) => {
      const isTyping =
        event.target instanceof Element && event.target.matches("textarea, select, input:not([type=checkbox])");
      if (isTyping || event.ctrlKey || event.metaKey || event.altKey || document.querySelector("dialog[open]")) return;
      const section = previous === "g" && SECTIONS.find(({ shortcut }) => shortcut === event.key);
      const search = /** @type {HTMLElement | null} */ (document.querySelector("main input[type=search]"));
      previous = section ? "" : event.key;
      if (section) navigate([section.path]);
      else if (event.key === "?") openShortcuts();
      else if (event.key === "/" && search) search.focus();
      else return;
      event.preventDefault();
    },
    { signal },
  );
}

export function openShortcuts() {
  const keys = (/** @type {string[]} */ ...names) =>
    h(
      "span.badges",
      names.map((name) => h("kbd", name)),
    );
  /** @type {[import("../lib/dom.js").Child, string][]} */
  const pages = SECTIONS.map(({ shortcut, title }) => [keys("g", shortcut), `Go to ${title}`]);
  openDialog({
    title: "Keyboard shortcuts",
    body: () =>
      facts([
        ...pages,
        [keys("/"), "Search or filter"],
        [keys("←", "→"), "Step through a plot that has the focus"],
        [keys("Esc"), "Close a dialog"],
        [keys("?"), "Show this list"],
      ]),
  });
}
