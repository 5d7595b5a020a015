// The console's modules that need no browser.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";

import { field, hexDump, visible } from "../../broker/gateway/console/lib/bytes.js";
import { diffLines } from "../../broker/gateway/console/lib/diff.js";
import * as format from "../../broker/gateway/console/lib/format.js";
import { indent, parse, stringify } from "../../broker/gateway/console/lib/json.js";
import { decodeProtobuf } from "../../broker/gateway/console/lib/protobuf.js";
import { chooseLanes, searchLanes, toLanes } from "../../broker/gateway/console/pages/flow/graph.js";
import { layOut } from "../../broker/gateway/console/pages/flow/layout.js";
import { DEFAULTS } from "../../broker/gateway/console/pages/groups/defaults.js";
import { rateText } from "../../broker/gateway/console/pages/traffic.js";
import { axisTop } from "../../broker/gateway/console/ui/plot.js";

test("offsets beyond 2^53 keep every digit", () => {
  const text = String.raw`{"offset":18446744073709551615,"value":"\" 9007199254740993","rate":0.3333333333333333,"n":7}`;
  const { offset, ...rest } = parse(text);
  assert.deepEqual(rest, { value: '" 9007199254740993', rate: 1 / 3, n: 7 });
  assert.equal(format.count(offset), "18,446,744,073,709,551,615");
  const letters = [{ offset: format.parseOffset(format.count(offset)), to: undefined }];
  assert.equal(stringify(letters), '[{"offset":18446744073709551615}]');
});

test("indenting a value changes only its white space", () => {
  const value = '{"a":[9007199254740993,{}],"a":"x, {y}"}';
  assert.equal(indent(value), '{\n  "a": [\n    9007199254740993,\n    {}\n  ],\n  "a": "x, {y}"\n}');
  assert.equal(indent("{no json"), null);
});

test("bytes that can't be seen are spelt out", () => {
  assert.equal(visible("a\n\u202eb\0"), String.raw`a\n\u202eb\u0000`);
  assert.match(hexDump(field({ value_base64: "/wBB" }, "value")), /^0000 {2}ff 00 41 +\.\.A$/);
});

test("Protobuf is shown by its field numbers, and other bytes are not", () => {
  const decode = (hex) => decodeProtobuf(Buffer.from(hex.replaceAll(" ", ""), "hex"));
  assert.equal(
    decode("08 9601  12 02 6869  1a 0b 08 ffffffffffffffffff01  25 0000c03f  2a 02 ff00"),
    '1: 150\n2: "hi"\n3 {\n  1: -1\n}\n4: 1069547520 (as a float 1.5)\n5: <ff 00>',
  );
  assert.equal(decode("00 00000007 00 0801"), "# schema 7\n1: 1");
  for (const other of ["", "00", "08", "0f00", "12 05 6869", "12 ffffffffffffffff7f", "ff".repeat(11)])
    assert.equal(decode(other), null, other);
});

test("a setting is shown as it can be typed", () => {
  for (const text of ["7d", "90m", "1500ms"])
    assert.equal(format.exactDuration(Number(format.parseDuration(text))), text);
  for (const text of ["10GiB", "1000001B"]) assert.equal(format.exactBytes(Number(format.parseBytes(text))), text);
  assert.equal(format.parseDuration("1h30m"), 5_400_000n);
  for (const text of ["7", "1.5h", "-1d", "7 toString"]) assert.throws(() => format.parseDuration(text), /not a time/);
  assert.equal(format.dateTime("9223372036854775807"), "9223372036854775807");
});

test("a plot's axis ends at a round number", () => {
  assert.deepEqual(
    [0, 7, 1200, 8001].map((max) => axisTop(max)),
    [2, 8, 2000, 10_000],
  );
  assert.deepEqual(
    [1500, 900_000].map((max) => axisTop(max, true)),
    [2048, 2 ** 20],
  );
});

test("a diff keeps the common lines", () => {
  const lines = diffLines("a\nb\nc\n", "a\r\nx\r\nc\r\nd").map(({ change, text }) => `${change} ${text}`);
  assert.deepEqual(lines, ["same a", "removed b", "added x", "same c", "added d"]);
});

/** Topic N has the rate N, one producer that all share, and N mod 9 groups. */
function flowOf(count) {
  const quiet = { failures_per_second: 0, throttled_per_second: 0, policies: [], dead_letter_topic: null };
  const topics = Array.from({ length: count }, (_, n) => ({
    name: `t${n}`,
    records_per_second: n,
    read_records_per_second: 0,
  }));
  const producers = topics.map(({ name }) => ({
    ...quiet,
    principal: "p",
    client: "",
    topic: name,
    records_per_second: 1,
  }));
  const groups = topics.flatMap(({ name }, n) =>
    Array.from({ length: n % 9 }, (_, g) => ({
      ...quiet,
      group: `g${(n + g) % 20}`,
      topic: name,
      members: 1,
      lag: 0,
      records_per_second: 1,
    })),
  );
  return { topics, producers, groups };
}

test("nothing overlaps in a map of 300 topics, and every edge is drawn or counted", () => {
  const flow = flowOf(300);
  const blocks = layOut(toLanes(flow));
  for (const { rows, topics, producers, groups } of blocks) {
    for (const column of [
      topics,
      producers.boxes,
      producers.edges,
      groups.boxes,
      [...groups.edges, ...groups.omitted],
    ]) {
      const taken = [-1, ...column.map(({ row }) => row).sort((a, b) => a - b), rows];
      assert(
        taken.slice(1).every((row, at) => row - taken[at] > 0.999),
        `${taken}`,
      );
    }
  }
  const counts = blocks.flatMap(({ groups }) => [groups.edges.length, ...groups.omitted.map(({ count }) => count)]);
  assert.equal(
    counts.reduce((a, b) => a + b),
    flow.groups.length,
  );
  assert.equal(blocks.flatMap(({ topics }) => topics).length, 300);
});

test("the map prefers trouble to traffic, and keeps its choice when rates change a little", () => {
  const flow = flowOf(300);
  flow.producers[5].failures_per_second = 1;
  const chosen = chooseLanes(toLanes(flow), 3, new Set());
  assert.deepEqual([...chosen], ["t5", "t299", "t298"]);
  flow.topics[7].records_per_second = 400;
  assert.deepEqual(chooseLanes(toLanes(flow), 3, chosen), chosen);
  assert.deepEqual(
    searchLanes(toLanes(flow), "T299").map(({ name }) => name),
    ["t299"],
  );
});

test("the map has failures first, then waiting dead letters, then traffic", () => {
  const flow = flowOf(5);
  for (const topic of flow.topics.slice(0, 2)) topic.records_per_second = 0;
  flow.groups.find(({ topic }) => topic === "t4").unavailable_records = 1;
  const blocks = layOut(toLanes(flow, new Map([["t3", { letters: 2, hasMore: false }]])));
  assert.deepEqual(
    blocks.flatMap(({ topics }) => topics.map(({ vertex }) => vertex.topic.name)),
    ["t4", "t3", "t2", "t0", "t1"],
  );
});

test("a group that fails or has a backlog is not idle", () => {
  const idle = { records_per_second: 0, failures_per_second: 0, lag: 0 };
  assert.equal(rateText(idle), "idle");
  assert.notEqual(rateText({ ...idle, lag: 1 }), "idle");
  assert.notEqual(rateText({ ...idle, failures_per_second: 1 }), "idle");
});

test("topics that are each other's dead-letter topics both stay on the map", () => {
  const flow = flowOf(3);
  flow.groups[0].dead_letter_topic = "t2";
  flow.groups[1].dead_letter_topic = "t1";
  assert.deepEqual(
    toLanes(flow).map(({ vertices }) => vertices.map(({ topic }) => topic.name)),
    [["t0"], ["t1", "t2"]],
  );
});

test("a queue's defaults are the broker's", () => {
  const source = readFileSync(new URL("../../client/delivery/src/queue_settings.rs", import.meta.url), "utf8");
  const constant = (name) => new RegExp(`const ${name}: &str = "(.*)"`).exec(source)[1];
  // An entry of `KEYS` is key(NAME, kind, default, "doc").
  const keys = [...source.matchAll(/\bkey\(\s*([A-Z_]+),.*?,\s*(?:"(\w+)"|(DEFAULT_\w+)),/gs)];
  assert.deepEqual(DEFAULTS, new Map(keys.map(([, name, text, named]) => [constant(name), text ?? constant(named)])));
});
