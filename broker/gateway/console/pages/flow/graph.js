// Turns the cluster's traffic into lanes, and chooses those that the map shows. A lane is a topic with the topics that
// derive from it: the targets of its splits and shadows, and its dead letters.

import { compareNames, groupBy, matches, sum } from "../../lib/collections.js";
import { groupTone, isHeldBack, producerName, producerTone } from "../traffic.js";

/**
 * @import { Flow, FlowGroup, FlowProducer, FlowTopic } from "../../api/types.js"
 * @typedef {{ topic: string, role: "split" | "shadow" | "split or shadow" | "dead letters" }} Origin
 * @typedef {{ letters: number, hasMore: boolean }} Waiting The dead letters that are neither replayed nor discarded.
 * @typedef {{ topic: FlowTopic, origin?: Origin, waiting?: Waiting, producers: FlowProducer[], groups: FlowGroup[] }} Vertex
 * @typedef {{ name: string, vertices: Vertex[] }} Lane Its own topic comes first.
 */

/** A lane that is shown keeps its place until another has this many times its traffic. */
const STAY_FACTOR = 3;

/** @param {FlowProducer} producer */
export function producerId({ principal, client, protocol }) {
  return JSON.stringify(["producer", principal, client, protocol]);
}

/** @param {FlowTopic} topic */
export function holdsDeadLetters({ owners = [] }) {
  return owners.some(({ role }) => role === "dead_letters");
}

/** @param {FlowGroup} group */
export function groupId({ group }) {
  return JSON.stringify(["group", group]);
}

/**
 * @param {Flow} flow
 * @param {Map<string, Waiting>} [waiting] By topic; only the topics that have some.
 * @returns {Lane[]} By name.
 */
export function toLanes(flow, waiting) {
  const origins = findOrigins(flow);
  const producers = groupBy(flow.producers, ({ topic }) => topic);
  const groups = groupBy(flow.groups, ({ topic }) => topic);
  const vertices = flow.topics
    .toSorted((a, b) => compareNames(a.name, b.name))
    .map((topic) => {
      const origin = origins.get(topic.name);
      // Dead letters are published by the group's members, which the map already has.
      const publishers = origin?.role === "dead letters" ? [] : (producers.get(topic.name) ?? []);
      const readers = groups.get(topic.name) ?? [];
      return { topic, origin, waiting: waiting?.get(topic.name), producers: publishers, groups: readers };
    });
  const derived = groupBy(vertices, ({ origin }) => origin?.topic);
  /** @type {(vertex: Vertex) => Vertex[]} */
  const family = (vertex) => [vertex, ...(derived.get(vertex.topic.name) ?? []).flatMap(family)];
  return (derived.get(undefined) ?? []).map((root) => ({ name: root.topic.name, vertices: family(root) }));
}

/**
 * Gives each derived topic one origin, and never a cycle.
 * @param {Flow} flow
 */
function findOrigins(flow) {
  const names = new Set(flow.topics.map(({ name }) => name));
  /** @type {(Origin & { target: string | null })[]} */
  const links = [
    ...flow.groups.map(({ topic, dead_letter_topic: target }) => link(topic, target, "dead letters")),
    ...flow.topics.flatMap(({ name, owners = [] }) =>
      owners.flatMap(({ topic, role }) =>
        topic && role === "dead_letters" ? [link(topic, name, "dead letters")] : [],
      ),
    ),
    ...flow.producers.flatMap(({ topic, policies }) =>
      policies.flatMap(({ targets, sections }) => targets.map((target) => link(topic, target, targetRole(sections)))),
    ),
  ];
  /** @type {Map<string, Origin>} */
  const origins = new Map();
  /** @type {(topic: string | undefined, ancestor: string) => boolean} */
  const derives = (topic, ancestor) =>
    topic !== undefined && (topic === ancestor || derives(origins.get(topic)?.topic, ancestor));
  for (const { topic, target, role } of links.sort((a, b) => compareNames(a.topic, b.topic))) {
    const isKnown = target !== null && names.has(target) && names.has(topic);
    if (isKnown && !origins.has(target) && !derives(topic, target)) origins.set(target, { topic, role });
  }
  return origins;
}

/** @type {(topic: string, target: string | null, role: Origin["role"]) => Origin & { target: string | null }} */
const link = (topic, target, role) => ({ topic, target, role });

/** @param {string[]} sections */
function targetRole(sections) {
  return !sections.includes("shadow") ? "split" : sections.includes("split") ? "split or shadow" : "shadow";
}

/**
 * The lanes with a topic, producer or group that matches. Unless a topic matches, the other edges are left out.
 * @param {Lane[]} lanes
 * @param {string} search
 */
export function searchLanes(lanes, search) {
  return lanes.flatMap((lane) => {
    if (lane.vertices.some(({ topic }) => matches(search, topic.name))) return [lane];
    const vertices = lane.vertices.map((vertex) => {
      const producers = vertex.producers.filter((edge) => matches(search, producerName(edge), edge.client));
      const groups = vertex.groups.filter(({ group }) => matches(search, group));
      return { ...vertex, producers, groups };
    });
    return vertices.some(hasEdges) ? [{ ...lane, vertices }] : [];
  });
}

/** @param {Vertex} vertex */
function hasEdges({ producers, groups }) {
  return producers.length + groups.length > 0;
}

/** @param {Lane} lane */
function tones({ vertices }) {
  return vertices.flatMap(({ topic, waiting, producers, groups }) => [
    topic.leaderless > 0 || topic.full_quota ? "bad" : isHeldBack(topic) || waiting ? "warning" : "neutral",
    ...producers.map(producerTone),
    ...groups.map(groupTone),
  ]);
}

/** @param {Lane} lane */
export function isInTrouble(lane) {
  return tones(lane).some((tone) => tone !== "neutral");
}

/** Higher is further up on the map: failures, other trouble, traffic, idle clients, and the rest. @param {Lane} lane */
export function precedence(lane) {
  if (isInTrouble(lane)) return tones(lane).includes("bad") ? 4 : 3;
  return traffic(lane) > 0 ? 2 : Number(lane.vertices.some(hasEdges));
}

/** 2 for a lane in trouble, 1 for one in use, otherwise 0. @param {Lane} lane */
export function urgency(lane) {
  return isInTrouble(lane) ? 2 : Number(lane.vertices.some(hasEdges) || traffic(lane) > 0);
}

/** Records in and out, per second. @param {Lane} lane */
function traffic({ vertices }) {
  return sum(vertices, ({ topic }) => topic.records_per_second + topic.read_records_per_second);
}

/**
 * Chooses up to `limit` lanes: those in trouble, then the busiest. Unconnected topics are chosen only if all fit.
 * @param {Lane[]} lanes
 * @param {number} limit
 * @param {Set<string>} shown The last choice. The map would be restless if it followed every change of the rates.
 */
export function chooseLanes(lanes, limit, shown) {
  if (lanes.length <= limit) return new Set(lanes.map(({ name }) => name));
  const ranked = lanes.map((lane) => ({
    name: lane.name,
    rank: precedence(lane),
    weight: (1 + traffic(lane)) * (shown.has(lane.name) ? STAY_FACTOR : 1),
  }));
  ranked.sort((a, b) => b.rank - a.rank || b.weight - a.weight);
  return new Set(
    ranked
      .slice(0, limit)
      .filter(({ rank }) => rank > 0)
      .map(({ name }) => name),
  );
}
