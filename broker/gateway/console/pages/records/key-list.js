// Lists the keys that start with a prefix: page by page, or live.

import * as api from "../../api/calls.js";
import { field } from "../../lib/bytes.js";
import { h } from "../../lib/dom.js";
import { count, dateTime, plural } from "../../lib/format.js";
import { Poll } from "../../lib/poll.js";
import { remember } from "../../lib/route.js";
import { form, input, labelled } from "../../ui/form.js";
import { icon } from "../../ui/icons.js";
import { badge, button, muted, status } from "../../ui/parts.js";
import { empty, errorNotice, loaded, loading } from "../../ui/states.js";
import { createTable } from "../../ui/table.js";
import { KeyWatch } from "./key-watch.js";
import { preview } from "./record.js";

/**
 * @import { KeyItem, KeyPage } from "../../api/types.js"
 * @import { Key } from "../../lib/bytes.js"
 */

const PAGE_KEYS = 50;

/**
 * @param {string} topic
 * @param {URLSearchParams} query
 * @param {AbortSignal} signal
 * @param {(key: Key) => void} lookUp
 */
export function createKeyList(topic, query, signal, lookUp) {
  const values = { prefix: query.get("prefix") ?? "" };
  const table = createKeysTable(lookUp);
  /** @type {{ prefix: string, after?: string, poll: Poll<KeyPage> } | undefined} */
  let page;
  /** @type {KeyWatch | undefined} */
  let watch;

  /**
   * @param {string} prefix
   * @param {string} [after]
   */
  function list(prefix, after) {
    remember({ prefix });
    watch?.stop();
    watch = undefined;
    const load = () => api.keys(topic, prefix, { after, limit: PAGE_KEYS }, signal);
    page = { prefix, after, poll: new Poll(signal, Infinity, load) };
  }

  function startWatch() {
    remember({ prefix: values.prefix });
    page = undefined;
    watch = new KeyWatch(topic, values.prefix, signal);
  }

  /** @param {NonNullable<typeof page>} current */
  const pageView = ({ prefix, after, poll }) =>
    loaded(poll, ({ items, next }) => [
      h(
        "div.spread.reading",
        muted(`${plural(items.length, "key")}${after || next ? " on this page" : ""}.`),
        h(
          "div.actions",
          after && button("First keys", () => list(prefix), { class: "small" }),
          next && button("Next keys", () => list(prefix, next), { class: "small" }),
        ),
      ),
      items.length > 0 && table(items),
    ]);

  /** @param {KeyWatch} current */
  const watchView = ({ items, error, isRunning, isLive, changes }) => [
    errorNotice(error),
    items
      ? [
          h(
            "div.spread.reading",
            status(isLive ? "good" : "neutral", isLive ? "Live." : isRunning ? "Reconnecting…" : "Stopped."),
            muted(`${plural(items.length, "key")}, and ${plural(changes, "change")} so far.`),
          ),
          items.length > 0 && table(items),
        ]
      : isRunning && loading(),
  ];

  // Each list reads the whole topic, so none starts unless the user or the address asks for it.
  if (values.prefix) list(values.prefix);
  return {
    refresh: () => void page?.poll.refresh(),
    view: () =>
      h(
        "section.card",
        { key: "key-list", "aria-label": "List" },
        form(
          "form.toolbar",
          () => list(values.prefix),
          labelled("Prefix", input(values, "prefix", { type: "search", class: "mono", placeholder: "Any" })),
          h(
            "div.actions",
            h("button.button", "List"),
            watch?.isRunning
              ? button([icon("pause"), "Stop"], () => watch?.stop())
              : button([icon("play"), "Watch"], startWatch),
          ),
        ),
        page && pageView(page),
        watch && watchView(watch),
        !page && !watch && empty("topic", "List the keys", "Watch also shows each change at once."),
      ),
  };
}

/** A key's value, or who holds it as a lock. @param {KeyItem} item */
export function valueView({ record, lock }) {
  if (lock) return [badge("neutral", "lock"), " ", preview(lock.value), muted(` token ${count(lock.token)}`)];
  const value = field(record, "value");
  return value === null ? badge("neutral", "tombstone") : preview(value);
}

/** @param {(key: Key) => void} lookUp */
function createKeysTable(lookUp) {
  /** @param {KeyItem} item */
  const opener = ({ record }) => {
    const key = field(record, "key") ?? "";
    return h("button.opens-row", { onclick: () => lookUp(key) }, preview(key));
  };
  /** @type {import("../../ui/table.js").Column<KeyItem>[]} */
  const columns = [
    { title: "Key", cell: opener },
    { title: "Changed", cell: ({ record }) => muted(h("span.number", dateTime(record.timestamp))) },
    { title: "Expires", cell: (item) => muted(h("span.number", dateTime(item.expires_at_ms ?? null))) },
    { title: "Value", kind: "fill", cell: valueView },
  ];
  return createTable({ label: "Keys", key: ({ record }) => api.encodedKey(field(record, "key") ?? ""), columns });
}
