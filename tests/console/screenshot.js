// Writes docs/console.png: the Flow page of a real cluster. `make screenshot` runs it.

import { join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";

import { launch, openTab, shows, signIn } from "./support/browser.js";
import { Cluster } from "./support/cluster.js";
import { runShop } from "./support/shop.js";

/** The rates are means over up to 10 s. */
const SETTLE_MS = 15_000;

const cluster = new Cluster();
let browser, stopShop;
try {
  await cluster.start({ nodes: 1, secure: true });
  stopShop = await runShop(cluster);
  await sleep(SETTLE_MS);
  browser = await launch();
  const { page } = await openTab(browser, { viewport: { width: 1280, height: 600 }, deviceScaleFactor: 1.5 });
  await page.goto(cluster.url);
  await signIn(page, cluster.adminToken);
  await shows(page, "dead letters ·");
  await page.screenshot({ path: join(import.meta.dirname, "../../docs/console.png"), fullPage: true });
} finally {
  stopShop?.();
  await Promise.all([browser?.close(), cluster.stop()]);
}
