//! A topic's settings about time: which timestamps its records have, and how they age.
//!
//! Invariant: only the defaults are stored below feature level 5.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

/// The part of [`TopicConfig`](super::TopicConfig) that is about time. `None` is no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TimeConfig {
    /// Whether the leader replaces the producer's timestamps with its own time.
    #[serde(skip_serializing_if = "is_default")]
    pub stamps_append_time: bool,
    /// Whether retention goes by the records' timestamps, and not by when they were appended.
    #[serde(skip_serializing_if = "is_default")]
    pub retains_by_record_time: bool,
    /// How far a producer's timestamp may be behind the leader's clock.
    #[serde(skip_serializing_if = "is_default")]
    pub timestamp_before_max_ms: Option<u64>,
    /// How far it may be ahead.
    #[serde(skip_serializing_if = "is_default")]
    pub timestamp_after_max_ms: Option<u64>,
    /// Compaction removes no record that is younger. Invariant: at most `max_compaction_lag_ms`.
    #[serde(skip_serializing_if = "is_default")]
    pub min_compaction_lag_ms: Option<u64>,
    /// A record that is older makes its partition due for compaction.
    #[serde(skip_serializing_if = "is_default")]
    pub max_compaction_lag_ms: Option<u64>,
}

impl TimeConfig {
    /// Whether a producer's timestamps can be refused.
    pub fn bounds_timestamps(&self) -> bool {
        !self.stamps_append_time && (self.timestamp_before_max_ms.is_some() || self.timestamp_after_max_ms.is_some())
    }

    /// The timestamps within the bounds at `now_ms`.
    pub fn allowed_timestamps(&self, now_ms: i64) -> RangeInclusive<i64> {
        let first = now_ms.saturating_sub_unsigned(self.timestamp_before_max_ms.unwrap_or(u64::MAX));
        first..=now_ms.saturating_add_unsigned(self.timestamp_after_max_ms.unwrap_or(u64::MAX))
    }
}

pub(super) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
