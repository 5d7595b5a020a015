// A topic's life in the console, from its creation to its undelete. What the page does is checked with the command.

import assert from "node:assert/strict";
import { test } from "node:test";

import { click, rows, shows, useConsole } from "./support/browser.js";

const { cluster, open } = useConsole({ nodes: 1 });
const createTopic = (name) => cluster.createTopic(name, "--replicas", "1");

test("a topic is created, changed and deleted", async () => {
  const page = await open("topics");
  const dialog = page.getByRole("dialog");
  const described = async () => (await cluster.run(["topic", "list"]))[0].topics.find(({ name }) => name === "made");
  await click(page, "Create topic");
  await dialog.getByLabel("Name").fill("made");
  await dialog.getByLabel("Partitions").fill("2");
  await dialog.getByLabel("Replicas").fill("1");
  await dialog.getByLabel("Retention time").fill("a week");
  await click(dialog, "Create topic");
  await shows(dialog, "is not a time");
  await dialog.getByLabel("Retention time").fill("7d");
  await click(dialog, "Create topic");
  await shows(page, "2 partitions · 1 replica");

  await click(page, "Change");
  await dialog.getByLabel("Retention time").fill("1h");
  await shows(dialog, "will be deleted");
  assert(await dialog.getByRole("button", { name: "Save changes" }).isDisabled());
  await dialog.getByRole("checkbox").check();
  await click(dialog, "Save changes");
  await shows(page, "retention: 1h");
  assert.equal((await described()).retention_ms, 3_600_000);

  await click(page, "Partitions");
  await rows(page, "Partitions").nth(1).waitFor();
  await click(page, "Delete");
  assert(await dialog.getByRole("button", { name: "Delete topic" }).isDisabled());
  await dialog.getByLabel("Type the topic's name").fill("made");
  await click(dialog, "Delete topic");
  await shows(page, "Deleted the topic made");
  assert.equal(await described(), undefined);

  await click(page, "Show trash");
  await rows(page, "Deleted topics").filter({ hasText: "made" }).getByRole("button", { name: "Undelete" }).click();
  await click(dialog, "Undelete topic");
  await shows(page, "Undeleted the topic made");
  assert.equal((await described()).retention_ms, 3_600_000);
});

test("a topic keeps its records until groups have finished them", async () => {
  const page = await open("topics");
  const dialog = page.getByRole("dialog");
  const described = async () => (await cluster.run(["topic", "list"]))[0].topics.find(({ name }) => name === "jobs");
  await click(page, "Create topic");
  await dialog.getByLabel("Name").fill("jobs");
  await dialog.getByLabel("Replicas").fill("1");
  await dialog.getByLabel("Keep until finished by").fill("mail, audit");
  await dialog.getByLabel("Minimum age").fill("1h");
  await click(dialog, "Create topic");
  await shows(page, "retention: until finished by mail and audit");
  assert.equal((await described()).retention_min_age_ms, 3_600_000);

  await click(page, "Change");
  await dialog.getByLabel("Keep until finished by").fill("");
  await click(dialog, "Save changes");
  await shows(page, "retention: forever");
  assert.equal((await described()).retention_groups, undefined);
});

test("a topic is renamed after a preview", async () => {
  await createTopic("before");
  await createTopic("before.dlq");
  const page = await open("topics/before");
  await click(page, "Rename");
  await page.getByRole("dialog").getByLabel("New name").fill("after");
  await click(page.getByRole("dialog"), "Preview");
  const preview = page.getByRole("dialog", { name: "Rename before to after?" });
  await shows(preview, "before.dlq becomes after.dlq");
  await click(preview, "Rename topic");
  await shows(page, "Renamed the topic before to after");
  assert((await cluster.run(["topic", "list"]))[0].topics.some(({ name }) => name === "after.dlq"));
});
