// Counts the waiting dead letters for the Flow page. A count reads the topics, so it is repeated only after a change.

import * as api from "../../api/calls.js";
import { Poll } from "../../lib/poll.js";
import { holdsDeadLetters } from "./graph.js";

/**
 * @import { Flow } from "../../api/types.js"
 * @import { Waiting } from "./graph.js"
 */

const RECOUNT_AFTER_MS = 15_000;

/**
 * @param {AbortSignal} signal
 * @returns {(flow: Flow) => { waiting?: Map<string, Waiting>, error?: Error, isCurrent: boolean }} The last count, and
 * whether it is of the topics as they are now.
 */
export function createCounter(signal) {
  /** @type {Poll<{ waiting: Map<string, Waiting>, sizes: string }> | undefined} */
  let poll;
  let counted = { sizes: "[]", at: -Infinity };

  return (flow) => {
    const names = flow.topics.filter(holdsDeadLetters).map(({ name }) => name);
    // A replay or a discard makes the topic's journal grow, whose name begins with the topic's.
    const related = flow.topics.filter((topic) => names.some((name) => topic.name.startsWith(name)));
    const sizes = JSON.stringify(related.map(({ name, size }) => `${name} ${size.local_bytes}`).sort());

    const isOutdated = sizes !== counted.sizes || poll?.error !== undefined;
    if (isOutdated && performance.now() - counted.at >= RECOUNT_AFTER_MS) {
      counted = { sizes, at: performance.now() };
      if (poll) void poll.refresh();
      else poll = new Poll(signal, Infinity, () => count(counted, signal));
    }
    return { waiting: poll?.value?.waiting, error: poll?.error, isCurrent: sizes === (poll?.value?.sizes ?? "[]") };
  };
}

/**
 * @param {{ sizes: string }} topics
 * @param {AbortSignal} signal
 */
async function count({ sizes }, signal) {
  /** @type {Map<string, Waiting>} */
  const waiting = new Map();
  // The list counts only each topic's newest records.
  const uncounted = [];
  for (const { topic, letters, replayed, discarded, unread } of await api.deadLetterTopics(signal)) {
    const left = letters - replayed - discarded;
    if (left > 0) waiting.set(topic, { letters: left, hasMore: unread > 0 });
    else if (unread > 0) uncounted.push(topic);
  }

  for (const name of uncounted) {
    const page = await api.deadLetters(name, { waiting: true, limit: 1 }, signal).catch(ignoreDenial);
    if (page?.letters.length) waiting.set(name, { letters: 1, hasMore: page.next !== null });
  }
  return { waiting, sizes };
}

/** The list leaves out the topics that the user may not read, too. @param {Error} error */
function ignoreDenial(error) {
  if (!("isDenial" in error && error.isDenial)) throw error;
  return null;
}
