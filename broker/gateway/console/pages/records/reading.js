// One read of a topic's records, within bounds that keep the tab responsive whatever the topic holds.

import * as api from "../../api/calls.js";
import { redraw } from "../../lib/dom.js";

/**
 * @import { StoredRecord } from "../../api/types.js"
 * @import { Query } from "../../lib/route.js"
 */

const KEPT_BYTES_MAX = 32 * 2 ** 20;
const TAIL_RECORDS_MAX = 500;
/** A tail that gets more within a second skips to the end of the topic. */
const TAIL_BURST = { records: 2000, bytes: 8 * 2 ** 20 };
const TAIL_PAUSE_MS = 2000;
const REDRAW_MS = 200;

export class Reading {
  isRunning = true;
  /** Whether records were left out: by a read for their size, by a tail for their rate. */
  isIncomplete = false;
  /** Partitions that were left out, because they had no leader. */
  skipped = 0;
  /** @type {Error | undefined} */
  error;

  /** In the order of arrival. @type {{ record: StoredRecord, size: number }[]} */
  #kept = [];
  #keptBytes = 0;
  #stop = new AbortController();
  #isRedrawDue = false;

  /**
   * @param {string} topic
   * @param {Query} query With `until: "never"`, the read is a tail.
   * @param {AbortSignal} pageSignal
   */
  constructor(topic, query, pageSignal) {
    this.query = query;
    this.isTail = query.until === "never";
    const signal = AbortSignal.any([pageSignal, this.#stop.signal]);
    (this.isTail ? this.#tail(topic, signal) : this.#read(topic, signal))
      .catch((error) => (this.error = signal.aborted ? undefined : error))
      .finally(() => this.stop());
  }

  get records() {
    return this.#kept.map(({ record }) => record);
  }

  stop() {
    this.#stop.abort();
    this.isRunning = false;
    redraw();
  }

  /**
   * @param {string} topic
   * @param {Query} query
   * @param {AbortSignal} signal
   */
  #open(topic, query, signal) {
    return api.records(topic, query, signal, (partitions) => {
      this.skipped = partitions;
      redraw();
    });
  }

  /**
   * @param {string} topic
   * @param {AbortSignal} signal
   */
  async #read(topic, signal) {
    for await (const item of this.#open(topic, this.query, signal)) {
      this.#keep(item);
      this.isIncomplete = this.#keptBytes > KEPT_BYTES_MAX;
      if (this.isIncomplete) return;
    }
  }

  /**
   * @param {string} topic
   * @param {AbortSignal} signal
   */
  async #tail(topic, signal) {
    for (let query = this.query; !signal.aborted; query = { ...query, from: "latest" }) {
      const connection = new AbortController();
      const isFlooded = await this.#follow(this.#open(topic, query, AbortSignal.any([signal, connection.signal])));
      connection.abort();
      if (!isFlooded) return;
      this.isIncomplete = true;
      // A hidden tab gets no frames, so it stays disconnected.
      await new Promise((resolve) => setTimeout(() => requestAnimationFrame(resolve), TAIL_PAUSE_MS));
    }
  }

  /**
   * Keeps the newest records. Returns true once they come too fast.
   * @param {ReturnType<typeof api.records>} items
   */
  async #follow(items) {
    let burst = { start: 0, records: 0, bytes: 0 };
    for await (const item of items) {
      this.#keep(item);
      while (this.#kept.length > TAIL_RECORDS_MAX || this.#keptBytes > KEPT_BYTES_MAX) {
        this.#keptBytes -= this.#kept.shift()?.size ?? 0;
      }
      if (performance.now() - burst.start > 1000) burst = { start: performance.now(), records: 0, bytes: 0 };
      burst.records += 1;
      burst.bytes += item.size;
      if (burst.records > TAIL_BURST.records || burst.bytes > TAIL_BURST.bytes) return true;
    }
    return false;
  }

  /** @param {{ record: StoredRecord, size: number }} item */
  #keep(item) {
    this.#kept.push(item);
    this.#keptBytes += item.size;
    if (this.#isRedrawDue) return;
    this.#isRedrawDue = true;
    setTimeout(() => {
      this.#isRedrawDue = false;
      redraw();
    }, REDRAW_MS);
  }
}
