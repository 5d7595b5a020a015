// The deleted topics, and the dialogs that undelete and purge one.

import * as api from "../../api/calls.js";
import { visible } from "../../lib/bytes.js";
import { h } from "../../lib/dom.js";
import { dateTime, UNKNOWN } from "../../lib/format.js";
import { Poll } from "../../lib/poll.js";
import { openDialog } from "../../ui/dialog.js";
import { input, labelled } from "../../ui/form.js";
import { badge, button, card, muted } from "../../ui/parts.js";
import { loaded } from "../../ui/states.js";
import { createTable } from "../../ui/table.js";
import { toast } from "../../ui/toast.js";

/** @import { DeletedTopic } from "../../api/types.js" */

/**
 * Returns the card's view.
 * @param {AbortSignal} signal
 * @param {() => unknown} onUndeleted
 */
export function trashCard(signal, onUndeleted) {
  const deleted = new Poll(signal, 3000, () => api.deletedTopics(signal));
  const refresh = () => Promise.all([deleted.refresh(), onUndeleted()]);

  /** @type {import("../../ui/table.js").Column<DeletedTopic>[]} */
  const columns = [
    { title: "Topic", kind: "fill", cell: nameView, sortBy: ({ name }) => name },
    { title: "Deleted", cell: (row) => dateTime(row.deleted_at_ms), sortBy: (row) => row.deleted_at_ms },
    { title: "By", cell: (row) => visible(row.deleted_by ?? UNKNOWN) },
    { title: "Kept until", cell: (row) => dateTime(row.expires_at_ms) },
    {
      title: "Actions",
      cell: (row) => [
        button("Undelete", () => openUndelete(row, refresh)),
        " ",
        row.in_trash && button("Purge", () => openPurge(row, refresh), { class: "destructive" }),
      ],
    },
  ];
  const table = createTable({ label: "Deleted topics", key: ({ id }) => id, columns, none: "The trash is empty." });
  return () => card({ title: "Trash" }, loaded(deleted, table));
}

/** @param {DeletedTopic} topic */
function nameView({ name, owned_topics, in_trash }) {
  return [
    name,
    " ",
    owned_topics.length > 0 && muted(`with ${owned_topics.join(", ")}`),
    !in_trash && badge("neutral", "only in the bucket"),
  ];
}

/**
 * @param {DeletedTopic} topic
 * @param {() => unknown} onDone
 */
function openUndelete({ id, name, in_trash }, onDone) {
  const values = { name };
  const body = () => [
    h("p", in_trash ? "It comes back as it was, with its groups' progress." : "It is restored from the bucket."),
    labelled("Name", input(values, "name", { required: true }), "Only an administrator may change it."),
  ];
  const run = async () => {
    const newName = values.name.trim();
    const { restoring, warnings } = await api.undeleteTopic(id, newName === name ? {} : { new_name: newName });
    const outcome = restoring ? `Restoring the topic ${newName}.` : `Undeleted the topic ${newName}.`;
    toast([outcome, ...warnings.map((warning) => visible(warning))].join(" "));
    onDone();
  };
  openDialog({ title: `Undelete ${name}?`, body, submit: { label: "Undelete topic", run } });
}

/**
 * @param {DeletedTopic} topic
 * @param {() => unknown} onDone
 */
function openPurge({ id, name }, onDone) {
  const body = () => [h("p", "This frees its space on the nodes. Only a backup can bring it back afterwards.")];
  const run = async () => {
    const { set_aside } = await api.purgeTopic(id);
    const letters = set_aside.length > 0 ? ` Its dead letters stay in ${set_aside.join(", ")}.` : "";
    toast(`Purged the topic ${name}.${letters}`);
    onDone();
  };
  openDialog({ title: `Purge ${name}?`, body, submit: { label: "Purge topic", run, isDestructive: true } });
}
