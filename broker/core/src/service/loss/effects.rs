//! How new settings can remove records that would have stayed, whatever the topic holds. Pure.

use busbar_machine::catalog::{Topic, TopicConfig};

use crate::config::Config;

/// The effect of fewer replicas.
pub(in crate::service) const FEWER_REPLICAS: &str = "replicas are deleted, so the records survive fewer failures";
/// The effect of more partitions in a compacted topic.
pub(in crate::service) const MOVED_KEYS: &str =
    "keys move to other partitions, so compaction keeps their old values, and deleted keys come back";
/// The effect of more partitions on a reader that lags.
pub(in crate::service) const REORDERED_KEYS: &str =
    "keys move to other partitions, so a key's new records can overtake its unfinished ones";
/// The effect of a topic's deletion.
pub(in crate::service) const ALL_DELETED: &str = "all its records are deleted";

/// All effects of new settings; empty if they remove nothing.
pub(in crate::service) fn of_settings(node: &Config, before: &Topic, after: &Topic) -> String {
    let mut effects = of_retention(&before.config, &after.config);
    effects.extend(of_named_groups(before, after));
    effects.extend(of_compaction(node, &before.config, &after.config));
    effects.join("; ")
}

/// What the deletion of a topic's oldest records does to the readers of its keys; `None` if nobody reads by key.
pub(super) fn on_keys(config: &TopicConfig) -> Option<&'static str> {
    if config.cleanup.compacts() {
        return Some("keys lose their current values");
    }
    config.key_index.then_some(
        "indexed keys become absent or lose the start of their history, and the Rust client's `update` then fails with \
         `Truncated` for every key of the partition",
    )
}

pub(super) fn of_retention(before: &TopicConfig, after: &TopicConfig) -> Vec<&'static str> {
    let mut effects = Vec::new();
    if is_lowered(before.retention_ms, after.retention_ms) {
        effects.push("older records are deleted");
    }
    if is_lowered(before.deleting_bytes(), after.deleting_bytes()) {
        effects.push("records beyond the size are deleted");
    }
    if changes_age_basis(before, after) {
        effects.push("records age by another time");
    }
    effects
}

/// The effect of a retention that starts to follow groups, stops to wait for one, or gets a lower minimum age.
pub(super) fn of_named_groups(before: &Topic, after: &Topic) -> Option<&'static str> {
    let min_age_ms = after.config.retention_min_age_ms?;
    let expires_anyway = before.config.retention_ms.is_some_and(|limit_ms| limit_ms <= min_age_ms);
    let drops_group = before.retention_groups().any(|group| after.retention_groups().all(|kept| kept != group));
    let is_sooner = drops_group || is_lowered(before.config.retention_min_age_ms, Some(min_age_ms));
    (is_sooner && !expires_anyway).then_some("records are deleted once the named groups have finished them")
}

pub(super) fn of_compaction(node: &Config, before: &TopicConfig, after: &TopicConfig) -> Option<&'static str> {
    if !after.cleanup.compacts() {
        return None;
    }
    if !before.cleanup.compacts() {
        return Some("only the newest record of each key stays");
    }

    // No lag (`None`) is less than any lag.
    let has_shorter_lag = after.times.min_compaction_lag_ms < before.times.min_compaction_lag_ms;
    (has_shorter_lag || removes_tombstones_sooner(node, before, after)).then_some("compaction removes records sooner")
}

pub(super) fn changes_age_basis(before: &TopicConfig, after: &TopicConfig) -> bool {
    after.retention_ms.is_some() && before.times.retains_by_record_time != after.times.retains_by_record_time
}

pub(super) fn removes_tombstones_sooner(node: &Config, before: &TopicConfig, after: &TopicConfig) -> bool {
    let tombstone_ms = |it: &TopicConfig| it.delete_retention_ms.unwrap_or(node.compaction.delete_retention_ms.get());
    let stops_keeping_last = before.keeps_last_record == Some(true) && after.keeps_last_record != Some(true);
    tombstone_ms(after) < tombstone_ms(before) || stops_keeping_last
}

/// Whether a limit becomes stricter. `None` is no limit.
pub(super) fn is_lowered(before: Option<u64>, after: Option<u64>) -> bool {
    let Some(after) = after else { return false };
    let Some(before) = before else { return true };
    // A file can state no more than `i64::MAX`, although the native API can store more.
    after < before.min(i64::MAX as u64)
}
