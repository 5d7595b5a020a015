// Everyday tasks: finding a record, reading configs, freeing a stuck group, and all of it on a phone.

import assert from "node:assert/strict";
import { test } from "node:test";

import { click, rows, screenshot, shows, useConsole } from "./support/browser.js";
import { eventually } from "./support/cluster.js";

const PHONE = { width: 390, height: 844 };

const { cluster, open } = useConsole({ nodes: 1 });
const createTopic = (name, ...flags) => cluster.createTopic(name, "--replicas", "1", ...flags);
const describe = async (group) => (await cluster.run(["group", "describe", group]))[0];

/** Starts a member that always fails at offset 1. The records are an hour old, so the group is behind at once. */
async function startStuckGroup(group, topic) {
  const timestamp = Date.now() - 3_600_000;
  await createTopic(topic);
  await cluster.publish(
    topic,
    ["ok", "poison", "ok"].map((value, n) => ({ key: `customer-${n}`, value, timestamp })),
  );
  cluster.spawn(["sub", topic, "--group", group, "--max-deliveries", "1000", "--exec", "grep -q ok || exit 3"]);
  await eventually(async () => {
    assert.equal((await describe(group)).partitions[0].committed, 1);
    assert.match(JSON.stringify(await cluster.run(["why", `${topic}/0/1`])), /exit status: 3/);
  });
}

/** Fails if anything is cut off at the side, or needs to be scrolled sideways. */
async function fitsPhone(page, name) {
  await screenshot(page, `phone-${name}`);
  const overflowing = await page
    .locator("html, .map, .table-scroll, .tabs, td, dialog")
    .evaluateAll((all) =>
      all
        .filter((element) => element.scrollWidth > element.clientWidth + 1)
        .map((element) => element.outerHTML.slice(0, 80)),
    );
  assert.deepEqual(overflowing, [], name);
}

test("records are found by key and by text, also in a tail", async () => {
  await createTopic("people");
  await cluster.publish("people", [
    { key: "ann", value: "Moved to Köln" },
    { key: "anna", value_base64: Buffer.from([0xff, ...Buffer.from("köln")]).toString("base64") },
    { key: "bob", value: "moved", headers: [{ name: "city", value: "KÖLN" }] },
    { key: "ann", value: "left" },
    ...Array.from({ length: 300 }, () => ({ value: "filler" })),
  ]);
  const page = await open("topics/people?key=ann");
  const lists = (...offsets) =>
    eventually(async () =>
      assert.deepEqual(await rows(page, "Records").getByRole("button").allTextContents(), offsets),
    );
  await shows(page, "2 matches in 304 records. Searched the last 50,000 offsets");
  await lists("3", "0");

  await page.getByLabel("Text").fill("köln");
  await click(page, "Search");
  await lists("0");
  await page.getByLabel("Key", { exact: true }).fill("");
  await click(page, "Search");
  await lists("2", "1", "0");
  await screenshot(page, "search");

  for (const [text, filter] of [
    ["city=köln", ""],
    ["", "city=KÖLN"],
  ]) {
    await page.getByLabel("Text").fill(text);
    await page.getByLabel("Filter").fill(filter);
    await click(page, "Search");
    await shows(page, filter ? "1 match. Searched" : "1 match in 304 records");
    await lists("2");
  }

  await page.getByLabel("Filter").fill("");
  await page.getByLabel("Text").fill("köln");
  await click(page, "Tail");
  await cluster.publish("people", [{ value: "Bonn" }, { value: "Köln" }]);
  await lists("305");
});

test("a search shows its progress, stops at its limit, and continues without a gap", async () => {
  await createTopic("haystack", "--partitions", "2");
  await cluster.run(["pub", "haystack", "--partition", "1"], `${"hay\n".repeat(100_000)}needle\n`);
  const page = await open("topics/haystack?from=earliest&text=needle");
  await shows(page, "0 matches in 100,000 records. The scan has reached its limit");

  // The request is held back, because the rest of the scan would end between two frames.
  let release;
  const released = new Promise((resolve) => (release = resolve));
  await page.route("**/records?*", (route) => released.then(() => route.continue()));
  await click(page, "Search further");
  await page.getByRole("progressbar").waitFor();
  await screenshot(page, "search-progress");
  release();
  await shows(page, "1 match in 100,001 records. Searched to the end.");

  await page.getByLabel("Text").fill("hay");
  await click(page, "Search");
  await shows(page, "200 matches in 200 records. The scan has reached its limit");
  await page.getByLabel("From").selectOption("newest");
  await click(page, "Search");
  await shows(page, /24,999 matches in 25,000 records\. Searched.*Only the last/);
  await shows(rows(page, "Records").first(), "99,999");
});

test("a topic shows its configs, and a queue the values of its defaults", async () => {
  await createTopic("tasks", "--retention", "1h");
  const page = await open("topics/tasks");
  const cells = (table, name) =>
    rows(page, table)
      .filter({ has: page.getByText(name, { exact: true }) })
      .innerText();
  await click(page, "Configs");
  assert.match(await cells("Configs", "retention.ms"), /3600000\s+this topic/);
  assert.match(await cells("Configs", "message.timestamp.type"), /CreateTime\s+default/);
  await page.setViewportSize(PHONE);
  await fitsPhone(page, "configs");

  await cluster.run(["group", "set", "runners", "--topic", "tasks", "--max-deliveries", "7"]);
  await open("groups/runners");
  assert.match(await cells("Settings", "share.record.lock.duration.ms"), /30000\s+default/);
  assert.match(await cells("Settings", "share.delivery.count.limit"), /7\s+this queue/);
  assert.match(await cells("Settings", "busbar.outage.grace.ms"), /\s0\s+300000 with a breaker/);
  await fitsPhone(page, "queue");
});

test("an internal topic offers no changes, unlike a user's topic with the same prefix", async () => {
  await eventually(() => createTopic("__mine"));
  await cluster.run(["sub", "__mine", "--group", "first", "--until", "end"]);
  const page = await open("topics/__groups");
  const actions = page.getByRole("button", { name: /^(Delete|Publish|Change)$/ });
  await rows(page, "Partitions").first().waitFor();
  assert.equal(await actions.count(), 0);
  await screenshot(page, "internal");

  await open("topics/__mine");
  await shows(page, "No records");
  assert.equal(await actions.count(), 3);
});

test("tables and Flow fit a phone", async () => {
  const topic = "payments.europe.settlements.with_a_name_that_is_wider_than_a_phone";
  await startStuckGroup("settler", topic);
  await cluster.run([
    "sub",
    topic,
    "--group",
    "audit",
    "--until",
    "end",
    "--max-deliveries",
    "1",
    "--exec",
    "grep -q ok",
  ]);
  const page = await open("flow?search=payments");
  await page.setViewportSize(PHONE);
  const edge = page.locator(".stack-edge", { hasText: "to settler" });
  await shows(edge, /lag [1-9]/);
  await fitsPhone(page, "flow");
  await edge.getByRole("link", { name: "settler" }).click();
  await shows(page, "exit status: 3");
  await fitsPhone(page, "stuck");

  for (const [path, table] of [
    [`topics/${topic}`, "Records"],
    [`dead-letters/${topic}.dlq`, "Dead letters"],
    ["groups", "Groups"],
    ["cluster", "Nodes"],
    ["topics?search=payments", "Topics"],
  ]) {
    await open(path);
    await rows(page, table).first().waitFor();
    await fitsPhone(page, table.toLowerCase().replace(" ", "-"));
  }

  await click(page, "Topic");
  await click(page, "Topic");
  await shows(rows(page, "Topics").first(), ".dlq");
});

test("a scheduled record at the committed offset hides neither the stuck record nor what a reset repeats", async () => {
  const timestamp = Date.now() - 3_600_000;
  await createTopic("reminders");
  await cluster.run(["pub", "reminders", "--deliver-after", "2h", "later"]);
  await cluster.publish(
    "reminders",
    ["ok", "ok", "poison"].map((value, n) => ({ key: `customer-${n}`, value, timestamp })),
  );
  const failing = ["--max-deliveries", "1000", "--exec", "grep -q ok || exit 3"];
  const member = cluster.spawn(["sub", "reminders", "--group", "reminding", ...failing]);
  await eventually(async () => assert.equal((await describe("reminding")).partitions[0].oldest_due, 3));

  const page = await open("groups/reminding");
  await shows(page.getByRole("region", { name: "Oldest unfinished records" }), "reminders/0/3");
  await click(page, "Reset offsets");
  await click(page.getByRole("dialog"), "Review");
  await shows(page.getByRole("dialog"), "about 2 of its records again");
  member.kill();
});

test("a stuck group gives its reason, is paused and resumed, and skips the record", async () => {
  await startStuckGroup("billing", "invoices");
  const page = await open("groups");
  const asked = page.waitForRequest(/\/why\?group=billing$/);
  await open("groups/billing");
  await asked;
  const stuck = page.getByRole("region", { name: "Oldest unfinished records" });
  await shows(stuck, "invoices/0/1");
  await shows(stuck, "exit status: 3");
  await screenshot(page, "stuck");

  await click(page, "Pause");
  await click(page, "Pause group");
  await shows(page, "Paused since");
  assert((await describe("billing")).pause);
  await screenshot(page, "paused");
  await open("groups?search=billing");
  await shows(rows(page, "Groups"), "Paused");
  await open("groups/billing");
  await click(page, "Resume");
  await click(page, "Resume group");
  await shows(page, "billing is resumed");
  await eventually(async () => assert.equal((await describe("billing")).pause, null));

  await click(stuck, "Skip");
  await shows(page.getByRole("dialog"), "gives up this record");
  assert.equal((await describe("billing")).partitions[0].committed, 1);
  await screenshot(page, "skip");
  await click(page, "Skip record");
  await shows(page, "Skipped invoices/0/1.");
  await stuck.waitFor({ state: "detached" });
  await eventually(async () => assert.equal((await describe("billing")).partitions[0].committed, 3));
});

test("the review of a reset shows its warnings", async () => {
  await cluster.run(["topic", "create", "left", "right", "--replicas", "1"]);
  await cluster.publish("left", [{ value: "a" }, { value: "b" }]);
  await cluster.publish("right", [{ value: "a" }, { value: "b" }]);
  await cluster.run(["sub", "left", "right", "--group", "both-sides", "--until", "end"]);
  const page = await open("groups");
  const dialog = page.getByRole("dialog");
  await page.getByRole("link", { name: "both-sides" }).click();
  await click(page, "Reset offsets");
  await page.setViewportSize(PHONE);
  await dialog.getByLabel("Reset to").selectOption("time");
  const time = await dialog.getByLabel("Local time").boundingBox();
  const frame = await dialog.boundingBox();
  assert(time.x + time.width <= frame.x + frame.width, "the field for the time runs off the dialog");
  await dialog.getByLabel("Reset to").selectOption("offset");
  await dialog.getByLabel("Offset", { exact: true }).fill("1");
  await click(dialog, "Review");
  await shows(dialog, "a different record in each of 2 partitions");
});
