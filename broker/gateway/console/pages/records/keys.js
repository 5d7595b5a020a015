// Looks up a key in a topic's key index: its version and its history.

import * as api from "../../api/calls.js";
import { field, visible } from "../../lib/bytes.js";
import { h } from "../../lib/dom.js";
import { count, dateTime } from "../../lib/format.js";
import { Poll } from "../../lib/poll.js";
import { remember } from "../../lib/route.js";
import { form, input, labelled } from "../../ui/form.js";
import { badge, button, muted } from "../../ui/parts.js";
import { empty, loaded, notice } from "../../ui/states.js";
import { createTable } from "../../ui/table.js";
import { openRecord, preview } from "./record.js";

/** @import { KeyHistory } from "../../api/types.js" */

const PAGE_RECORDS = 50;

/**
 * @param {string} topic
 * @param {URLSearchParams} query
 * @param {AbortSignal} signal
 */
export function createKeys(topic, query, signal) {
  const values = { key: query.get("lookup") ?? "" };
  const table = createHistoryTable(signal);
  /** One page of one key. @type {{ key: string, after?: string, poll: Poll<KeyHistory> } | undefined} */
  let lookup;

  /**
   * @param {string} key
   * @param {string} [after]
   */
  function show(key, after) {
    remember({ lookup: key });
    const load = () => api.keyHistory(topic, key, { after, limit: PAGE_RECORDS }, signal);
    lookup = { key, after, poll: new Poll(signal, Infinity, load) };
  }

  /** @param {NonNullable<typeof lookup>} current */
  const results = ({ key, after, poll }) =>
    loaded(poll, ({ items, next, current_version: version, log_start: logStart, compacted }) => [
      h(
        "div.spread.reading",
        h("span", h("code", visible(key)), version ? [" is at version ", h("code", version), "."] : " is absent."),
        h(
          "div.actions",
          after && button("Newest", () => show(key), { class: "small" }),
          next && button("Older", () => show(key, next), { class: "small" }),
        ),
      ),
      compacted && notice("neutral", "The topic is compacted, so a key's history has only its last record."),
      !compacted &&
        !next &&
        Number(logStart) > 0 &&
        notice("neutral", `A trim, retention or a copy may have removed records before offset ${count(logStart)}.`),
      items.length > 0 && table(items),
    ]);

  if (values.key) show(values.key);
  return {
    refresh: () => lookup && show(lookup.key),
    /** The key and the version that the user sees. */
    shown: () => lookup?.poll.value && { key: lookup.key, version: lookup.poll.value.current_version },
    view: () =>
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
  };
}

/** @param {AbortSignal} signal */
function createHistoryTable(signal) {
  /** @type {import("../../ui/table.js").Column<KeyHistory["items"][number]>[]} */
  const columns = [
    { title: "Time", cell: ({ record }) => muted(h("span.number", dateTime(record.timestamp, { withMillis: true }))) },
    {
      title: "Offset",
      kind: "number",
      cell: ({ record }) => h("button.opens-row", { onclick: () => openRecord(record, signal) }, count(record.offset)),
    },
    {
      title: "Value",
      kind: "fill",
      cell: ({ record }) => {
        const value = field(record, "value");
        return value === null ? badge("neutral", "tombstone") : preview(value);
      },
    },
  ];
  return createTable({ label: "History", key: ({ version }) => version, columns });
}
