// Each page's main actions, on an open cluster. What the page does is checked with the `busbar` command.

import assert from "node:assert/strict";
import { join } from "node:path";
import { test } from "node:test";

import { click, rows, shows, useConsole } from "./support/browser.js";
import { eventually } from "./support/cluster.js";

const MARKUP = "<img src=x onerror=alert(1)>";
const GROUP = `</a>${MARKUP}&amp;?#%`;
const KAFKA_MEMBER = join(import.meta.dirname, "../python/kafka_member.py");

const { cluster, open } = useConsole({ nodes: 1 });
const createTopic = (name, ...flags) => cluster.createTopic(name, "--replicas", "1", ...flags);
const values = (count) => Array.from({ length: count }, (_, n) => ({ value: `value ${n}` }));
const hasNoMarkup = async (page) => assert.equal(await page.locator("main img, dialog img").count(), 0);

test("the page comes with a strict security policy", async () => {
  const page = await open("");
  await shows(page, "No topics yet");
  const policy = (await page.reload()).headers()["content-security-policy"];
  for (const part of ["default-src 'none'", "frame-ancestors 'none'", "require-trusted-types-for 'script'"]) {
    assert(policy.includes(part), policy);
  }
  assert.doesNotMatch(policy, /unsafe|\*/);
});

test("records are published, browsed and tailed, and stay text", async () => {
  await createTopic("notes");
  await cluster.publish("notes", [
    { value: "old", timestamp: Date.parse("2020-01-01") },
    { value_base64: "/wBB", headers: [{ name: "kind", value: "binary" }] },
  ]);
  const page = await open("topics/notes");
  const dialog = page.getByRole("dialog");
  const records = rows(page, "Records");
  const lists = (...offsets) =>
    eventually(async () => assert.deepEqual(await records.getByRole("button").allTextContents(), offsets));
  await shows(records, "ff 00 41");
  await click(page, "Publish");
  await dialog.getByLabel("Value").fill(`{"id":9007199254740993,"note":"${MARKUP}"}`);
  await dialog.getByLabel("Key").fill(`ключ${MARKUP}`);
  await dialog.getByLabel("Headers").fill(`<b>=${MARKUP}`);
  await click(dialog, "Publish record");
  await lists("2", "1", "0");
  assert.equal((await cluster.read("notes"))[2].key, `ключ${MARKUP}`);
  await records.first().click();
  for (const text of ['"id": 9007199254740993', `ключ${MARKUP}`, "<b>", "No group"]) await shows(dialog, text);
  await hasNoMarkup(page);
  await page.keyboard.press("Escape");

  await page.getByLabel("From").selectOption("offset");
  await page.getByLabel("Offset", { exact: true }).fill("2");
  await click(page, "Read");
  await lists("2");
  await page.getByLabel("From").selectOption("time");
  await page.getByLabel("Local time").fill("2021-01-01T00:00");
  await click(page, "Read");
  await lists("1", "2");
  await page.getByLabel("Filter").fill("kind = 'binary'");
  await click(page, "Read");
  await lists("1");
  await page.reload();
  await lists("1");

  await click(page, "Tail");
  await shows(page, "Live, newest first");
  await cluster.publish("notes", [{ value: "other" }, { value: "new", headers: [{ name: "kind", value: "binary" }] }]);
  await lists("4", "1");
});

test("the map shows a producer, its policy and a group, and leads to the group", async () => {
  await createTopic("clicks");
  await cluster.applyPolicy("{name: cap, topics: [clicks], rate_limit: {publish_records_per_second: 100000}}");
  // Only Kafka clients may name a group freely.
  const [{ nodes }] = await cluster.dev("status");
  const names = [`client.id=${MARKUP}`, `group.instance.id=${MARKUP}`];
  const member = cluster.spawn([KAFKA_MEMBER, nodes[0].kafka_address, GROUP, "clicks", ...names], {
    program: "busbar-python",
  });
  const producer = cluster.spawn(["pub", "clicks"]);
  const feeding = setInterval(() => producer.stdin.write("click\n"), 100).unref();
  const page = await open("flow?search=clicks");
  const map = page.getByRole("region", { name: "Map" });
  await map
    .locator(".edge", { hasText: "to clicks" })
    .filter({ hasText: /[1-9][\d.]*\/s/ })
    .filter({ hasText: "rate limit" })
    .waitFor({ state: "attached" });
  await hasNoMarkup(page);
  await map.getByRole("link", { name: `${GROUP}, 1 member` }).click();
  await page.getByRole("heading", { name: GROUP }).waitFor();
  await shows(rows(page, "Members"), `${MARKUP}/127.0.0.1`);
  await shows(page, /Kafka's \w+ protocol: Stable/);
  await shows(page.getByRole("figure", { name: "Lag" }), /Records\d/);
  await hasNoMarkup(page);
  await page.getByRole("link", { name: "Cluster" }).click();
  await shows(page.getByRole("figure", { name: "Records" }), /In[1-9]/);
  clearInterval(feeding);
  for (const child of [member, producer]) child.kill();
});

test("a group is reset only after the user has seen what that does", async () => {
  await createTopic("jobs");
  await cluster.publish("jobs", values(5));
  await cluster.run(["sub", "jobs", "--group", "workers", "--until", "end"]);
  const committed = async () => (await cluster.run(["group", "describe", "workers"]))[0].partitions[0].committed;
  const page = await open("groups");
  const dialog = page.getByRole("dialog");
  await page.getByRole("link", { name: "workers" }).click();
  await click(page, "Reset offsets");
  await dialog.getByLabel("Reset to").selectOption("offset");
  await dialog.getByLabel("Offset", { exact: true }).fill("2");
  await click(dialog, "Review");
  await shows(dialog, "about 3 of its records again");
  assert.equal(await committed(), 5);
  await click(dialog, "Reset offsets");
  await shows(page, "Reset 1 offset.");
  assert.equal(await committed(), 2);
});

test("the tables of partitions load only the page that they show, sorted over all pages", async () => {
  await createTopic("wide", "--partitions", "60");
  await cluster.publish("wide", [{ value: "first", partition: 57 }]);
  await cluster.run(["sub", "wide", "--group", "readers", "--until", "end"]);
  await cluster.publish("wide", [{ value: "unread", partition: 57 }]);
  for (const [path, column] of [
    ["topics/wide?tab=partitions", "Next offset"],
    ["groups/readers", "Lag"],
  ]) {
    const page = await open(path);
    const partitions = rows(page, "Partitions");
    await shows(page, "1–50 of 60");
    const loading = page.waitForResponse(/skip=50/);
    await click(page, "Next page");
    assert.equal((await (await loading).json()).partitions.length, 10);
    await eventually(async () => assert.equal(await partitions.count(), 10));
    await click(page, column);
    await partitions.first().getByRole("cell", { name: "57", exact: true }).waitFor();
    await shows(page, "1–50 of 60");
  }
});

test("dead letters are read, explained and replayed, only those selected", async () => {
  await createTopic("mails");
  await cluster.publish("mails", [...values(2), { value: MARKUP }]);
  await cluster.run([
    "sub",
    "mails",
    "--group",
    "mailer",
    "--until",
    "end",
    "--max-deliveries",
    "1",
    "--exec",
    "exit 3",
  ]);
  const page = await open("topics/mails");
  const dialog = page.getByRole("dialog");
  await click(page, "Why?");
  await dialog.getByLabel("Offset").fill("2");
  await click(dialog, "Find out");
  await dialog.getByRole("link", { name: "mails.dlq" }).click();
  const letters = rows(page, "Dead letters");
  await letters.filter({ hasText: MARKUP }).getByRole("button").click();
  await shows(dialog, "exit status: 3");
  await hasNoMarkup(page);
  await click(dialog, "Close");
  await letters.filter({ hasText: MARKUP }).getByRole("checkbox").check();
  await click(page, "Replay 1 selected");
  await shows(dialog, "To mailer in mails");
  await dialog.getByLabel("Replay to").selectOption("topic");
  await shows(dialog, "To mails");
  assert.equal((await cluster.read("mails")).length, 3);
  await click(dialog, "Replay");
  await letters.filter({ hasText: MARKUP }).waitFor({ state: "detached" });
  assert.deepEqual(
    (await cluster.read("mails")).slice(3).map(({ value }) => value),
    [MARKUP],
  );
  await page.getByRole("navigation").getByRole("link", { name: "Dead letters" }).click();
  await eventually(async () => assert.match(await rows(page, "Dead-letter topics").innerText(), /mailer.*\t2\t1\t0$/s));
});

test("a policy is validated, applied, changed and rolled back", async () => {
  await createTopic("quotes");
  const text = (setting) => `name: deadlines\ntopics: [quotes]\ntimeouts: {${setting}}\n`;
  const inForce = async () => (await cluster.run(["policy", "get", "deadlines"]))[0];
  const page = await open("policies");
  const [dialog, editor] = [page.getByRole("dialog"), page.getByLabel("Policy document")];
  const apply = async (version) => {
    await click(page, "Apply");
    await click(dialog, "Apply changes");
    await shows(page, `Version ${version}, applied`);
  };
  await page.getByRole("link", { name: "New policy" }).click();
  await editor.fill(text("delivry: 10s"));
  await shows(page.getByRole("alert"), /Line 3.*delivry/);
  await editor.fill("name: deadlines\n");
  await shows(page, "it sets nothing");
  await editor.fill(text("delivery: 10s"));
  await apply(1);
  await editor.fill(text("delivery: 5s"));
  await shows(page.locator("del"), "timeouts.delivery: 10s");
  await shows(page.locator("ins"), "timeouts.delivery: 5s");

  // Another's version, applied after the review, is not replaced unseen.
  await click(page, "Apply");
  await cluster.applyPolicy(text("delivery: 7s"));
  await click(dialog, "Apply changes");
  await dialog.getByRole("alert").waitFor();
  await click(dialog, "Cancel");
  await shows(page, "Version 2 was applied while you edited");
  await apply(3);
  assert.equal((await inForce()).text, text("delivery: 5s"));

  await click(page, "Roll back to version 1");
  await shows(dialog.locator("ins"), "delivery: 10s");
  await click(dialog, "Roll back");
  await shows(page, "Version 4, applied");
  assert.equal((await inForce()).rollback_of, 1);
  assert.equal(await editor.inputValue(), text("delivery: 10s"));
});

test("the keyboard reaches a topic, and refreshes leave its focus and selection alone", async () => {
  await createTopic("keys-b");
  const page = await open("");
  await shows(page, "Healthy");
  await page.keyboard.type("gt");
  const topics = rows(page, "Topics");
  await topics.first().waitFor();
  await page.keyboard.type("/keys");
  await eventually(async () => assert.equal(await topics.count(), 1));
  await topics.getByRole("link").focus();
  await topics.getByRole("link").evaluate((link) => getSelection().selectAllChildren(link));
  await createTopic("keys-a");
  await shows(topics, "keys-a");
  assert.deepEqual(await page.evaluate(() => [document.activeElement.textContent, String(getSelection())]), [
    "keys-b",
    "keys-b",
  ]);
  await page.keyboard.press("Enter");
  await page.getByRole("heading", { name: "keys-b" }).waitFor();
});

test("a hidden tab does not poll", async () => {
  const page = await open("topics/no-such-topic");
  await shows(page, "Not found");
  const requests = () =>
    page.evaluate(
      () => performance.getEntriesByType("resource").filter(({ startTime }) => startTime > window.hiddenAt).length,
    );
  const setHidden = (value) =>
    page.evaluate((hidden) => {
      window.hiddenAt ??= performance.now() + 1;
      Object.defineProperty(document, "hidden", { value: hidden, configurable: true });
      document.dispatchEvent(new Event("visibilitychange"));
    }, value);
  await setHidden(true);
  await page.waitForTimeout(2500);
  assert.equal(await requests(), 0);
  await setHidden(false);
  await eventually(async () => assert((await requests()) > 0));
});
