// Something that the user starts and that takes a while, such as a request that changes the cluster.

import { redraw } from "./dom.js";

export class Action {
  isRunning = false;
  /** Why the last run failed. @type {Error | undefined} */
  error;

  /** Does nothing during another run, so that a double click acts once. @param {() => unknown} work */
  async run(work) {
    if (this.isRunning) return;
    this.isRunning = true;
    this.error = undefined;
    try {
      await work();
    } catch (error) {
      this.error = /** @type {Error} */ (error);
    }
    this.isRunning = false;
    redraw();
  }
}
