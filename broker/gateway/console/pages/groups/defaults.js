// The values of the settings that a queue does not set.

/** The API reports only that a setting has its default. A test compares this table with the broker's. */
export const DEFAULTS = new Map([
  ["busbar.backoff.max.ms", "60000"],
  ["busbar.backoff.ms", "0"],
  ["busbar.dead.letter.expired", "false"],
  ["busbar.key.order", "false"],
  ["busbar.outage.grace.ms", "300000"],
  ["errors.deadletterqueue.copy.record.enable", "true"],
  ["errors.deadletterqueue.topic.name", "{topic}.dlq"],
  ["share.auto.offset.reset", "latest"],
  ["share.delivery.count.limit", "5"],
  ["share.heartbeat.interval.ms", "5000"],
  ["share.isolation.level", "read_committed"],
  ["share.partition.max.record.locks", "10000"],
  ["share.record.lock.duration.ms", "30000"],
  ["share.renew.acknowledge.enable", "true"],
  ["share.session.timeout.ms", "45000"],
]);

/**
 * A setting's default in one queue. Some defaults depend on the other settings, or on the kind of worker.
 * @param {string} name
 * @param {import("../../api/types.js").QueueSettings} settings
 * @returns {{ value: string | undefined, note?: string }} No value for a setting that only a newer broker has.
 */
export function defaultOf(name, settings) {
  const value = DEFAULTS.get(name);
  switch (name) {
    case "busbar.backoff.ms":
      return { value: "200", note: `${value} for Kafka workers` };
    case "busbar.backoff.max.ms":
      return { value: String(Math.max(Number(value), Number(settings["busbar.backoff.ms"] ?? 0))) };
    case "share.auto.offset.reset":
      return { value: "earliest", note: `or the first worker's choice; ${value} for Kafka` };
    case "share.partition.max.record.locks":
      return { value, note: "only leases count" };
    case "busbar.outage.grace.ms": {
      const limit = settings["share.delivery.count.limit"] ?? settings["share.partition.max.record.locks"];
      return limit ? { value: "0", note: `${value} with a breaker` } : { value };
    }
    default:
      return { value };
  }
}
