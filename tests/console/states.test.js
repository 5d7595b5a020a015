// The console calls nothing active, healthy or absent that is not.

import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import { test } from "node:test";

import { click, rows, shows, useConsole } from "./support/browser.js";
import { eventually } from "./support/cluster.js";

const { cluster, open } = useConsole({ nodes: 1 });
const createTopic = (name) => cluster.createTopic(name, "--replicas", "1");

test("a queue shows the work and the failures of a worker that is no member", async () => {
  await createTopic("thumbnails");
  await cluster.publish("thumbnails", [{ value: "cat" }]);
  const post = (action, body) =>
    fetch(`${cluster.url}v1/groups/scalers/${action}`, {
      method: "POST",
      headers: { "content-type": "application/json" },
      body: JSON.stringify(body),
    });
  const pull = () =>
    eventually(async () => {
      const response = await post("pull", { topics: ["thumbnails"], queue: true, lease_ms: 600_000 });
      return (await response.json()).deliveries[0].receipt;
    });

  const receipt = await pull();
  const page = await open("groups?search=scalers");
  await shows(rows(page, "Groups"), "Active");

  await post("nack", { receipts: [receipt] });
  await eventually(async () => {
    await post("nack", { receipts: [await pull()] });
    assert.match(await rows(page, "Groups").innerText(), /Failing/);
  });
});

test("a full quota shows on the pages of its topic and its policy, and in the top bar", async () => {
  await createTopic("crammed");
  await cluster.publish("crammed", [{ value: randomBytes(2 ** 18).toString("hex") }]);
  await cluster.applyPolicy("{name: tiny, topics: [crammed], storage_quota: {bytes: 1KiB}}");
  for (const path of ["topics/crammed", "policies/tiny"]) {
    const page = await open(path);
    await shows(page.getByRole("heading", { level: 1 }), path.split("/")[1]);
    await shows(page, "The storage quota of the policy tiny is full");
    await shows(page, "1 problem");
  }

  const page = await open("topics/crammed");
  const dialog = page.getByRole("dialog");
  await click(page, "Publish");
  await shows(dialog, "The storage quota of the policy tiny is full");
  assert(await dialog.getByRole("button", { name: "Publish record" }).isDisabled());
  await cluster.run(["policy", "delete", "tiny"]);
  await click(dialog, "Publish record");
  await shows(page, "Published to crammed");
});

test("Flow says that it is counting before it says that no dead letter waits", async () => {
  const page = await open("topics");
  await page.route("**/v1/flow?*", (route) => {
    const size = { partitions: 1, local_bytes: 0, replica_bytes: 0, remote_bytes: 0 };
    const topics = [{ name: "calm.dlq", partitions: 1, leaderless: 0, size, owners: [{ role: "dead_letters" }] }];
    return route.fulfill({ json: { topics, producers: [], groups: [], omitted: 0, unreachable_nodes: [] } });
  });
  const counted = {};
  counted.promise = new Promise((resolve) => (counted.resolve = resolve));
  await page.route("**/v1/dead-letters?*", (route) =>
    counted.promise.then(() => route.fulfill({ json: { topics: [], next: null } })),
  );

  await open("flow");
  await click(page, "In trouble");
  await shows(page, "Counting dead letters");
  counted.resolve();
  await shows(page, "no dead letter waits");
});

test("Flow finds a waiting dead letter that is older than those that the list counts", async () => {
  const page = await open("topics");
  const size = { partitions: 1, local_bytes: 0, replica_bytes: 0, remote_bytes: 0 };
  const topics = [{ name: "deep.dlq", partitions: 1, leaderless: 0, size, owners: [{ role: "dead_letters" }] }];
  const counts = { topic: "deep.dlq", letters: 5, replayed: 5, discarded: 0, unread: 1 };
  const respond = (pattern, json) => page.route(pattern, (route) => route.fulfill({ json }));
  await respond("**/v1/flow?*", { topics, producers: [], groups: [], omitted: 0, unreachable_nodes: [] });
  await respond("**/v1/dead-letters?*", { topics: [counts], next: null });
  await respond("**/v1/dead-letters/deep.dlq?*", { letters: [{}], next: null });

  await open("flow");
  await click(page, "In trouble");
  await shows(page, "deep.dlq");
});

test("the deletion of a topic names a group that has only records that are not due", async () => {
  await createTopic("timers");
  await cluster.publish("timers", [{ value: "first" }]);
  await cluster.run(["sub", "timers", "--group", "alarms", "--count", "1"]);
  await cluster.run(["pub", "timers", "later", "--deliver-after", "1h"]);

  await eventually(async () => {
    const { groups } = await (await fetch(`${cluster.url}v1/flow?topic=timers`)).json();
    assert.equal(groups[0].delayed, 1);
  });
  const page = await open("topics/timers");
  await click(page, "Delete");
  await shows(page.getByRole("dialog"), "The group alarms has not finished 1 of the records.");
});

test("a group is not called active while its traffic is unknown", async () => {
  const page = await open("topics");
  const groups = [{ group: "busy", topics: [], members: 1 }];
  await page.route("**/v1/groups?*", (route) => route.fulfill({ json: { groups, unanswered_shards: [], next: null } }));
  await page.route("**/v1/flow?*", (route) => route.fulfill({ status: 500, json: { detail: "No figures." } }));

  await open("groups");
  await shows(page, "The groups' traffic is unknown. No figures.");
  await shows(page.getByRole("table"), "Unknown");
});

test("a request that times out blames no node", async () => {
  const page = await open("topics");
  await page.evaluate(() => {
    const timeout = AbortSignal.timeout;
    AbortSignal.timeout = (ms) => timeout.call(AbortSignal, ms === 15_000 ? 100 : ms);
  });
  await page.route("**/v1/groups?*", () => {});
  await open("groups");
  await shows(page, "The request timed out after 15 s");
});
