// The cluster's state, which every page shows in the top bar, and the rates of its nodes over the last minutes.

import { Poll } from "../lib/poll.js";
import * as api from "./calls.js";
import { hasStatus } from "./http.js";

/** @import { Cluster, Rates } from "./types.js" */

export const HISTORY_SECONDS = 300;
/** Each request asks for this much more history than is missing. */
const OVERLAP_SECONDS = 5;

export class ClusterWatch {
  /** Each node's rates by time. They stay when the node goes down. @type {Map<number, Map<number, Rates>>} */
  history = new Map();
  /** The last known address of each node's HTTP port. @type {Map<number, string>} */
  httpAddresses = new Map();
  /** Set if the user may not monitor the cluster. @type {Error | undefined} */
  denial;
  #loadedAt = -Infinity;

  /** @param {AbortSignal} signal */
  constructor(signal) {
    /** Its value is null after a denial. @type {Poll<Cluster | null>} */
    this.poll = new Poll(signal, 1000, () => this.#load(signal));
  }

  /** Whether the node that served the page does not respond. */
  get isCutOff() {
    return hasStatus(this.poll.error, 0);
  }

  /** Asks again after a denial. */
  retry() {
    this.denial = undefined;
    void this.poll.refresh();
  }

  /** @param {AbortSignal} signal */
  async #load(signal) {
    // Any user may make this call, and it tells whether the node responds.
    if (this.denial) return api.whoAmI(signal).then(() => null);
    const missing = Math.ceil((Date.now() - this.#loadedAt) / 1000) + OVERLAP_SECONDS;
    try {
      const cluster = await api.cluster(Math.min(Math.max(missing, OVERLAP_SECONDS), HISTORY_SECONDS), signal);
      this.#record(cluster);
      return cluster;
    } catch (error) {
      if (!hasStatus(error, 403)) throw error;
      this.denial = /** @type {Error} */ (error);
      return null;
    }
  }

  /** @param {Cluster} cluster */
  #record({ nodes, time_ms: now }) {
    this.#loadedAt = Date.now();
    this.history = new Map(
      nodes.map(({ id, history }) => {
        const all = [...(this.history.get(id)?.values() ?? []), ...history];
        const recent = all.filter(({ time_ms: time }) => time >= now - HISTORY_SECONDS * 1000);
        return [id, new Map(recent.map((rates) => [rates.time_ms, rates]))];
      }),
    );
    for (const { id, http_address: address } of nodes) if (address) this.httpAddresses.set(id, address);
  }
}
