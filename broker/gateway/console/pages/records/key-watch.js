// The current values of the keys with a prefix, kept up to date within bounds that keep the tab responsive.

import * as api from "../../api/calls.js";
import { Problem } from "../../api/http.js";
import { field, toArray } from "../../lib/bytes.js";
import { redraw } from "../../lib/dom.js";
import { bytes, count } from "../../lib/format.js";

/**
 * @import { KeyItem } from "../../api/types.js"
 * @typedef {{ byKey: Map<string, { item: KeyItem, size: number }>, size: number }} Values
 */

const KEYS_MAX = 5000;
const SIZE_MAX = 32 * 2 ** 20;
const RECONNECT_MS = 2000;
const REDRAW_MS = 200;

export class KeyWatch {
  isRunning = true;
  /** Whether the watch is connected, and has all current values. */
  isLive = false;
  /** The changes after the current values. */
  changes = 0;
  /** @type {Error | undefined} */
  error;
  /** Ordered by key. Undefined until the first current values are complete. @type {KeyItem[] | undefined} */
  items;

  /** @type {Values} */
  #values = { byKey: new Map(), size: 0 };
  /** The values after a `reset`, which replace the shown ones when they are complete. @type {Values | undefined} */
  #loading;
  /** @type {string | undefined} */
  #resumeId;
  #stop = new AbortController();
  #isRedrawDue = false;

  /**
   * @param {string} topic
   * @param {string} prefix
   * @param {AbortSignal} pageSignal
   */
  constructor(topic, prefix, pageSignal) {
    void this.#run(topic, prefix, AbortSignal.any([pageSignal, this.#stop.signal]));
  }

  stop() {
    this.#stop.abort();
    this.isRunning = false;
    this.isLive = false;
    redraw();
  }

  /**
   * @param {string} topic
   * @param {string} prefix
   * @param {AbortSignal} signal
   */
  async #run(topic, prefix, signal) {
    while (!signal.aborted) {
      try {
        for await (const event of api.watchKeys(topic, prefix, signal, this.#resumeId)) this.#take(event);
      } catch (error) {
        if (signal.aborted) break;
        this.error = /** @type {Error} */ (error);
        const isTransient = error instanceof Problem && (error.status === 0 || error.status >= 500);
        if (!isTransient) break;
      }
      this.isLive = false;
      redraw();
      // A hidden tab gets no frames, so it stays disconnected.
      await new Promise((resolve) => setTimeout(() => requestAnimationFrame(resolve), RECONNECT_MS));
    }
    this.stop();
  }

  /** @param {api.ServerEvent} event */
  #take({ name, data, size, id }) {
    if (name === "reset") {
      this.#loading = { byKey: new Map(), size: 0 };
      this.isLive = false;
    } else if (name === "ready") {
      this.#values = this.#loading ?? this.#values;
      this.#loading = undefined;
      this.isLive = true;
      this.error = undefined;
    } else if (data) {
      apply(this.#loading ?? this.#values, data, size);
      if (this.isLive) this.changes += 1;
    }
    this.#resumeId = id ?? this.#resumeId;
    if (!this.#loading) this.#redrawSoon();
  }

  #redrawSoon() {
    if (this.#isRedrawDue) return;
    this.#isRedrawDue = true;
    setTimeout(() => {
      this.#isRedrawDue = false;
      const { byKey } = this.#values;
      this.items = [...byKey].sort(([a], [b]) => (a < b ? -1 : 1)).map(([, { item }]) => item);
      redraw();
    }, REDRAW_MS);
  }
}

/**
 * @param {Values} values
 * @param {KeyItem} item
 * @param {number} size
 */
function apply(values, item, size) {
  // With one character for each byte, the keys sort as the node sorts them.
  const key = Array.from(toArray(field(item.record, "key") ?? ""), (byte) => String.fromCharCode(byte)).join("");
  values.size -= values.byKey.get(key)?.size ?? 0;
  values.byKey.delete(key);
  if (field(item.record, "value") === null) return;

  if (values.byKey.size === KEYS_MAX || values.size + size > SIZE_MAX) {
    throw new Error(`A watch here shows at most ${count(KEYS_MAX)} keys or ${bytes(SIZE_MAX)}. Enter a longer prefix.`);
  }
  values.byKey.set(key, { item, size });
  values.size += size;
}
