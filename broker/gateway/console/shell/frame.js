// What surrounds the pages: the top bar, and the change from one page to the next.

import { ClusterWatch } from "../api/cluster-watch.js";
import { h, redraw } from "../lib/dom.js";
import { currentRoute, href } from "../lib/route.js";
import { openPage, SECTIONS } from "../pages/index.js";
import { closeDialogs, dialogsView } from "../ui/dialog.js";
import { button, iconButton, muted } from "../ui/parts.js";
import { toastView } from "../ui/toast.js";
import { healthView, outageView } from "./health.js";
import { listenForShortcuts, openShortcuts } from "./shortcuts.js";
import { toggleTheme } from "./theme.js";

/**
 * @import { Identity } from "../api/types.js"
 * @typedef {{ signIn: () => void, signOut: () => void }} Account
 */

/**
 * @param {Identity} identity
 * @param {Account} account
 * @param {AbortSignal} signal
 */
export function createFrame(identity, account, signal) {
  const watch = new ClusterWatch(signal);
  let visits = 0;
  let current = visit();

  function visit() {
    const leaving = new AbortController();
    const route = currentRoute();
    const page = openPage(route, AbortSignal.any([signal, leaving.signal]), watch);
    document.title = `${page.title} · Busbar`;
    return { page, leaving, section: route.path[0] ?? SECTIONS[0].path, key: `visit ${visits++}` };
  }

  addEventListener(
    "hashchange",
    () => {
      current.leaving.abort();
      closeDialogs();
      current = visit();
      scrollTo(0, 0);
      redraw();
    },
    { signal },
  );
  listenForShortcuts(signal);

  // The link that led here is gone with its page, so the keyboard continues from the top of the new one.
  const mount = () => visits > 1 && document.activeElement === document.body && focusMain();
  return () => [
    button("Skip to the content", focusMain, { class: "skip" }),
    h(
      "header.top",
      h(
        "div.top-bar",
        h(
          "a.brand",
          { href: href([]) },
          h("img", { src: "console/logo.svg", alt: "", width: 24, height: 24 }),
          h("strong", "Busbar"),
          muted(watch.poll.value?.cluster),
        ),
        h(
          "nav.tabs",
          { "aria-label": "Pages" },
          SECTIONS.map(({ path, title }) =>
            h("a", { href: href([path]), "aria-current": path === current.section }, title),
          ),
        ),
        h(
          "div.actions",
          healthView(watch),
          iconButton("keyboard", "Keyboard shortcuts", openShortcuts),
          iconButton("theme", "Switch between light and dark", toggleTheme),
          accountView(identity, account),
        ),
      ),
      outageView(watch),
    ),
    h("main", { key: current.key, tabindex: -1, class: watch.isCutOff && "is-stale", mount }, current.page.view()),
    toastView(),
    dialogsView(),
  ];
}

function focusMain() {
  document.querySelector("main")?.focus({ preventScroll: true });
}

/**
 * @param {Identity} identity
 * @param {Account} account
 */
function accountView({ principal, method, mode }, { signIn, signOut }) {
  if (mode === "open") return null;
  if (method === "none") return button("Sign in", () => signIn(), { class: "small" });
  return [
    h("span.principal.name", { title: principal }, principal),
    // The browser presents a certificate by itself, so there is nothing to forget.
    method !== "certificate" && button("Sign out", signOut, { class: "small" }),
  ];
}
