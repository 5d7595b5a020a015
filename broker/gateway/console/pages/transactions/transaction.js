// The page of one transactional id: its current or last transaction, and the dialog that aborts it.

import * as api from "../../api/calls.js";
import { visible } from "../../lib/bytes.js";
import { h } from "../../lib/dom.js";
import { duration } from "../../lib/format.js";
import { Poll } from "../../lib/poll.js";
import { openDialog } from "../../ui/dialog.js";
import { button, card, link, pageHeader, series, stats, status } from "../../ui/parts.js";
import { loaded, notice } from "../../ui/states.js";
import { createTable, rowLink } from "../../ui/table.js";
import { toast } from "../../ui/toast.js";
import { SLOW_TRANSACTION_MS } from "../traffic.js";

/** @import { Transaction, TransactionSummary } from "../../api/types.js" */

/** @type {import("../../ui/table.js").Column<Transaction["topics"][number]>[]} */
const TOPIC_COLUMNS = [
  { title: "Topic", cell: ({ topic }) => rowLink(link("topics", topic)) },
  { title: "Partitions", kind: "fill", cell: ({ partitions }) => series(partitions, 24) },
];

/** @type {import("../../ui/table.js").Column<string>[]} */
const GROUP_COLUMNS = [{ title: "Group", kind: "fill", cell: (group) => rowLink(link("groups", group)) }];

/** @type {import("../index.js").PageFactory} */
export function transactionPage({ path: [, id] }, signal) {
  const poll = new Poll(signal, 2000, () => api.transaction(id, signal));
  const topics = createTable({ label: "Topics", key: ({ topic }) => topic, columns: TOPIC_COLUMNS, none: "None." });
  const groups = createTable({ label: "Groups", key: (group) => group, columns: GROUP_COLUMNS, none: "None." });

  /** @param {Transaction} transaction */
  const content = (transaction) => [
    stats([
      { label: "State", value: transaction.state },
      { label: "Age", value: duration(transaction.age_ms), tone: isSlow(transaction) && "warning" },
      { label: "Timeout", value: duration(transaction.timeout_ms) },
    ]),
    card({ title: "Topics that it holds back" }, topics(transaction.topics)),
    card({ title: "Groups whose offsets it commits" }, groups(transaction.groups)),
  ];

  function view() {
    const summary = poll.value && `Producer ${poll.value.producer_id}, epoch ${poll.value.producer_epoch}`;
    return [
      pageHeader(
        { title: id, parent: ["Transactions", "transactions"], summary },
        poll.value?.state === "open" &&
          button("Abort", () => openAbort(id, () => poll.refresh()), { class: "destructive" }),
      ),
      loaded(poll, content),
    ];
  }
  return { title: id, view };
}

/** @param {TransactionSummary} transaction */
export function stateView(transaction) {
  return status(isSlow(transaction) ? "warning" : "neutral", transaction.state);
}

/** @param {TransactionSummary} transaction */
function isSlow({ age_ms: age }) {
  return Number(age) >= SLOW_TRANSACTION_MS;
}

/**
 * @param {string} id
 * @param {() => unknown} reload
 */
function openAbort(id, reload) {
  const body = () => [
    h("p", "This discards the records and offsets of the transaction that is open then. Its producer's commit fails."),
    notice("warning", "If a Flink checkpoint includes it, Flink does not write those records again."),
  ];
  const run = async () => {
    const { aborted } = await api.abortTransaction(id);
    toast(aborted ? "Aborted the transaction." : "The transaction had already ended.");
    reload();
  };
  openDialog({
    title: `Abort ${visible(id)}?`,
    body,
    submit: { label: "Abort transaction", run, isDestructive: true },
  });
}
