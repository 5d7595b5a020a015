// The keys of a topic with a key index: one key's version and history, its deletion, and the list of a store's keys.

import * as api from "../../api/calls.js";
import { hasStatus } from "../../api/http.js";
import { typedKey } from "../../lib/bytes.js";
import { h } from "../../lib/dom.js";
import { count, dateTime } from "../../lib/format.js";
import { Poll } from "../../lib/poll.js";
import { remember } from "../../lib/route.js";
import { openDialog } from "../../ui/dialog.js";
import { form, input, labelled } from "../../ui/form.js";
import { badge, button, muted } from "../../ui/parts.js";
import { empty, loaded, notice } from "../../ui/states.js";
import { createTable } from "../../ui/table.js";
import { toast } from "../../ui/toast.js";
import { createKeyList, valueView } from "./key-list.js";
import { newIdempotencyKey } from "./publish.js";
import { openRecord, preview } from "./record.js";

/**
 * @import { KeyHistory, KeyItem, Topic } from "../../api/types.js"
 * @import { Key } from "../../lib/bytes.js"
 */

const PAGE_RECORDS = 50;

/**
 * @param {string} topic
 * @param {URLSearchParams} query
 * @param {AbortSignal} signal
 */
export function createKeys(topic, query, signal) {
  const values = { key: query.get("lookup") ?? "" };
  const table = createHistoryTable(signal);
  const list = createKeyList(topic, query, signal, show);
  /** One page of one key. @type {{ key: Key, after?: string, poll: Poll<KeyHistory> } | undefined} */
  let lookup;

  /**
   * @param {Key} key
   * @param {string} [after]
   */
  function show(key, after) {
    values.key = typedKey(key);
    load(key, after);
  }

  /**
   * Like `show`, but keeps what the user has typed.
   * @param {Key} key
   * @param {string} [after]
   */
  function load(key, after) {
    remember({ lookup: typedKey(key) });
    const history = () => api.keyHistory(topic, key, { after, limit: PAGE_RECORDS }, signal);
    lookup = { key, after, poll: new Poll(signal, Infinity, history) };
  }

  /** @param {Key} [written] The key that the user has written, which is shown next. */
  function refresh(written) {
    list.refresh();
    if (written !== undefined) show(written);
    else if (lookup) load(lookup.key);
  }

  /** The key in the input, with its version if the user sees that. A key that can't be typed leaves the input empty. */
  function shown() {
    if (!lookup || values.key !== typedKey(lookup.key)) return { key: values.key || undefined };
    return { key: lookup.key, version: lookup.poll.value?.current_version };
  }

  /** @param {NonNullable<typeof lookup>} current */
  const results = ({ key, after, poll }) =>
    loaded(poll, ({ items, next, current_version: version, log_start: logStart, compacted }) => [
      h(
        "div.spread.reading",
        h("span", preview(key), stateView(version, items)),
        h(
          "div.actions",
          after && button("Newest", () => load(key), { class: "small" }),
          next && button("Older", () => load(key, next), { class: "small" }),
          version &&
            button("Delete key", () => openDeleteKey(topic, key, version, refresh), { class: "small destructive" }),
        ),
      ),
      compacted && notice("neutral", "The topic is compacted, so a key's history has only its last record."),
      !compacted &&
        !next &&
        Number(logStart) > 0 &&
        notice("neutral", `A trim, retention or a copy may have removed records before offset ${count(logStart)}.`),
      items.length > 0 && table(items.map((item) => ({ ...item, isCurrent: item.version === version }))),
    ]);

  if (values.key) show(values.key);
  return {
    refresh,
    shown,
    view: (/** @type {Topic} */ { cleanup }) => [
      h(
        "section.card",
        { key: "keys", "aria-label": "Keys" },
        form(
          "form.toolbar",
          () => show(values.key),
          labelled("Key", input(values, "key", { type: "search", class: "mono", required: true })),
          h("div.actions", h("button.button", "Look up")),
        ),
        lookup ? results(lookup) : empty("search", "Look up a key", "Its version and its records appear here."),
      ),
      cleanup !== "delete" && list.view(),
    ],
  };
}

/**
 * @param {string | null} version
 * @param {KeyItem[]} items
 */
function stateView(version, items) {
  if (!version) return " is absent.";
  const expiry = items.find((item) => item.version === version)?.expires_at_ms;
  return [" is at version ", h("code", version), expiry === undefined ? "." : `, and expires at ${dateTime(expiry)}.`];
}

/**
 * Deletes the version that the user sees, and no later one.
 * @param {string} topic
 * @param {Key} key
 * @param {string} version
 * @param {() => unknown} onChange
 */
function openDeleteKey(topic, key, version, onChange) {
  const headers = { "if-match": `"${version}"`, "idempotency-key": newIdempotencyKey() };
  const body = () => [
    h("p", "This deletes the key ", preview(key), ", if it is still at version ", h("code", version), "."),
    h(
      "p",
      "Consumers get a tombstone. If the key is a timer, that is cancelled. If it is a lock, its holder loses it.",
    ),
  ];
  const run = async () => {
    try {
      await api.deleteKey(topic, key, headers);
    } catch (error) {
      if (hasStatus(error, 412)) onChange();
      throw error;
    }
    toast("Deleted the key.");
    onChange();
  };
  openDialog({ title: "Delete a key", body, submit: { label: "Delete key", run, isDestructive: true } });
}

/** @param {AbortSignal} signal */
function createHistoryTable(signal) {
  /** @type {import("../../ui/table.js").Column<KeyItem & { isCurrent: boolean }>[]} */
  const columns = [
    { title: "Time", cell: ({ record }) => muted(h("span.number", dateTime(record.timestamp, { withMillis: true }))) },
    {
      title: "Offset",
      kind: "number",
      cell: ({ record }) => h("button.opens-row", { onclick: () => openRecord(record, signal) }, count(record.offset)),
    },
    { title: "State", cell: ({ isCurrent }) => isCurrent && badge("good", "current") },
    { title: "Value", kind: "fill", cell: valueView },
  ];
  return createTable({ label: "History", key: ({ version }) => version, columns });
}
