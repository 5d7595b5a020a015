// The list of policies in force, and the page for a new one.

import * as api from "../../api/calls.js";
import { matches } from "../../lib/collections.js";
import { h } from "../../lib/dom.js";
import { dateTime } from "../../lib/format.js";
import { Poll } from "../../lib/poll.js";
import { href } from "../../lib/route.js";
import { searchBox } from "../../ui/form.js";
import { icon } from "../../ui/icons.js";
import { badge, link, muted, pageHeader } from "../../ui/parts.js";
import { empty, loaded } from "../../ui/states.js";
import { createTable, rowLink } from "../../ui/table.js";
import { newPolicyPage } from "./policy.js";

/** @import { PolicyVersion } from "../../api/types.js" */

const SELECTORS = /** @type {const} */ (["topics", "principals", "groups"]);
const NO_SECTIONS = new Set(["name", "$schema", ...SELECTORS]);

/** @type {import("../../ui/table.js").Column<PolicyVersion>[]} */
const COLUMNS = [
  { title: "Policy", cell: (row) => rowLink(link("policies", row.name)), sortBy: (row) => row.name },
  { title: "Applies to", cell: scope },
  { title: "Sections", kind: "fill", cell: sectionsView },
  { title: "Version", kind: "number", cell: (row) => row.version },
  {
    title: "Applied",
    cell: (row) => muted(`${dateTime(row.applied_at_ms)} by ${row.author}`),
    sortBy: (row) => row.applied_at_ms,
  },
];

/** @type {import("../index.js").PageFactory} */
export function policiesPage({ query }, signal) {
  if (query.has("new")) return newPolicyPage(signal);
  const state = { search: query.get("search") ?? "" };
  const poll = new Poll(signal, 3000, () => api.policies(signal));
  const table = createTable({ label: "Policies", key: (row) => row.name, columns: COLUMNS });
  const advice = "A policy sets timeouts, rate limits, splits or faults for running clients, without a restart.";
  const content = (/** @type {PolicyVersion[]} */ all) =>
    all.length === 0
      ? empty("policy", "No policies yet", advice)
      : table(all.filter((policy) => matches(state.search, policy.name, scope(policy))));
  const view = () => [
    pageHeader(
      { title: "Policies", summary: "How clients and brokers treat topics and groups." },
      searchBox(state, "Find a policy"),
      h("a.button.primary", { href: href(["policies"], { new: true }) }, icon("add"), "New policy"),
    ),
    h("div.card", loaded(poll, content)),
  ];
  return { title: "Policies", view };
}

/** @param {PolicyVersion} policy */
function scope({ document }) {
  const selectors = SELECTORS.flatMap((name) =>
    document[name]?.length ? `${name}: ${document[name].join(", ")}` : [],
  );
  return selectors.join("; ") || "everything";
}

/** @param {PolicyVersion} policy */
function sectionsView({ document, fault_expires_at_ms: faultEnd }) {
  const sections = Object.keys(document).filter((name) => !NO_SECTIONS.has(name));
  return h(
    "span.badges",
    sections.map((name) =>
      name === "fault" && Number(faultEnd) < Date.now()
        ? badge("neutral", "fault, expired")
        : badge("policy", name.replaceAll("_", " ")),
    ),
  );
}
