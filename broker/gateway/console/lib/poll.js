// Data that is loaded again and again while a page shows it.

import { redraw } from "./dom.js";

/**
 * Has one request at a time, none while the tab is hidden, and keeps its last value when a request fails.
 * @template T
 */
export class Poll {
  /** @type {T | undefined} */
  value;
  /** Why the last request failed. @type {Error | undefined} */
  error;
  /** When `value` arrived. */
  loadedAt = 0;

  #load;
  #everyMs;
  #signal;
  #timer = 0;
  #isLoading = false;
  #isOutdated = false;

  /**
   * @param {AbortSignal} signal Ends the polling.
   * @param {number} everyMs From the start of one request to the next. With `Infinity`, only `refresh` loads again.
   * @param {(signal: AbortSignal) => Promise<T>} load
   */
  constructor(signal, everyMs, load) {
    this.#signal = signal;
    this.#everyMs = everyMs;
    this.#load = load;
    if (everyMs !== Infinity) document.addEventListener("visibilitychange", () => this.#loadIfVisible(), { signal });
    void this.refresh();
  }

  /** Loads now, or right after the request in flight, whose response may be older than a change. */
  async refresh() {
    clearTimeout(this.#timer);
    this.#isOutdated = this.#isLoading;
    if (this.#isLoading || this.#signal.aborted) return;
    this.#isLoading = true;
    const startedAt = performance.now();
    try {
      this.value = await this.#load(this.#signal);
      this.error = undefined;
      this.loadedAt = Date.now();
    } catch (error) {
      this.error = /** @type {Error} */ (error);
    }
    this.#isLoading = false;
    redraw();
    if (this.#isOutdated) void this.refresh();
    else this.#schedule(performance.now() - startedAt);
  }

  /**
   * A slow cluster is asked at most half of the time. A denied request is not repeated, because each is audited.
   * @param {number} tookMs
   */
  #schedule(tookMs) {
    if (this.#everyMs === Infinity || (this.error && "isDenial" in this.error && this.error.isDenial)) return;
    this.#timer = setTimeout(() => this.#loadIfVisible(), Math.max(this.#everyMs - tookMs, tookMs));
  }

  #loadIfVisible() {
    if (!document.hidden) void this.refresh();
  }
}
