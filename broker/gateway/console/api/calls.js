// The calls of the HTTP API that the console makes.

import { toBase64 } from "../lib/bytes.js";
import { parse, stringify } from "../lib/json.js";
import { lines, list, noResponse, open, Problem, request } from "./http.js";

/**
 * @import { Key } from "../lib/bytes.js"
 * @import { Query } from "../lib/route.js"
 * @import * as Api from "./types.js"
 */

const ITEMS_MAX = 1000;
/** Short, so that a node that hangs is noticed, yet longer than the node waits for the cluster. */
const HEARTBEAT = { timeoutMs: 8000, isHeartbeat: true };

/** @type {(signal?: AbortSignal) => Promise<Api.Identity>} */
export const whoAmI = (signal) => request("GET", ["whoami"], { signal, ...HEARTBEAT });

/** @type {(historySeconds: number, signal: AbortSignal) => Promise<Api.Cluster>} */
export const cluster = (history, signal) => request("GET", ["cluster"], { query: { history }, signal, ...HEARTBEAT });

/** @type {(query: { topic?: string, group?: string, history?: number }, signal: AbortSignal) => Promise<Api.Flow>} */
export const flow = (query, signal) => request("GET", ["flow"], { query: { ...query, limit: ITEMS_MAX }, signal });

/** @type {(signal: AbortSignal) => Promise<Api.Topic[]>} */
export const topics = async (signal) => (await list("topics", ["topics"], { signal })).topics;

/** @type {(name: string, signal: AbortSignal) => Promise<Api.Topic>} */
export const topic = (name, signal) => request("GET", ["topics", name], { signal });

/** One page. @type {(name: string, query: Query, signal: AbortSignal) => Promise<Api.PartitionPage>} */
export const partitions = (name, query, signal) => request("GET", ["topics", name, "partitions"], { query, signal });

/** @type {(json: object) => Promise<Api.Topic>} */
export const createTopic = (json) => request("POST", ["topics"], { json });

/** @type {(name: string, json: object) => Promise<Api.Topic>} */
export const changeTopic = (name, json) => request("PATCH", ["topics", name], { json });

/** @type {(name: string, json: object) => Promise<Api.Renamed>} */
export const renameTopic = (name, json) => request("POST", ["topics", name, "rename"], { json });

/** @type {(name: string, signal: AbortSignal) => Promise<Api.TopicConfig[]>} */
export const topicConfigs = async (name, signal) =>
  (await request("GET", ["topics", name, "configs"], { signal })).configs;

/** @type {(name: string, json: { set: Record<string, string>, reset: string[], allow_data_loss?: boolean }) => Promise<unknown>} */
export const changeTopicConfigs = (name, json) => request("PATCH", ["topics", name, "configs"], { json });

/** @type {(name: string) => Promise<{ in_trash_until_ms: number | null }>} */
export const deleteTopic = (name) => request("DELETE", ["topics", name], { query: { confirm: name } });

/** @type {(signal: AbortSignal) => Promise<Api.DeletedTopic[]>} */
export const deletedTopics = async (signal) => (await list("topics", ["deleted-topics"], { signal })).topics;

/** @type {(id: string, json: { new_name?: string }) => Promise<Api.Undeleted>} */
export const undeleteTopic = (id, json) => request("POST", ["deleted-topics", id, "undelete"], { json });

/** @type {(id: string) => Promise<{ set_aside: string[] }>} */
export const purgeTopic = (id) => request("DELETE", ["deleted-topics", id]);

/** @type {(name: string, record: object) => Promise<Api.Position>} */
export const publish = async (name, record) => {
  const options = { body: `${stringify(record)}\n`, headers: { "content-type": "application/x-ndjson" } };
  return (await request("POST", ["topics", name, "records"], options)).records[0];
};

/** In base64, because a browser removes `.` and `..` from a path. @type {(key: Key) => string} */
export const encodedKey = (key) => toBase64(key) || "=";

/** @type {(name: string, key: Key) => string[]} */
const keyPath = (name, key) => ["topics", name, "keys", encodedKey(key)];
const BASE64 = { base64: "true" };

/** One page. @type {(name: string, prefix: string, query: Query, signal: AbortSignal) => Promise<Api.KeyPage>} */
export const keys = (name, prefix, query, signal) => {
  const options = { query: { ...query, ...BASE64, prefix: encodedKey(prefix) }, signal, timeoutMs: 60_000 };
  return request("GET", ["topics", name, "keys"], options);
};

/** Newest first. @type {(name: string, key: Key, query: Query, signal: AbortSignal) => Promise<Api.KeyHistory>} */
export const keyHistory = (name, key, query, signal) => {
  const options = { query: { ...query, ...BASE64, newest_first: "true" }, signal };
  return request("GET", [...keyPath(name, key), "history"], options);
};

/** @type {(name: string, key: Key, json: object, headers: Record<string, string>) => Promise<{ version: string }>} */
export const putKey = (name, key, json, headers) =>
  request("PUT", [...keyPath(name, key), "record"], { query: BASE64, json, headers });

/** @type {typeof putKey} */
export const schedule = (name, key, json, headers) =>
  request("POST", [...keyPath(name, key), "schedule"], { query: BASE64, json, headers });

/** @type {(name: string, key: Key, headers: Record<string, string>) => Promise<unknown>} */
export const deleteKey = (name, key, headers) => request("DELETE", keyPath(name, key), { query: BASE64, headers });

/** @typedef {{ name: string, data?: any, size: number, id?: string }} ServerEvent */

/**
 * The events of a watch: `reset`, `ready`, and unnamed ones with a key's record. It never ends without an error.
 * @param {string} name
 * @param {string} prefix
 * @param {AbortSignal} signal
 * @param {string} [resumeFrom] The last id of an earlier watch.
 * @returns {AsyncGenerator<ServerEvent>}
 */
export async function* watchKeys(name, prefix, signal, resumeFrom) {
  const headers = { accept: "text/event-stream", ...(resumeFrom && { "last-event-id": resumeFrom }) };
  const query = { ...BASE64, prefix: encodedKey(prefix) };
  const response = await open("GET", ["topics", name, "watch"], { query, headers, signal });

  /** @type {ServerEvent} */
  let event = { name: "", size: 0 };
  for await (const line of lines(response)) {
    if (line.startsWith("event:")) event.name = line.slice("event:".length).trim();
    if (line.startsWith("id:")) event.id = line.slice("id:".length).trim();
    if (line.startsWith("data:")) event = { ...event, data: parse(line.slice("data:".length)), size: line.length };
    if (line !== "") continue;

    if (event.name === "problem") throw new Problem(event.data, "GET");
    yield event;
    event = { name: "", size: 0 };
  }
  throw noResponse("GET");
}

/**
 * Reads records as they arrive, each with the size of its JSON.
 * @param {string} name
 * @param {Query} query
 * @param {AbortSignal} signal
 * @param {(partitions: number) => void} onSkipped Gets the number of partitions that are left out for lack of a leader.
 * @param {string} [resumeFrom] The `resumeId` of the record to start at, from an earlier read.
 * @param {(resumeId: string) => void} [onPosition] Gets each `resumeId`, before its record exists.
 * @returns {AsyncGenerator<{ record: Api.StoredRecord, size: number, resumeId?: string }>} In a topic with many
 * partitions, only some records have a `resumeId`.
 */
export async function* records(name, query, signal, onSkipped, resumeFrom, onPosition) {
  const headers = { accept: "text/event-stream", ...(resumeFrom && { "last-event-id": resumeFrom }) };
  const options = { query: { ...query, skip_leaderless: "true", skip_removed: "false" }, headers, signal };
  const response = await open("GET", ["topics", name, "records"], options);
  onSkipped(Number(response.headers.get("busbar-skipped-partitions")));

  let event = "";
  let resumeId;
  for await (const line of lines(response)) {
    if (line === "" || line.startsWith("event:")) event = line.slice("event:".length).trim();
    if (event === "end") return;
    if (line.startsWith("id:")) {
      resumeId = line.slice("id:".length).trim();
      onPosition?.(resumeId);
    }
    if (!line.startsWith("data:")) continue;

    const data = parse(line.slice("data:".length));
    if (event === "problem") throw new Problem(data, "GET");
    if (event === "") yield { record: data, size: line.length, resumeId };
    resumeId = undefined;
  }
  throw noResponse("GET");
}

/** With a group, it asks no other. @type {(at: Api.Position, signal: AbortSignal, group?: string) => Promise<Api.Why>} */
export const why = ({ topic: name, partition, offset }, signal, only) => {
  const options = { query: { group: only }, signal, timeoutMs: 60_000 };
  return request("GET", ["topics", name, "partitions", partition, "records", offset, "why"], options);
};

/** @type {(signal: AbortSignal) => Promise<{ groups: Api.GroupSummary[], unanswered_shards: number[] }>} */
export const groups = (signal) => list("groups", ["groups"], { signal });

/** With one page of its partitions. @type {(name: string, query: Query, signal: AbortSignal) => Promise<Api.Group>} */
export const group = (name, query, signal) => request("GET", ["groups", name], { query, signal });

/** @type {(name: string) => Promise<Api.GroupPartition[]>} */
export const groupPartitions = async (name) => (await list("partitions", ["groups", name], {})).partitions;

/** @type {(name: string, limit: number, signal: AbortSignal) => Promise<{ records: Api.ScheduledRecord[], next: string | null }>} */
export const scheduledRecords = (name, limit, signal) =>
  request("GET", ["groups", name, "scheduled"], { query: { limit }, signal });

/** @type {(name: string, json: object) => Promise<{ offsets: Api.Position[], skipped: number, repeated: number, warnings: string[] }>} */
export const resetGroup = (name, json) => request("POST", ["groups", name, "reset"], { json });

/** @type {(name: string, json: object) => Promise<{ skipped: boolean, warnings: string[] }>} */
export const skipRecord = (name, json) => request("POST", ["groups", name, "skip"], { json });

/** @type {(name: string) => Promise<{ paused: boolean, warnings: string[] }>} */
export const pauseGroup = (name) => request("POST", ["groups", name, "pause"]);

/** @type {typeof pauseGroup} */
export const resumeGroup = (name) => request("POST", ["groups", name, "resume"]);

/** @type {(name: string) => Promise<{ deleted_replays?: import("../lib/json.js").Int }>} */
export const deleteGroup = (name) => request("DELETE", ["groups", name], { query: { confirm: name } });

/** @type {(signal: AbortSignal) => Promise<Api.DeadLetterTopic[]>} */
export const deadLetterTopics = async (signal) =>
  (await list("topics", ["dead-letters"], { signal, timeoutMs: 60_000 })).topics;

/** @type {(name: string, query: Query, signal: AbortSignal) => Promise<Api.DeadLetterPage>} */
export const deadLetters = (name, query, signal) =>
  request("GET", ["dead-letters", name], { query, signal, timeoutMs: 60_000 });

/** @type {(name: string, json: object) => Promise<Api.Replay>} */
export const replay = (name, json) => request("POST", ["dead-letters", name, "replay"], { json });

/** @type {(name: string, json: object) => Promise<{ discarded: number, ends: number[] }>} */
export const discard = (name, json) => request("POST", ["dead-letters", name, "discard"], { json });

/** @type {(signal: AbortSignal) => Promise<Api.PolicyVersion[]>} */
export const policies = async (signal) => (await list("policies", ["policies"], { signal })).policies;

/** Oldest first. @type {(name: string, signal: AbortSignal) => Promise<Api.PolicyVersion[]>} */
export const policyHistory = async (name, signal) =>
  (await list("versions", ["policies", name, "history"], { signal })).versions;

/** @type {(signal: AbortSignal) => Promise<Api.Reach>} */
export const policyStatus = (signal) => request("GET", ["policy-status"], { signal });

/** @type {(json: object) => Promise<{ changes: Api.PolicyChange[] }>} */
export const applyPolicies = (json) => request("POST", ["policies"], { json });

/** @type {(name: string, json: object) => Promise<{ changes: Api.PolicyChange[] }>} */
export const rollBackPolicy = (name, json) => request("POST", ["policies", name, "rollback"], { json });

/** @type {(name: string, version: number) => Promise<unknown>} */
export const deletePolicy = (name, version) =>
  request("DELETE", ["policies", name], { query: { expected_version: version } });

/** @type {(name: string, signal: AbortSignal) => Promise<Api.QueueSettings>} */
export const queueSettings = async (name, signal) =>
  (await request("GET", ["groups", name, "settings"], { signal })).settings;

/** @type {(name: string, json: { set?: Record<string, string>, reset?: string[] }) => Promise<unknown>} */
export const changeQueueSettings = (name, json) => request("PATCH", ["groups", name, "settings"], { json });

/** Those in progress. @type {(signal: AbortSignal) => Promise<Api.TransactionSummary[]>} */
export const transactions = async (signal) => (await list("transactions", ["transactions"], { signal })).transactions;

/** @type {(id: string, signal: AbortSignal) => Promise<Api.Transaction>} */
export const transaction = (id, signal) => request("GET", ["transactions", id], { signal });

/** @type {(id: string) => Promise<{ aborted: boolean }>} */
export const abortTransaction = (id) => request("POST", ["transactions", id, "abort"]);

/** @type {(signal: AbortSignal) => Promise<Api.User[]>} */
export const users = async (signal) => (await list("users", ["users"], { signal })).users;

/** All, or those that apply to a principal. @type {(principal: string | null, signal: AbortSignal) => Promise<Api.Rule[]>} */
export const rules = async (principal, signal) =>
  (await list("rules", ["acls"], { query: { principal }, signal })).rules;
