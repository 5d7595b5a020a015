// The console on a cluster with 300 topics and 10,000 partitions.

import assert from "node:assert/strict";
import { test } from "node:test";

import { click, rows, shows, useConsole } from "./support/browser.js";

const ELEMENTS_MAX = 3000;

const { cluster, open } = useConsole({ nodes: 1 });

test("every page stays small", async (t) => {
  const counts = [9701, ...Array(299).fill(1)];
  for (const [n, partitions] of counts.entries()) {
    await cluster.createTopic(`topic-${n}`, "--partitions", String(partitions), "--replicas", "1");
  }
  await cluster.publish("topic-0", [{ value: "the one record", partition: 999 }]);
  await cluster.run(["sub", "topic-0", "--group", "readers", "--until", "end"]);
  let page;
  for (const [path, text] of [
    ["flow", /\d+ (other )?topics/],
    ["cluster", "10,000"],
    ["topics", "1–50 of 300"],
    ["groups/readers", "1–50 of 9,701"],
    ["topics/topic-0", "the one record"],
    ["topics/topic-0?tab=partitions", "1–50 of 9,701"],
  ]) {
    const start = performance.now();
    page = await open(path);
    await shows(page, text);
    t.diagnostic(`${path} showed after ${Math.round(performance.now() - start)} ms`);
    assert((await page.locator("*").count()) < ELEMENTS_MAX, path);
  }
  await click(page, "Next offset");
  await rows(page, "Partitions").first().getByRole("link", { name: "999" }).waitFor();
});
