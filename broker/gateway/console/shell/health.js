// The cluster's health in the top bar, and what to do when the node that served the page is down.

import { h } from "../lib/dom.js";
import { clock, plural } from "../lib/format.js";
import { href } from "../lib/route.js";
import { icon } from "../ui/icons.js";
import { status } from "../ui/parts.js";

/** @import { ClusterWatch } from "../api/cluster-watch.js" */

const ALTERNATIVES_MAX = 4;

/** @param {ClusterWatch} watch */
export function healthView(watch) {
  const summary = summarize(watch);
  return h("div", { role: "status" }, summary && h("a.health", { href: href(["cluster"]) }, summary));
}

/** @param {ClusterWatch} watch */
function summarize({ isCutOff, poll: { value: cluster, error } }) {
  if (isCutOff) return status("bad", "No connection");
  if (error) return status("warning", "State unknown");
  if (!cluster) return null;
  const down = cluster.nodes.filter(({ alive }) => !alive);
  if (down.length > 0) return status("bad", down.length > 1 ? `${down.length} nodes down` : `Node ${down[0].id} down`);
  if (cluster.problems.length === 0) return status("good", "Healthy");
  if (cluster.problems.every(({ kind }) => kind === "held_back")) return status("warning", "Readers wait");
  const isCritical = cluster.problems.some(({ severity }) => severity === "critical");
  return status(isCritical ? "bad" : "warning", plural(cluster.problems.length, "problem"));
}

/**
 * The page may call no other origin, so it offers links to the same page on the other nodes.
 * @param {ClusterWatch} watch
 */
export function outageView({ isCutOff, poll, httpAddresses }) {
  if (!isCutOff) return null;
  const alternatives = (poll.value?.nodes ?? [])
    .filter(({ alive }) => alive)
    .flatMap(({ id }) => {
      const url = `${location.protocol}//${httpAddresses.get(id)}/${location.hash}`;
      return httpAddresses.has(id) && URL.canParse(url) && !isThisNode(new URL(url)) ? [{ id, url }] : [];
    });
  return h(
    "div.outage",
    { role: "alert" },
    h(
      "div",
      icon("error"),
      h(
        "p",
        h("strong", "The node that served this page does not respond. "),
        poll.loadedAt > 0 && `This was the state at ${clock(poll.loadedAt)}. `,
        "The page keeps trying.",
      ),
      alternatives
        .slice(0, ALTERNATIVES_MAX)
        .map(({ id, url }) => h("a.button.small", { href: url }, `Open on node ${id}`)),
    ),
  );
}

/** @param {URL} url */
function isThisNode({ host }) {
  const normalize = (/** @type {string} */ name) => name.replace(/^localhost\b/, "127.0.0.1");
  return normalize(host) === normalize(location.host);
}
