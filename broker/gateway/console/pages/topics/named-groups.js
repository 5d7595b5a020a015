// A retention that keeps each record until the groups that the topic names have finished it.

import { visible } from "../../lib/bytes.js";
import { h } from "../../lib/dom.js";
import { exactBytes, exactDuration, parseDuration } from "../../lib/format.js";
import { input, labelled } from "../../ui/form.js";

/**
 * @import { Topic } from "../../api/types.js"
 * @typedef {{ groups: string, minAge: string }} NamedGroups
 */

/**
 * What such a topic keeps, in a few words.
 * @param {string[]} groups
 * @param {Topic["retention_ms"]} ms
 * @param {Topic["retention_bytes"]} size
 */
export function untilFinished(groups, ms, size) {
  const until = `until finished by ${groups.map((group) => visible(group)).join(" and ")}`;
  return [until, ms && `at most ${exactDuration(ms)}`, size && `full at ${exactBytes(size)}`]
    .filter(Boolean)
    .join(", ");
}

/** @param {NamedGroups} values */
export function groupFields(values) {
  return h(
    "div.fields",
    labelled(
      "Keep until finished by",
      input(values, "groups", { placeholder: "No group" }),
      "Groups, separated by commas. The size then refuses publishes.",
    ),
    values.groups.trim() && labelled("Minimum age", input(values, "minAge", { placeholder: "1d" })),
  );
}

/** @param {NamedGroups} values */
export function parseGroups({ groups, minAge }) {
  const names = groups.split(",").map((name) => name.trim());
  const minAgeMs = /^\s*0?\s*$/.test(minAge) ? 0n : parseDuration(minAge);
  return { retention_groups: names.filter(Boolean), retention_min_age_ms: minAge.trim() ? minAgeMs : undefined };
}

/** As configs, where the number 0 resets one. @param {NamedGroups} values */
export function groupConfigs(values) {
  const { retention_groups: groups, retention_min_age_ms: minAgeMs } = parseGroups(values);
  const isOn = groups.length > 0;
  return {
    "busbar.retention.groups": isOn ? groups.join(",") : 0n,
    "busbar.retention.min.age.ms": isOn && minAgeMs !== undefined ? String(minAgeMs) : 0n,
  };
}
