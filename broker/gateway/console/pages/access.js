// The users and the ACL rules, and the rules that apply to one principal.

import * as api from "../api/calls.js";
import { visible } from "../lib/bytes.js";
import { matches } from "../lib/collections.js";
import { h } from "../lib/dom.js";
import { dateTime, duration, plural } from "../lib/format.js";
import { Poll } from "../lib/poll.js";
import { searchBox } from "../ui/form.js";
import { badge, card, link, muted, pageHeader } from "../ui/parts.js";
import { loaded, notice } from "../ui/states.js";
import { createTable, rowLink } from "../ui/table.js";

/**
 * @import { Identity, Rule, User } from "../api/types.js"
 * @import { Column } from "../ui/table.js"
 */

/** @type {Column<User>[]} */
const USER_COLUMNS = [
  { title: "User", kind: "fill", cell: ({ name }) => rowLink(link("access", name)), sortBy: ({ name }) => name },
  { title: "Created", cell: (row) => dateTime(row.created_at_ms), sortBy: (row) => row.created_at_ms },
  { title: "Token issued", cell: (row) => dateTime(row.token_issued_at_ms), sortBy: (row) => row.token_issued_at_ms },
  { title: "Old token", cell: oldTokenView },
];

/** Until when a replaced token is valid, and who has used it last. @param {User} user */
function oldTokenView({ old_token: token }) {
  if (!token) return muted("none");
  const [latest] = token.clients;
  const use = latest
    ? `used ${duration(latest.idle_seconds * 1000)} ago by ${visible(latest.client ?? "a client")} at ${latest.host}`
    : "no use is known";
  const others = token.clients.length > 1 ? ` and ${plural(token.clients.length - 1, "other client")}` : "";
  const since = token.uses_known_since_ms;
  const gap =
    typeof since === "number" ? ` (nodes remember uses since ${dateTime(since)})` : "; a node has not reported";
  return [badge("warning", `until ${dateTime(token.expires_at_ms)}`), " ", muted(use + others + gap)];
}

/** @type {Column<Rule>[]} */
const RULE_COLUMNS = [
  { title: "Id", kind: "number", cell: ({ id }) => id },
  {
    title: "Effect",
    cell: ({ effect }) => badge(effect === "allow" ? "good" : "bad", effect),
    sortBy: (row) => row.effect,
  },
  { title: "Principal", cell: principalView, sortBy: ({ principal }) => principal },
  { title: "Right", cell: ({ right, kafka }) => (kafka ? [kafka.operation, muted(" (Kafka)")] : right) },
  { title: "On", kind: "fill", cell: resourceView, sortBy: ({ name }) => name ?? "" },
];

/** @type {import("./index.js").PageFactory} */
export function accessPage({ query }, signal) {
  const state = { search: query.get("search") ?? "" };
  const poll = new Poll(signal, 5000, async () => ({
    users: await api.users(signal),
    ...(await loadRules(null, signal)),
  }));
  const usersTable = createTable({ label: "Users", key: ({ name }) => name, columns: USER_COLUMNS, none: "No users." });
  const rulesTable = createRulesTable();

  function view() {
    const summary =
      poll.value && `${plural(poll.value.users.length, "user")} and ${plural(poll.value.rules.length, "rule")}`;
    return [
      pageHeader({ title: "Access", summary }, searchBox(state, "Find a principal or name")),
      loaded(poll, ({ mode, users, rules }) => [
        modeNotice(mode),
        card({ title: "Users" }, usersTable(users.filter(({ name }) => matches(state.search, name)))),
        rulesTable(rules.filter(({ principal, name }) => matches(state.search, principal, name ?? ""))),
      ]),
    ];
  }
  return { title: "Access", view };
}

/** @type {import("./index.js").PageFactory} */
export function principalPage({ path: [, name] }, signal) {
  const poll = new Poll(signal, 5000, () => loadRules(name, signal));
  const rulesTable = createRulesTable();
  const view = () => [
    pageHeader({
      title: name,
      parent: ["Access", "access"],
      summary: "The rules for this principal, also by a prefix.",
    }),
    loaded(poll, ({ mode, rules }) => [modeNotice(mode), rulesTable(rules)]),
  ];
  return { title: name, view };
}

/**
 * @param {string | null} principal
 * @param {AbortSignal} signal
 */
async function loadRules(principal, signal) {
  return { rules: await api.rules(principal, signal), mode: (await api.whoAmI(signal)).mode };
}

function createRulesTable() {
  const table = createTable({ label: "Rules", key: ({ id }) => id, columns: RULE_COLUMNS, none: "No rules." });
  return (/** @type {Rule[]} */ rules) =>
    card({ title: "Rules", actions: muted("A denial wins. Those in security.admins need no rule.") }, table(rules));
}

/** @param {Identity["mode"]} mode */
function modeNotice(mode) {
  return mode !== "enforced" && notice("warning", `The rules are not enforced: security.mode is ${mode}.`);
}

/** @param {Rule} rule */
function principalView({ principal, role, kafka }) {
  if (role !== undefined) return [muted("role "), h("span.name", visible(role))];
  return kafka || principal.endsWith("*") ? h("span.name", visible(principal)) : link("access", principal);
}

/** @param {Rule} rule */
function resourceView({ name, kafka }) {
  if (name === null) return muted("the cluster");
  if (!kafka) return visible(name);
  const pattern = kafka.pattern_type === "Prefixed" ? `${name}*` : name;
  return [
    muted(`${kafka.resource_type} `),
    visible(pattern),
    kafka.host !== "*" && muted(` from ${visible(kafka.host)}`),
  ];
}
