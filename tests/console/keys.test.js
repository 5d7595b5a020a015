// The keys of a topic with a key index.

import assert from "node:assert/strict";
import { test } from "node:test";

import { click, rows, shows, useConsole } from "./support/browser.js";

const { cluster, open } = useConsole({ nodes: 1 });

test("a publish on a version that somebody else has replaced stores nothing", async () => {
  const key = "..";
  const version = async () => (await cluster.run(["key", "get", "accounts", key]))[0].version;
  await cluster.createTopic("accounts", "--replicas", "1", "--key-index");
  await cluster.publish("accounts", [{ key, value: "opened" }]);
  const page = await open("topics/accounts");
  await click(page, "Keys");
  await page.getByLabel("Key", { exact: true }).fill(key);
  await click(page, "Look up");
  await shows(page, await version());

  await click(page, "Publish");
  const dialog = page.getByRole("dialog");
  await dialog.getByLabel("Value").fill("mine");
  await cluster.publish("accounts", [{ key, value: "theirs" }]);
  await click(dialog, "Publish record");
  const current = await version();
  await shows(dialog, `nothing was stored: the key ".." is at version ${current}`);
  assert.doesNotMatch(await dialog.innerText(), /may have been made/);

  await dialog.getByLabel("Version", { exact: true }).fill(current);
  await click(dialog, "Publish record");
  await shows(rows(page, "History"), "mine");
  assert.deepEqual(await rows(page, "History").locator("td:last-child").allInnerTexts(), ["mine", "theirs", "opened"]);
});

test("Publish sets the key that is typed, and not the one that was looked up", async () => {
  const values = async () => (await cluster.run(["key", "list", "users"])).map(({ key, value }) => `${key}=${value}`);
  await cluster.createTopic("users", "--replicas", "1", "--store");
  await cluster.run(["key", "put", "users", "alice", "hers"]);
  const page = await open("topics/users?tab=keys&lookup=alice");
  const dialog = page.getByRole("dialog");
  const publish = async (value) => {
    await dialog.getByLabel("Value").fill(value);
    await click(dialog, "Publish record");
    await shows(rows(page, "History"), value);
  };

  await shows(rows(page, "History"), "current");
  await page.getByLabel("Key", { exact: true }).fill("dave");
  await click(page, "Publish");
  await publish("typed");

  // The dialog opens with the version of dave as its condition.
  await dialog.waitFor({ state: "detached" });
  await click(page, "Publish");
  await dialog.getByLabel("Key", { exact: true }).fill("erin");
  await publish("corrected");
  assert.deepEqual(await values(), ["alice=hers", "dave=typed", "erin=corrected"]);
});

test("a store's keys are listed, watched, given an expiry and deleted", async () => {
  const page = await open("topics");
  const dialog = page.getByRole("dialog");
  await click(page, "Create topic");
  await dialog.getByLabel("Name").fill("config");
  await dialog.getByLabel("Replicas").fill("1");
  await dialog.getByLabel("A key-value store").check();
  await click(dialog, "Create topic");
  await click(page, "Keys");

  const binary = { key_base64: Buffer.from("eu/\xff", "latin1").toString("base64"), value: "bytes" };
  await cluster.publish("config", [{ key: "eu/rate", value: "first" }, { key: "us/rate", value: "other" }, binary]);
  const listed = rows(page, "Keys");
  await page.getByLabel("Prefix").fill("eu/");
  await click(page, "List");
  await shows(listed, "bytes");
  assert.deepEqual(await listed.locator("td:last-child").allInnerTexts(), ["first", "bytes"]);

  await click(page, "Watch");
  await shows(page, "Live.");
  await cluster.run(["key", "put", "config", "eu/rate", "second"]);
  await shows(listed, "second");

  await listed.last().getByRole("button").click();
  await shows(rows(page, "History"), "bytes");
  await click(page, "Publish");
  await dialog.getByLabel("Value").fill("expiring");
  await dialog.getByLabel("Expires after").fill("1h");
  await click(dialog, "Publish record");
  await shows(page, "and expires at");
  await shows(listed.last(), "expiring");

  await dialog.waitFor({ state: "detached" });
  await click(page, "Delete key");
  await click(dialog, "Delete key");
  await shows(page, "1 key, and 3 changes so far.");
  assert.deepEqual(await listed.locator("td:last-child").allInnerTexts(), ["second"]);
});
