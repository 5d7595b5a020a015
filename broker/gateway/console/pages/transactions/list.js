// The transactions in progress, oldest first.

import * as api from "../../api/calls.js";
import { matches } from "../../lib/collections.js";
import { h } from "../../lib/dom.js";
import { duration, plural, UNKNOWN } from "../../lib/format.js";
import { Poll } from "../../lib/poll.js";
import { searchBox } from "../../ui/form.js";
import { link, muted, pageHeader, series } from "../../ui/parts.js";
import { empty, loaded } from "../../ui/states.js";
import { createTable, rowLink } from "../../ui/table.js";
import { stateView } from "./transaction.js";

/**
 * @import { Transaction, TransactionSummary } from "../../api/types.js"
 * @typedef {TransactionSummary & Partial<Transaction>} Row
 */

/** Each one's topics take a request, so only the oldest have them. */
const DESCRIBED_MAX = 10;

/** @type {import("../../ui/table.js").Column<Row>[]} */
const COLUMNS = [
  { title: "Transactional id", cell: ({ id }) => rowLink(link("transactions", id)), sortBy: ({ id }) => id },
  { title: "State", cell: stateView, sortBy: ({ state }) => state },
  {
    title: "Topics",
    kind: "fill",
    cell: ({ topics }) => (topics ? series(topics.map(({ topic }) => link("topics", topic))) : muted(UNKNOWN)),
  },
  { title: "Age", kind: "number", cell: (row) => duration(row.age_ms), sortBy: (row) => Number(row.age_ms) },
  { title: "Timeout", kind: "number", cell: (row) => duration(row.timeout_ms) },
];

/** @type {import("../index.js").PageFactory} */
export function transactionsPage({ query }, signal) {
  const state = { search: query.get("search") ?? "" };
  const poll = new Poll(signal, 2000, load);
  const table = createTable({ label: "Transactions", key: ({ id }) => id, columns: COLUMNS });
  const content = (/** @type {Row[]} */ all) =>
    all.length === 0
      ? empty("ok", "No transaction is in progress", "This lists those whose ids you may see.")
      : table(all.filter(({ id }) => matches(state.search, id)));
  const view = () => [
    pageHeader(
      { title: "Transactions", summary: poll.value && `${plural(poll.value.length, "transaction")} in progress` },
      searchBox(state, "Find an id"),
    ),
    h("div.card", loaded(poll, content)),
  ];
  return { title: "Transactions", view };
}

/**
 * @param {AbortSignal} signal
 * @returns {Promise<Row[]>}
 */
async function load(signal) {
  const all = (await api.transactions(signal)).sort((a, b) => Number(b.age_ms) - Number(a.age_ms));
  // A temporary id may be gone by now.
  return Promise.all(
    all.map((row, at) => (at < DESCRIBED_MAX ? api.transaction(row.id, signal).catch(() => row) : row)),
  );
}
