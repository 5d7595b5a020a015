// The dialog that replays dead letters. It shows what a dry run finds first, and replays no more than that.

import * as api from "../../api/calls.js";
import { Problem } from "../../api/http.js";
import { field } from "../../lib/bytes.js";
import { h } from "../../lib/dom.js";
import { count, plural } from "../../lib/format.js";
import { Poll } from "../../lib/poll.js";
import { openDialog } from "../../ui/dialog.js";
import { input, labelled, select, textArea } from "../../ui/form.js";
import { facts } from "../../ui/parts.js";
import { errorNotice, loading, notice } from "../../ui/states.js";
import { toast } from "../../ui/toast.js";

/** @import { DeadLetter, Replay } from "../../api/types.js" */

const TYPING_PAUSE_MS = 400;

/** @type {[value: string, label: string][]} */
const RECIPIENTS = [
  ["group", "Only the group that gave up"],
  ["topic", "Every group of a topic"],
];

const sentence = (/** @type {string} */ text) => `${text.charAt(0).toUpperCase()}${text.slice(1)}.`;

/**
 * @param {string} topic
 * @param {DeadLetter[] | null} letters Null for all that are waiting.
 * @param {() => unknown} onReplayed
 * @param {AbortSignal} signal
 */
export function openReplay(topic, letters, onReplayed, signal) {
  const stored = letters?.length === 1 ? field(letters[0], "value") : null;
  const original = typeof stored === "string" ? stored : "";
  const values = { recipient: "group", to: "", trust: "", value: original };
  // A text area turns each line break into a line feed, which is no correction.
  const isCorrected = () => ![original, original.replace(/\r\n?/g, "\n")].includes(values.value);
  const repeated = letters?.filter(({ replayed }) => replayed).length ?? 0;
  const selection = {
    letters: letters?.map(({ partition, offset }) => ({ partition, offset: BigInt(offset) })),
    all: letters?.some(({ replayed, discarded }) => replayed || discarded) ?? false,
  };
  const isToGroup = () => values.recipient === "group";
  const target = () =>
    isToGroup()
      ? { trust: values.trust.trim() || null, value: isCorrected() ? values.value : null }
      : { to: values.to.trim() || null, republish: !values.to.trim() };
  const plan = new Poll(signal, Infinity, async () => {
    const options = target();
    const outcome = await replay(topic, { ...selection, ...options, dry_run: true });
    return { key: JSON.stringify(options), outcome };
  });
  const planned = () => (!plan.error && plan.value?.key === JSON.stringify(target()) ? plan.value.outcome : null);
  let timer = 0;
  const oninput = () => {
    clearTimeout(timer);
    timer = setTimeout(() => plan.refresh(), TYPING_PAUSE_MS);
  };

  const body = () => {
    const outcome = planned();
    return [
      h(
        "div",
        { oninput },
        labelled("Replay to", select(values, "recipient", RECIPIENTS)),
        isToGroup() ? groupFields(values, letters?.length === 1, original) : topicFields(values),
      ),
      errorNotice(plan.error) ?? (outcome ? planView(outcome) : loading()),
      repeated > 0 && notice("warning", `This repeats the replay of ${plural(repeated, "dead letter")}.`),
    ];
  };
  const isReady = () => Number(planned()?.replayed) + Number(planned()?.taken_up) > 0;
  const run = async () => {
    const outcome = await replay(topic, { ...selection, ...target(), before: planned()?.ends });
    const { homeless, unverified, denied, refused, uncertain } = outcome;
    const left = outcome.left_out + homeless + unverified + denied + refused + uncertain;
    const sentences = [`Replayed ${plural(outcome.replayed, "dead letter")}.`];
    if (left > 0) sentences.push(`${count(left)} could not be replayed.`);
    const needless = outcome.repeated + outcome.superseded + outcome.finished + outcome.due_again;
    if (needless > 0) sentences.push(`${count(needless)} needed no replay.`);
    sentences.push(...outcome.group_warnings.map(sentence));
    toast(sentences.join(" "));
    onReplayed();
  };
  const title = letters ? `Replay ${plural(letters.length, "dead letter")}?` : "Replay all waiting dead letters?";
  openDialog({ title, body, submit: { label: "Replay", run, isReady } });
}

/**
 * An incomplete replay is a result here, because the dialog says what is left out.
 * @param {string} topic
 * @param {object} options
 */
async function replay(topic, options) {
  try {
    return await api.replay(topic, options);
  } catch (error) {
    if (error instanceof Problem && error.replay) return /** @type {Replay} */ (error.replay);
    throw error;
  }
}

/**
 * @param {{ trust: string, value: string }} values
 * @param {boolean} isSingle Only a single dead letter can get another value.
 * @param {string} original Its value, if that is text.
 */
function groupFields(values, isSingle, original) {
  return [
    isSingle && labelled("Corrected value", textArea(values, "value", { placeholder: original ? "" : "Unchanged" })),
    labelled(
      "Trusted topic",
      input(values, "trust", { placeholder: "None" }),
      "Its dead letters are replayed even without a matching original record.",
    ),
  ];
}

/** @param {{ to: string }} values */
function topicFields(values) {
  return labelled(
    "Publish to",
    input(values, "to", { placeholder: "The topic that each came from" }),
    "Every group that reads the topic gets the records, also those that had no trouble.",
  );
}

/** @param {{ topic: string, group?: string }} target */
function label({ topic, group }) {
  return group ? `To ${group} in ${topic}` : `To ${topic}`;
}

/** @param {Replay} outcome */
function planView(outcome) {
  const { to, replayed, taken_up: takenUp, left_out: leftOut, homeless, unverified, refused, warnings } = outcome;
  const skipped = (/** @type {number} */ letters, /** @type {string} */ why) =>
    letters > 0 && notice("warning", `${plural(letters, "dead letter")} will be left out: ${why}`);
  return [
    facts(to.map((target) => [label(target), plural(target.letters, "record")])),
    ...outcome.group_warnings.map((warning) => notice("warning", sentence(warning))),
    ...warnings.map((warning) => notice("warning", `The ${warning}.`)),
    replayed + takenUp === 0 && notice("neutral", "There is nothing to replay."),
    takenUp > 0 && notice("neutral", `This also finishes an interrupted replay of ${plural(takenUp, "dead letter")}.`),
    skipped(leftOut, "stored without a value, or refused by the topic."),
    skipped(refused, `the group can't get a replay of its own. Replay to "${RECIPIENTS[1][1]}" instead.`),
    skipped(outcome.denied, "you may neither publish to nor manage the topic of origin."),
    skipped(outcome.repeated, "another dead letter replays the same record."),
    skipped(outcome.superseded, "the key has a later record, which a replay would undo."),
    skipped(outcome.finished, "the group has finished the record since, after a reset."),
    skipped(outcome.due_again, "the group gets the record again anyway, after a reset."),
    skipped(outcome.uncertain, "the group may have finished the record since. Use `busbar dlq replay --all`."),
    skipped(homeless, "the topic of origin was deleted. Replay them to another topic."),
    skipped(unverified, "the original record could not be matched. Name the topic above to replay anyway."),
  ];
}
