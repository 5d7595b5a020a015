//! The topic configs that both the broker and its clients know.

use crate::{Reason, Refusal};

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
/// The groups that must have finished a record before retention deletes it, separated by commas.
pub const RETENTION_GROUPS: &str = "busbar.retention.groups";
/// With [`RETENTION_GROUPS`], how long a finished record is kept at least.
pub const RETENTION_MIN_AGE_MS: &str = "busbar.retention.min.age.ms";
pub const RETENTION_MS: &str = "retention.ms";
/// Gives a topic with a key index timers although it is not compacted, as an open copy of a compacted topic needs.
pub const TIMERS: &str = "busbar.timers.enable";
pub const UPLOAD_WITHIN_MS: &str = "busbar.upload.within.ms";
/// A read-only config that lists the configs that are set and have no effect.
pub const IGNORED_CONFIGS: &str = "busbar.ignored.configs";

/// A day, because relays and replays resume from their last stored record.
pub const RETENTION_MIN_AGE_MS_DEFAULT: u64 = 24 * 3_600_000;
/// Each check of a partition's retention asks the coordinator of each named group.
pub const RETENTION_GROUPS_MAX: usize = 32;

/// The value of [`RETENTION_GROUPS`] that names these groups.
///
/// # Errors
/// [`Reason::InvalidArgument`] for a name that the list would turn into another.
pub fn group_list(groups: &[String]) -> Result<String, Refusal> {
    match groups.iter().find(|name| name.is_empty() || name.contains(',') || name.trim() != name.as_str()) {
        Some(name) => {
            let rule = "it is empty, has a comma, or starts or ends with a space";
            Err(Refusal::new(Reason::InvalidArgument, format!("a retention can't name the group {name:?}: {rule}")))
        }
        None => Ok(groups.join(",")),
    }
}

/// Whether a value of [`RETENTION_MS`] is no limit. Kafka's clients write that as -1 or as the highest number.
pub fn means_forever(retention_ms: &str) -> bool {
    retention_ms.trim().parse::<i64>().is_ok_and(|ms| ms < 0 || ms == i64::MAX)
}
