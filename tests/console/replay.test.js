// The replay of a dead letter to the group that failed.

import assert from "node:assert/strict";
import { test } from "node:test";

import { click, rows, shows, useConsole } from "./support/browser.js";

const { cluster, open } = useConsole({ nodes: 1 });

test("a dead letter is replayed to its group, with a corrected value", async () => {
  await cluster.createTopic("prices", "--replicas", "1");
  await cluster.publish("prices", [{ value: "7,25" }]);
  const member = ["sub", "prices", "--group", "pricing", "--until", "end"];
  await cluster.run([...member, "--max-deliveries", "1", "--exec", "exit 3"]);
  const page = await open("dead-letters/prices.dlq");
  const dialog = page.getByRole("dialog");
  const letters = rows(page, "Dead letters");
  await letters.getByRole("checkbox").check();
  await click(page, "Replay 1 selected");
  await dialog.getByLabel("Corrected value").fill("7.25");
  await shows(dialog, "To pricing in prices");
  await shows(dialog, "Group pricing has no running member");
  await click(dialog, "Replay");
  await shows(page, "Nothing is waiting");
  assert.equal((await cluster.read("prices")).length, 1);
  assert.deepEqual(
    (await cluster.read("prices.for-group.pricing.replay")).map(({ value }) => value),
    ["7.25"],
  );
});
