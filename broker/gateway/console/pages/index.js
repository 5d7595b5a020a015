// The console's pages, by address.

import { h } from "../lib/dom.js";
import { href } from "../lib/route.js";
import { empty } from "../ui/states.js";
import { accessPage, principalPage } from "./access.js";
import { clusterPage } from "./cluster/page.js";
import { deadLettersPage } from "./dead-letters/letters.js";
import { deadLetterTopicsPage } from "./dead-letters/list.js";
import { flowPage } from "./flow/page.js";
import { groupPage } from "./groups/group.js";
import { groupsPage } from "./groups/list.js";
import { policiesPage } from "./policies/list.js";
import { policyPage } from "./policies/policy.js";
import { topicsPage } from "./topics/list.js";
import { topicPage } from "./topics/topic.js";
import { transactionsPage } from "./transactions/list.js";
import { transactionPage } from "./transactions/transaction.js";

/**
 * @import { ClusterWatch } from "../api/cluster-watch.js"
 * @import { Route } from "../lib/route.js"
 * @import { Page } from "../ui/parts.js"
 */

/**
 * Starts a page's requests, and holds its state. `signal` aborts when the user leaves it.
 * @typedef {(route: Route, signal: AbortSignal, watch: ClusterWatch) => Page} PageFactory
 */

/**
 * `item` is the page of `#/PATH/NAME`.
 * @type {{ path: string, title: string, shortcut: string, page: PageFactory, item?: PageFactory }[]}
 */
export const SECTIONS = [
  { path: "flow", title: "Flow", shortcut: "f", page: flowPage },
  { path: "cluster", title: "Cluster", shortcut: "c", page: clusterPage },
  { path: "topics", title: "Topics", shortcut: "t", page: topicsPage, item: topicPage },
  { path: "groups", title: "Groups", shortcut: "g", page: groupsPage, item: groupPage },
  { path: "transactions", title: "Transactions", shortcut: "x", page: transactionsPage, item: transactionPage },
  { path: "dead-letters", title: "Dead letters", shortcut: "d", page: deadLetterTopicsPage, item: deadLettersPage },
  { path: "policies", title: "Policies", shortcut: "p", page: policiesPage, item: policyPage },
  { path: "access", title: "Access", shortcut: "a", page: accessPage, item: principalPage },
];

/** @type {PageFactory} */
export function openPage(route, signal, watch) {
  const [first = SECTIONS[0].path, ...rest] = route.path;
  const section = SECTIONS.find(({ path }) => path === first);
  return ([section?.page, section?.item][rest.length] ?? missingPage)(route, signal, watch);
}

/** @returns {Page} */
function missingPage() {
  const home = h("a.button", { href: href([]) }, "Go to Flow");
  return { title: "Not found", view: () => empty("search", "There is no such page", "Check the address.", home) };
}
