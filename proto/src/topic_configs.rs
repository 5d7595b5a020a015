//! The topic configs that both the broker and its clients know.

pub const BACKUP: &str = "busbar.backup.enable";
pub const DELETE_RETENTION_MS: &str = "delete.retention.ms";
pub const HISTORY_TRUNCATED: &str = "busbar.history.truncated";
pub const KEY_INDEX: &str = "busbar.key.index";
pub const LOCAL_RETENTION_BYTES: &str = "local.retention.bytes";
pub const LOCAL_RETENTION_MS: &str = "local.retention.ms";
pub const MATCH_PATTERNS: &str = "busbar.match.patterns";
pub const MAX_MESSAGE_BYTES: &str = "max.message.bytes";
pub const REMOTE_STORAGE: &str = "remote.storage.enable";
pub const RETENTION_BYTES: &str = "retention.bytes";
pub const RETENTION_MS: &str = "retention.ms";
/// Gives a topic with a key index timers although it is not compacted, as an open copy of a compacted topic needs.
pub const TIMERS: &str = "busbar.timers.enable";
pub const UPLOAD_WITHIN_MS: &str = "busbar.upload.within.ms";
/// A read-only config that lists the configs that are set and have no effect.
pub const IGNORED_CONFIGS: &str = "busbar.ignored.configs";

/// Whether a value of [`RETENTION_MS`] is no limit. Kafka's clients write that as -1 or as the highest number.
pub fn means_forever(retention_ms: &str) -> bool {
    retention_ms.trim().parse::<i64>().is_ok_and(|ms| ms < 0 || ms == i64::MAX)
}
