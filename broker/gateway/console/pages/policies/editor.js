// Edits a policy. Whenever typing pauses, a dry run checks the text and finds what it would change.

import * as api from "../../api/calls.js";
import { h, redraw } from "../../lib/dom.js";
import { textArea } from "../../ui/form.js";
import { button, card, muted } from "../../ui/parts.js";
import { errorNotice, notice } from "../../ui/states.js";
import { changesView, openApply } from "./changes.js";

/**
 * @import { PolicyChange } from "../../api/types.js"
 * @typedef {{ name: string, version: number, text: string }} Base The version that is edited; 0 for a new policy.
 * @typedef {{ text: string, changes?: PolicyChange[], error?: Error }} Check
 */

const TYPING_PAUSE_MS = 500;

/**
 * Edits that are not applied, by the policy's name, so that a look at another page loses none.
 * @type {Map<string, { base: Base, text: string }>}
 */
const drafts = new Map();

/**
 * @param {Base} opened
 * @param {(name: string) => unknown} onApplied
 * @param {AbortSignal} signal
 */
export function createEditor(opened, onApplied, signal) {
  const draft = drafts.get(opened.name) ?? { base: opened, text: opened.text };
  /** @type {Check | undefined} */
  let check;
  let timer = 0;
  const isEdited = () => draft.text !== draft.base.text;
  const needsCheck = () => isEdited() || draft.base.version === 0;

  async function runCheck() {
    const { text } = draft;
    if (!needsCheck() || signal.aborted) return;
    const outcome = await api.applyPolicies({ text, dry_run: true }).catch((error) => ({ error }));
    if (text === draft.text) check = { text, ...outcome };
    redraw();
  }

  function oninput() {
    if (isEdited()) drafts.set(opened.name, draft);
    else drafts.delete(opened.name);
    clearTimeout(timer);
    timer = setTimeout(runCheck, TYPING_PAUSE_MS);
  }

  /** @param {Base} base */
  function startFrom(base) {
    Object.assign(draft, { base, text: base.text });
    check = undefined;
    oninput();
  }

  /** @param {PolicyChange[]} changes */
  const apply = (changes) =>
    openApply(draft.text, changes, runCheck, () => {
      const version = changes.find(({ name }) => name === opened.name)?.version ?? draft.base.version;
      startFrom({ name: opened.name, version, text: draft.text });
      onApplied(changes[0].name);
    });

  function view() {
    const isCurrent = needsCheck() && check?.text === draft.text;
    const changes = (isCurrent && check?.changes?.filter(({ result }) => result !== "unchanged")) || [];
    const actions = [
      isEdited() && button("Discard", () => startFrom(draft.base), { class: "small" }),
      button("Apply", () => apply(check?.changes ?? []), { class: "small primary", disabled: changes.length === 0 }),
    ];
    return h(
      "div.columns",
      card({ title: "Document" }, textView(draft, isCurrent ? check?.error : undefined, oninput)),
      card(
        { title: "Changes", actions },
        h(
          "div.card-body",
          { "aria-busy": needsCheck() && !isCurrent },
          needsCheck() ? checkView(check, draft.base) : muted("Edit the document to see what would change."),
        ),
      ),
    );
  }

  /** Shows a newer version, unless the user is editing. @param {Base} newest */
  const follow = (newest) => newest.version > draft.base.version && !isEdited() && startFrom(newest);
  void runCheck();
  return { view, follow };
}

/**
 * The text with line numbers. The line that an error names is marked.
 * @param {{ text: string }} draft
 * @param {Error | undefined} error
 * @param {() => void} oninput
 */
function textView(draft, error, oninput) {
  const lines = draft.text.split("\n");
  const wrong = Number(/\bline (\d+)/.exec(error?.message ?? "")?.[1]);
  return h(
    "div.editor.mono",
    { oninput },
    h(
      "ol",
      { "aria-hidden": true },
      lines.map((_, at) => h("li", { class: at + 1 === wrong && "bad" }, at + 1)),
    ),
    textArea(draft, "text", {
      rows: lines.length + 1,
      wrap: "off",
      "aria-label": "Policy document",
      "aria-invalid": Boolean(error),
    }),
  );
}

/**
 * @param {Check | undefined} check
 * @param {Base} base
 */
function checkView(check, base) {
  if (!check?.changes) return errorNotice(check?.error) ?? muted("Checking…");
  const overtaken = check.changes.find(
    ({ name, previous_version: now }) => name === base.name && now && now !== base.version,
  );
  return [
    overtaken &&
      notice(
        "warning",
        `Version ${overtaken.previous_version} was applied while you edited version ${base.version}. Your text would replace it.`,
      ),
    changesView(check.changes),
  ];
}
