//! A topic's settings, with their defaults and limits.

use busbar_proto::{Reason, Refusal, limits};
use serde::{Deserialize, Serialize};

use super::{
    RemoteConfig, SealKey,
    times::{TimeConfig, is_default},
};
use crate::{catalog::FeatureLevel, retention};

/// The smallest batch limit of the native API, where less is probably a missing unit. Kafka's configs allow any.
pub const MAX_BATCH_BYTES_MIN: u32 = 1 << 10;

const _: () = assert!(MAX_BATCH_BYTES_MIN as usize > busbar_proto::batch::HEADER_BYTES);

/// When a record counts as stored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Durability {
    /// A quorum of the replicas has synced it.
    #[default]
    Fsync,
    /// A quorum has it in memory, and syncs it later.
    Replicated,
}

/// How old records are removed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Cleanup {
    /// Retention removes them.
    #[default]
    Delete,
    /// The newest record of each key is kept regardless of age. Older ones are removed.
    Compact,
    /// Both compaction and retention apply.
    Both,
}

impl Cleanup {
    /// Whether superseded records are removed.
    pub fn compacts(self) -> bool {
        matches!(self, Self::Compact | Self::Both)
    }

    fn is_delete(&self) -> bool {
        *self == Self::Delete
    }
}

/// A topic's settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TopicConfig {
    /// Replicas of each partition. In a command, 0 means 3, or the number of nodes if that is smaller.
    ///
    /// The stored value is only a minimum, because moves can add replicas. For an existing topic, use
    /// [`Catalog::replicas_of`](crate::catalog::Catalog::replicas_of).
    pub replicas: u32,
    /// When a record counts as stored.
    pub durability: Durability,
    /// The minimum bytes that a partition retains; `None` is unlimited.
    pub retention_bytes: Option<u64>,
    /// The minimum time that a record is retained, in milliseconds; `None` is unlimited.
    pub retention_ms: Option<u64>,
    /// The largest batch, header included.
    pub max_batch_bytes: u32,
    /// How old records are removed.
    #[serde(default, skip_serializing_if = "Cleanup::is_delete")]
    pub cleanup: Cleanup,
    /// How long compaction keeps a tombstone, in milliseconds; `None` is the nodes' `compaction.delete_retention_ms`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub delete_retention_ms: Option<u64>,
    /// The records' timestamps, and how records age.
    #[serde(default, skip_serializing_if = "is_default")]
    pub times: TimeConfig,
    /// Whether compaction keeps a partition's last record even if it is a tombstone; `None` until that is chosen, which
    /// means no.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keeps_last_record: Option<bool>,
    /// Whether compaction was ever turned off, from feature level 5. An erasure or a restore that leaves gaps sets it too.
    #[serde(default, skip_serializing_if = "is_default")]
    pub was_compacted: bool,
    /// Remote storage, from feature level 8.
    #[serde(default, skip_serializing_if = "is_default")]
    pub remote: RemoteConfig,
    /// Whether each replica keeps a key index, from feature level 14. Fixed when the topic is created.
    #[serde(default, skip_serializing_if = "is_default")]
    pub key_index: bool,
    /// Set if the topic names groups that must finish each record: how long a finished one is kept at least, in
    /// milliseconds. From feature level 15.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retention_min_age_ms: Option<u64>,
    /// Set once the topic has named such groups. The key never changes, because dead letters may wait for years.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seal_key: Option<SealKey>,
}

impl Default for TopicConfig {
    fn default() -> Self {
        Self {
            replicas: 0,
            durability: Durability::Fsync,
            retention_bytes: None,
            retention_ms: None,
            max_batch_bytes: limits::BATCH_BYTES_DEFAULT,
            cleanup: Cleanup::Delete,
            delete_retention_ms: None,
            times: TimeConfig::default(),
            keeps_last_record: None,
            was_compacted: false,
            remote: RemoteConfig::default(),
            key_index: false,
            retention_min_age_ms: None,
            seal_key: None,
        }
    }
}

impl TopicConfig {
    /// Checks the values. The catalog checks that there are enough nodes.
    ///
    /// # Errors
    /// [`Reason::InvalidArgument`], naming the value and its limits.
    pub fn validate(&self) -> Result<(), Refusal> {
        let invalid = |message: String| Err(Refusal::new(Reason::InvalidArgument, message));
        if self.replicas > limits::REPLICAS_MAX {
            return invalid(format!("replicas is {}: a partition has 1 to {}", self.replicas, limits::REPLICAS_MAX));
        }

        check_batch_bytes(self.max_batch_bytes, 1, limits::LARGE_BATCH_BYTES_MAX)?;
        if let (Some(min), Some(max)) = (self.times.min_compaction_lag_ms, self.times.max_compaction_lag_ms)
            && min > max
        {
            return invalid(format!("the minimum compaction lag, {min} ms, is above the maximum, {max} ms"));
        }
        if self.retention_bytes == Some(0) || self.retention_ms == Some(0) {
            return invalid("a retention of 0 keeps nothing: omit it to keep everything".to_owned());
        }

        let is_limited = self.retention_bytes.is_some() || self.retention_ms.is_some();
        if self.cleanup == Cleanup::Compact && is_limited {
            return invalid(
                "cleanup compact keeps the newest record of each key forever: omit retention, or use cleanup both"
                    .to_owned(),
            );
        }
        if let Some(fault) = self.key_index_fault().or_else(|| self.group_retention_fault()) {
            return invalid(fault.to_owned());
        }
        self.remote_fault().map_or(Ok(()), invalid)
    }

    /// Checks a batch limit that is set through the native API.
    ///
    /// # Errors
    /// [`Reason::InvalidArgument`], naming the value and its limits.
    pub fn check_batch_limit(bytes: u32) -> Result<(), Refusal> {
        Self::check_batch_limit_at(bytes, FeatureLevel::FLOOR)
    }

    pub(super) fn check_batch_limit_at(bytes: u32, level: FeatureLevel) -> Result<(), Refusal> {
        let most = if level >= FeatureLevel::V5 { limits::LARGE_BATCH_BYTES_MAX } else { limits::BATCH_BYTES_MAX };
        check_batch_bytes(bytes, MAX_BATCH_BYTES_MIN, most)
    }

    /// Whether compaction or an erasure may have removed records.
    pub fn may_have_gaps(&self) -> bool {
        self.cleanup.compacts() || self.was_compacted
    }

    /// The retention limits of the topic's partitions.
    pub fn retention(&self) -> retention::Limits {
        retention::Limits { bytes: self.retention_bytes, ms: self.retention_ms }
    }
}

fn check_batch_bytes(found: u32, least: u32, most: u32) -> Result<(), Refusal> {
    if (least..=most).contains(&found) {
        return Ok(());
    }
    Err(Refusal::new(Reason::InvalidArgument, format!("max_batch_bytes is {found}: it may be {least} to {most}")))
}
