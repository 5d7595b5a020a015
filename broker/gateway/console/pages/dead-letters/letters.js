// The dead letters of one topic: read, select, replay, discard.

import * as api from "../../api/calls.js";
import { field, visible } from "../../lib/bytes.js";
import { h } from "../../lib/dom.js";
import { count, dateTime, plural } from "../../lib/format.js";
import { Poll } from "../../lib/poll.js";
import { openDialog } from "../../ui/dialog.js";
import { checkbox } from "../../ui/form.js";
import { badge, button, card, facts, link, muted, pageHeader, segmented } from "../../ui/parts.js";
import { empty, loaded } from "../../ui/states.js";
import { createTable } from "../../ui/table.js";
import { createContent, positionName, preview } from "../records/record.js";
import { openDiscard } from "./discard.js";
import { openReplay } from "./replay.js";

/** @import { DeadLetter } from "../../api/types.js" */

const PAGE_LETTERS = 50;

/** @type {import("../index.js").PageFactory} */
export function deadLettersPage({ path: [, name] }, signal) {
  /** @type {"waiting" | "all"} */
  let scope = "waiting";
  /** The cursors of the pages up to the one that is shown. @type {(string | null)[]} */
  let cursors = [null];
  /** It lasts from page to page. @type {Map<string, DeadLetter>} */
  const selected = new Map();
  const poll = new Poll(signal, Infinity, () =>
    api.deadLetters(name, { waiting: scope === "waiting", limit: PAGE_LETTERS, after: cursors.at(-1) }, signal),
  );
  const table = createLettersTable(selected, () => poll.value?.letters ?? []);

  /** @param {(string | null)[]} path */
  function turn(path) {
    cursors = path;
    void poll.refresh();
  }

  function restart() {
    selected.clear();
    turn([null]);
  }

  /** @param {NonNullable<typeof poll.value>} page */
  const content = ({ letters, next }) => [
    letters.length > 0 || next
      ? table(letters)
      : empty("ok", "Nothing is waiting", "This topic has no dead letter to replay."),
    (next || cursors.length > 1) &&
      h(
        "footer.pager",
        button("Previous", () => turn(cursors.slice(0, -1)), { class: "small", disabled: cursors.length === 1 }),
        button("Next", () => cursors.includes(next) || turn([...cursors, next]), { class: "small", disabled: !next }),
      ),
  ];

  const view = () => [
    pageHeader(
      {
        title: name,
        parent: ["Dead letters", "dead-letters"],
        summary: "Fix the cause, then replay: each goes back to its group, once.",
      },
      button(selected.size > 0 ? `Discard ${count(selected.size)} selected` : "Discard all waiting", () =>
        openDiscard(name, selected.size > 0 ? [...selected.values()] : null, restart, signal),
      ),
      button("Replay all waiting", () => openReplay(name, null, restart, signal)),
      button(
        selected.size > 0 ? `Replay ${count(selected.size)} selected` : "Replay selected",
        () => openReplay(name, [...selected.values()], restart, signal),
        { class: "primary", disabled: selected.size === 0 },
      ),
    ),
    card(
      {
        title: "Dead letters",
        actions: [
          segmented("Show", { waiting: "Waiting", all: "All" }, scope, (choice) => {
            scope = choice;
            restart();
          }),
          button("Refresh", () => poll.refresh()),
        ],
      },
      loaded(poll, content),
    ),
  ];
  return { title: name, view };
}

/**
 * @param {Map<string, DeadLetter>} selected
 * @param {() => DeadLetter[]} shown
 */
function createLettersTable(selected, shown) {
  const isSelected = (/** @type {DeadLetter} */ letter) => selected.has(positionName(letter));
  /** @type {(letters: DeadLetter[], label: string) => import("../../lib/dom.js").Child} */
  const selector = (letters, label) => {
    const isAll = letters.length > 0 && letters.every(isSelected);
    const change = (/** @type {boolean} */ checked) =>
      letters.forEach((letter) =>
        checked ? selected.set(positionName(letter), letter) : selected.delete(positionName(letter)),
      );
    return checkbox(isAll, change, { "aria-label": label, indeterminate: !isAll && letters.some(isSelected) });
  };
  /** @type {import("../../ui/table.js").Column<DeadLetter>[]} */
  const columns = [
    {
      title: "Selected",
      kind: "narrow",
      header: () => selector(shown(), "Select this page"),
      cell: (row) => selector([row], `Select ${positionName(row)}`),
    },
    {
      title: "Record",
      cell: (row) => [
        h("button.opens-row", { onclick: () => openLetter(row) }, positionName(row.metadata)),
        " ",
        (row.replayed || row.discarded) && stateBadge(row),
      ],
    },
    { title: "Given up", cell: (row) => h("span.muted.number", dateTime(row.metadata.last ?? row.timestamp)) },
    { title: "Group", cell: (row) => link("groups", row.metadata.group) },
    { title: "Reason", cell: (row) => visible(row.metadata.reason) },
    { title: "Value", kind: "fill", cell: (row) => preview(field(row, "value")) },
  ];
  return createTable({ label: "Dead letters", key: positionName, columns, none: "None on this page." });
}

/** @param {DeadLetter} letter */
function openLetter(letter) {
  const { group, topic, partition, offset, attempts, reason, policy } = letter.metadata;
  const content = createContent(letter);
  const body = () => [
    facts([
      ["Reason", visible(reason, { keepsLines: true })],
      ["Given up by", [link("groups", group), muted(` after ${plural(attempts, "delivery", "deliveries")}`)]],
      [
        "Origin",
        [
          letter.metadata.topic_deleted
            ? `${topic} (deleted)`
            : link("topics", topic, { from: "offset", partition, offset }),
          muted(`, partition ${partition}, offset ${count(offset)}`),
        ],
      ],
      ["Policy", policy ? link("policies", policy) : false],
      ["State", stateBadge(letter)],
    ]),
    content(),
  ];
  openDialog({ title: `Dead letter ${positionName(letter)}`, shape: "sheet", body });
}

/** @param {{ replayed: boolean, discarded: boolean }} letter */
function stateBadge({ replayed, discarded }) {
  if (replayed) return badge("good", "replayed");
  return discarded ? badge("neutral", "discarded") : badge("warning", "waiting");
}
