// The page of one topic.

import * as api from "../../api/calls.js";
import { h } from "../../lib/dom.js";
import { bytes, plural, rate } from "../../lib/format.js";
import { Poll } from "../../lib/poll.js";
import { remember } from "../../lib/route.js";
import { button, pageHeader, stats } from "../../ui/parts.js";
import { loaded, notice } from "../../ui/states.js";
import { createBrowser } from "../records/browser.js";
import { createKeys } from "../records/keys.js";
import { openPublish } from "../records/publish.js";
import { openWhy } from "../records/why.js";
import { isBehind, lagView } from "../traffic.js";
import { createClients } from "./clients.js";
import { createConfigs } from "./configs.js";
import { createPartitions } from "./partitions.js";
import { remoteSummary } from "./remote.js";
import { openRenameTopic } from "./rename.js";
import { openChangeTopic, openDeleteTopic, retention } from "./settings.js";
import { fullQuotaNotice, heldBackNotice, sizeFigure } from "./stored.js";

/** @import { Flow, FlowTopic, Topic } from "../../api/types.js" */

const TABS = new Map([
  ["records", "Records"],
  ["keys", "Keys"],
  ["partitions", "Partitions"],
  ["clients", "Producers and groups"],
  ["configs", "Configs"],
]);

/** The only internal topic. The prefix does not identify it, because a user's topic may also begin with `__`. */
const GROUPS_TOPIC = "__groups";
const INTERNAL_TABS = new Map([["partitions", "Partitions"]]);

/** @type {import("../index.js").PageFactory} */
export function topicPage({ path: [, name], query }, signal) {
  const poll = new Poll(signal, 5000, () => api.topic(name, signal));
  const flow = new Poll(signal, 1000, () => api.flow({ topic: name }, signal));
  const traffic = () => flow.value?.topics.find((found) => found.name === name);
  const fullQuota = () => traffic()?.full_quota;
  const clients = createClients(flow);
  const isInternal = name === GROUPS_TOPIC;
  const tabs = isInternal ? INTERNAL_TABS : TABS;
  const [firstTab] = tabs.keys();
  let tab = [...tabs.keys()].find((key) => key === query.get("tab")) ?? firstTab;
  // A tab starts its requests when it is first shown.
  /** @type {ReturnType<typeof createBrowser> | undefined} */
  let browser;
  /** @type {ReturnType<typeof createKeys> | undefined} */
  let keys;
  /** @type {ReturnType<typeof createPartitions> | undefined} */
  let partitions;
  /** @type {ReturnType<typeof createConfigs> | undefined} */
  let configs;

  /** @param {Topic} topic */
  const publish = (topic) =>
    openPublish(
      topic,
      fullQuota,
      (written) => {
        browser?.refresh();
        keys?.refresh(written);
      },
      tab === "keys" ? keys?.shown() : undefined,
    );

  /** @param {Topic} topic */
  const content = (topic) => [
    fullQuotaNotice(fullQuota()),
    heldBackNotice(traffic()),
    isInternal
      ? notice(
          "neutral",
          "This internal topic holds the state of groups and transactions. Only the brokers write to it.",
        )
      : totals(traffic(), flow.value),
    h(
      "div.tabs",
      { role: "group", "aria-label": "Views" },
      [...tabs]
        .filter(([key]) => key !== "keys" || topic.key_index)
        .map(([key, label]) =>
          h("button", { "aria-current": key === tab, onclick: () => remember({ tab: (tab = key) }) }, label),
        ),
    ),
    tab === "records" && (browser ??= createBrowser(topic, query, signal)).view(topic, traffic()),
    tab === "keys" && (keys ??= createKeys(name, query, signal)).view(topic),
    tab === "partitions" && (partitions ??= createPartitions(name, signal))(),
    tab === "clients" && clients(),
    tab === "configs" && (configs ??= createConfigs(name, signal))(),
  ];

  /** @param {Topic} topic */
  const actions = (topic) => [
    button("Delete", () => openDeleteTopic(topic, () => flow.value?.groups ?? []), { class: "destructive" }),
    button("Rename", () => openRenameTopic(name)),
    button("Change", () => openChangeTopic(topic, () => poll.refresh())),
    button("Why?", () => openWhy(topic, signal), { title: "What happened to one record" }),
    button("Publish", () => publish(topic), { class: "primary" }),
  ];

  const view = () => [
    pageHeader(
      { title: name, parent: ["Topics", "topics"], summary: poll.value && describe(poll.value) },
      poll.value && !isInternal && actions(poll.value),
    ),
    loaded(poll, content),
  ];
  return { title: name, view };
}

/** @param {Topic} topic */
function describe(topic) {
  const { partitions, replicas, durability } = topic;
  const index = topic.key_index ? " · key index" : "";
  return `${plural(partitions, "partition")} · ${plural(replicas, "replica")} · durability: ${durability}${index} · retention: ${retention(topic)}${remoteSummary(topic)}`;
}

/**
 * @param {FlowTopic | undefined} topic
 * @param {Flow | undefined} flow
 */
function totals(topic, flow) {
  const groups = flow?.groups ?? [];
  return stats([
    sizeFigure(topic),
    { label: "Published", value: rate(topic?.records_per_second), note: topic && `${bytes(topic.bytes_per_second)}/s` },
    {
      label: "Read",
      value: rate(topic?.read_records_per_second),
      note: topic && `${bytes(topic.read_bytes_per_second)}/s`,
    },
    {
      label: "Lag",
      value: lagView(groups),
      note: flow && `in ${plural(groups.length, "group")}`,
      tone: groups.some(isBehind) && "warning",
    },
    {
      label: "Failed publishes",
      value: rate(topic?.failures_per_second),
      tone: Number(topic?.failures_per_second) > 0 && "bad",
    },
  ]);
}
