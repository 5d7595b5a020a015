// What an operator looks for: transactions, sizes, a queue's settings, users and rules, and moves.

import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import { test } from "node:test";

import { click, rows, shows, useConsole } from "./support/browser.js";
import { eventually } from "./support/cluster.js";

const { cluster, open } = useConsole({ nodes: 3 });

test("users and rules are listed, and a principal has those of its prefixes", async () => {
  await cluster.createUser("shop-eu", "--publish", "orders");
  await cluster.createUser("scraper", "--monitor");
  await cluster.run(["acl", "deny", "shop-*", "--subscribe", "payroll"]);
  const page = await open("access");
  await shows(page, "2 users and 3 rules");
  await shows(page, "The rules are not enforced");
  await rows(page, "Users").getByRole("link", { name: "shop-eu" }).click();
  await page.getByRole("heading", { name: "shop-eu" }).waitFor();
  await shows(rows(page, "Rules").filter({ hasText: "deny" }), "payroll");
  assert.equal(await rows(page, "Rules").count(), 2);
});

test("a topic that a transaction holds back says so, and leads to its abort", async () => {
  await cluster.createTopic("ledger");
  cluster.spawn(["pub", "ledger", "--atomic", "--producer-name", "import", "--timeout", "10m"]).stdin.write("open\n");
  const page = await open("topics/ledger");
  await shows(page, "A transaction is open");
  await cluster.publish("ledger", [{ value: "behind it" }]);
  await shows(page, "Readers wait");
  await shows(page, "The readers of 1 partition have waited");
  assert.doesNotMatch(await page.locator("body").innerText(), /No records|Healthy/);
  await open("flow");
  await shows(page, "waits for a transaction");
  await open("cluster");
  await page.getByRole("link", { name: "ledger/0" }).click();
  await page.getByRole("link", { name: "Show the transactions" }).click();
  await shows(rows(page, "Transactions"), "ledger");
  await page.getByRole("link", { name: "import" }).click();
  await shows(rows(page, "Topics"), "ledger");
  await click(page, "Abort");
  await click(page, "Abort transaction");
  await shows(page, "Healthy");
  await open("topics/ledger");
  await shows(rows(page, "Records"), "behind it");
  assert.equal(await rows(page, "Records").count(), 1);
});

test("records appear when their transaction commits", async () => {
  await cluster.createTopic("batch");
  const { stdin } = cluster.spawn(["pub", "batch", "--atomic", "--timeout", "10m"]);
  stdin.write("at last\n");
  const page = await open("topics/batch");
  await shows(page, "A transaction is open");
  stdin.end();
  await shows(rows(page, "Records"), "at last");
});

test("a topic's size counts one copy, and all", async () => {
  await cluster.createTopic("images", "--partitions", "4");
  const record = (partition) => ({ partition, value_base64: randomBytes(256 * 1024).toString("base64") });
  await cluster.publish("images", [0, 1, 2, 3].map(record));
  const page = await open("topics");
  await shows(rows(page, "Topics").filter({ hasText: "images" }), /^1 MiB$/);
  await open("topics/images");
  await shows(page, "3 MiB on all disks");
});

test("a queue's setting is shown, changed and reset", async () => {
  const name = "share.delivery.count.limit";
  await cluster.createTopic("jobs");
  await cluster.run(["group", "set", "workers", "--topic", "jobs", "--max-deliveries", "7"]);
  const stored = async () => (await (await fetch(`${cluster.url}v1/groups/workers/settings`)).json()).settings[name];
  const page = await open("groups/workers");
  const dialog = page.getByRole("dialog");
  const row = rows(page, "Settings").filter({ hasText: name });
  await shows(row, "7");
  assert(!(await rows(page, "Settings").locator("td:last-child").allTextContents()).includes(""), "each has a meaning");
  await click(row, name);
  await dialog.getByRole("textbox").fill("often");
  await click(dialog, "Save setting");
  await dialog.getByRole("alert").waitFor();
  await dialog.getByRole("textbox").fill("9");
  await click(dialog, "Save setting");
  await shows(row, "9");
  assert.equal(await stored(), "9");
  await click(row, name);
  await dialog.getByRole("combobox").selectOption("default");
  await click(dialog, "Save setting");
  await eventually(async () => assert.equal(await stored(), null));
});

test("a move shows its reason", async () => {
  const page = await open("cluster");
  await shows(page, "No partition is moving");
  // A real move of a small partition ends between two polls.
  const moves = [{ topic: "jobs", partition: 0, from: [1, 2, 4], to: [1, 2, 3], reason: "node 4 is dead" }];
  const state = await (await fetch(`${cluster.url}v1/cluster`)).json();
  await page.route("**/v1/cluster?*", (route) => route.fulfill({ json: { ...state, moving: 1, moves } }));
  await shows(rows(page, "Moves").filter({ hasText: "1, 2, 4" }), "node 4 is dead");
});

test("a stalled node does not show as up", async () => {
  const page = await open("cluster");
  const state = await (await fetch(`${cluster.url}v1/cluster`)).json();
  assert.equal(state.nodes[0].stalled, false);
  state.nodes[0].stalled = true;
  await page.route("**/v1/cluster?*", (route) => route.fulfill({ json: state }));
  await shows(rows(page, "Nodes").first(), "Stalled");
});
