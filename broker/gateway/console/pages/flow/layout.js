// Places lanes on a grid of rows. Each edge has a row of its own, so no two labels overlap. Neighbouring lanes that
// share a producer or group form a block, which has one box for it; other blocks repeat the box, so no edge is long.
// Trouble comes first, then traffic. Within each class the order depends on names alone, so little moves with the rates.

import { compareNames, groupBy, sum } from "../../lib/collections.js";
import { groupTone, producerTone } from "../traffic.js";
import { groupId, precedence, producerId } from "./graph.js";

/**
 * @import { FlowGroup, FlowProducer } from "../../api/types.js"
 * @import { Lane, Vertex } from "./graph.js"
 */

/**
 * One column of a block. `row` is an edge's own row; `boxRow` and `topicRow` are those of its ends.
 * @template Edge
 * @typedef {object} Side
 * @property {{ id: string, edge: Edge, row: number, boxRow: number, topicRow: number }[]} edges
 * @property {{ id: string, edge: Edge, row: number }[]} boxes
 * @property {{ topic: string, count: number, row: number }[]} omitted
 */

/**
 * @typedef {{ vertex: Vertex, row: number }} PlacedTopic
 * @typedef {{ name: string, rows: number, topics: PlacedTopic[], producers: Side<FlowProducer>, groups: Side<FlowGroup> }} Block
 */

/** A topic with more edges on one side uses its last row to count the rest. */
const SIDE_ROWS_MAX = 6;
const BLOCK_ROWS_MAX = 12;

/**
 * @param {Lane[]} lanes
 * @returns {Block[]}
 */
export function layOut(lanes) {
  // A block has lanes of one class, or its calm lanes would push the next one in trouble down.
  const classes = [...groupBy(lanes, precedence)].sort(([a], [b]) => b - a);
  const blocks = classes.flatMap(([, own]) => toBlocks(own));
  return blocks.map((block) => {
    let rows = 0;
    const topics = block
      .flatMap(({ vertices }) => vertices)
      .map((vertex) => {
        rows += height(vertex);
        return { vertex, row: rows - (height(vertex) + 1) / 2 };
      });
    const producers = placeSide(topics, rows, (vertex) => vertex.producers, producerId, producerTone);
    const groups = placeSide(topics, rows, (vertex) => vertex.groups, groupId, groupTone);
    return { name: block[0].name, rows, topics, producers, groups };
  });
}

/** @param {Vertex} vertex */
function height({ producers, groups }) {
  return Math.min(Math.max(producers.length, groups.length, 1), SIDE_ROWS_MAX);
}

/** @param {Lane} lane */
function endpoints({ vertices }) {
  return vertices.flatMap(({ producers, groups }) => [...producers.map(producerId), ...groups.map(groupId)]);
}

/**
 * Starts a block with the first free lane, and adds lanes that share an endpoint with it while they fit.
 * @param {Lane[]} lanes
 */
function toBlocks(lanes) {
  const free = new Map(lanes.map((lane) => [lane, { ids: endpoints(lane), rows: sum(lane.vertices, height) }]));
  /** @type {Lane[][]} */
  const blocks = [];
  for (const first of free) {
    const block = [];
    const shared = new Set();
    let used = 0;
    /** @type {typeof first | undefined} */
    let next = first;
    while (next) {
      const [lane, { ids, rows }] = next;
      free.delete(lane);
      block.push(lane);
      for (const id of ids) shared.add(id);
      used += rows;
      next = [...free].find(
        ([, other]) => used + other.rows <= BLOCK_ROWS_MAX && other.ids.some((id) => shared.has(id)),
      );
    }
    blocks.push(block);
  }
  return blocks;
}

/**
 * @template Edge
 * @param {PlacedTopic[]} topics
 * @param {number} rows
 * @param {(vertex: Vertex) => Edge[]} edgesOf
 * @param {(edge: Edge) => string} idOf
 * @param {(edge: Edge) => string} toneOf
 * @returns {Side<Edge>}
 */
function placeSide(topics, rows, edgesOf, idOf, toneOf) {
  const ends = topics.flatMap(({ vertex, row }) => edgesOf(vertex).map((edge) => ({ id: idOf(edge), row })));
  // A box with edges to several topics lies between them. Ordering a topic's edges by that avoids most crossings.
  const pull = new Map([...groupBy(ends, ({ id }) => id)].map(([id, own]) => [id, meanRow(own)]));
  /** @type {Side<Edge>["omitted"]} */
  const omitted = [];
  const edges = topics.flatMap(({ vertex, row: topicRow }) => {
    const all = edgesOf(vertex).map((edge) => ({ id: idOf(edge), edge, isCalm: Number(toneOf(edge) === "neutral") }));
    const top = topicRow - (Math.min(all.length, SIDE_ROWS_MAX) - 1) / 2;
    all.sort((a, b) => a.isCalm - b.isCalm || compareNames(a.id, b.id));
    const kept = all.length > SIDE_ROWS_MAX ? all.slice(0, SIDE_ROWS_MAX - 1) : all;
    if (kept !== all)
      omitted.push({ topic: vertex.topic.name, count: all.length - kept.length, row: top + kept.length });
    kept.sort((a, b) => Number(pull.get(a.id)) - Number(pull.get(b.id)) || compareNames(a.id, b.id));
    return kept.map(({ id, edge }, at) => ({ id, edge, topicRow, row: top + at }));
  });
  const wanted = [...groupBy(edges, ({ id }) => id)].map(([id, own]) => ({ id, edge: own[0].edge, row: meanRow(own) }));
  const boxes = spread(wanted, rows);
  const boxRows = new Map(boxes.map(({ id, row }) => [id, row]));
  return { edges: edges.map((edge) => ({ ...edge, boxRow: Number(boxRows.get(edge.id)) })), boxes, omitted };
}

/** @param {{ row: number }[]} items */
function meanRow(items) {
  return sum(items, ({ row }) => row) / items.length;
}

/**
 * Moves boxes at least one row apart, within the block. They fit, because each has an edge with a row of its own.
 * @template {{ row: number }} Box
 * @param {Box[]} boxes
 * @param {number} rows
 */
function spread(boxes, rows) {
  let above = -1;
  return boxes
    .toSorted((a, b) => a.row - b.row)
    .map((box, at) => {
      above = Math.min(Math.max(box.row, above + 1), rows - (boxes.length - at));
      return { ...box, row: above };
    });
}
