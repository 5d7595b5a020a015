//! A topic's settings as one replica applies them. They can change while the replica runs.
//!
//! Invariant: lowering the batch limit refuses no batch that was already in flight. Producers learn the new limit
//! quickly, but can't split the batches they have built. The previous limit therefore stays valid for a grace period.

use std::time::{Duration, Instant};

use busbar_machine::catalog::TopicConfig;
use busbar_proto::{Reason, Refusal, limits};

/// What the default limit accepts. Kafka's is 1 MiB plus a batch's offset and length, and its topics can be copied.
pub const KAFKA_BATCH_BYTES_DEFAULT: u32 = limits::BATCH_BYTES_DEFAULT + 12;

/// The grace period, equal to a producer's default delivery timeout.
const GRACE_PERIOD: Duration = Duration::from_secs(30);

/// A topic's configuration, and its previous batch limit during the grace period.
#[derive(Debug)]
pub(super) struct Settings {
    config: TopicConfig,
    /// The batch limit before it was lowered, and the end of its grace period.
    previous_batch_bytes: Option<(u32, Instant)>,
}

impl Settings {
    /// The settings of a replica that is opened at `now`. If they `were_changed` at any time, the change may be recent
    /// and the previous batch limit may have had any value.
    pub(super) fn new(config: TopicConfig, were_changed: bool, now: Instant) -> Self {
        Self { config, previous_batch_bytes: were_changed.then_some((limits::BATCH_BYTES_MAX, now + GRACE_PERIOD)) }
    }

    pub(super) fn config(&self) -> TopicConfig {
        self.config
    }

    /// A client must neither write at an offset that is yet to be restored, nor learn that it is out of range.
    pub(super) fn require_restored(&self) -> Result<(), Refusal> {
        if !self.config.remote.is_restoring {
            return Ok(());
        }
        Err(Refusal::new(Reason::NoLeader, "the topic is being restored: retry")
            .retry_after(Duration::from_millis(250)))
    }

    /// Applies the topic's current configuration.
    pub(super) fn change(&mut self, config: TopicConfig, now: Instant) {
        if config.max_batch_bytes < self.config.max_batch_bytes {
            self.previous_batch_bytes = Some((self.batch_bytes_max(|| now), now + GRACE_PERIOD));
        }
        self.config = config;
    }

    /// The largest batch accepted. `now` is called only if the limit has been lowered.
    pub(super) fn batch_bytes_max(&self, now: impl FnOnce() -> Instant) -> u32 {
        let limit = match self.config.max_batch_bytes {
            limits::BATCH_BYTES_DEFAULT => KAFKA_BATCH_BYTES_DEFAULT,
            limit => limit,
        };
        let previous = self.previous_batch_bytes.filter(|(_, until)| now() < *until);
        previous.map_or(limit, |(previous, _)| previous.max(limit))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::{Clock as _, SystemClock};

    #[test]
    fn a_larger_limit_applies_at_once_and_a_smaller_one_after_the_grace_period() {
        let begin = SystemClock.now();
        let limited = |max_batch_bytes| TopicConfig { max_batch_bytes, ..TopicConfig::default() };
        let mut settings = Settings::new(limited(4_000), false, begin);
        // (seconds since the start, the limit set at that time, the effective limit)
        for (seconds, limit, want) in [
            (0, None, 4_000),
            (1, Some(8_000), 8_000),
            (2, Some(2_000), 8_000),
            (31, None, 8_000),
            (32, None, 2_000),
            (40, Some(1_500), 2_000),
            (50, Some(1_200), 2_000),
            // Another setting changes, which does not restart the grace period.
            (60, Some(1_200), 2_000),
            (80, None, 1_200),
            (80, Some(limits::BATCH_BYTES_DEFAULT), 1_048_588),
            (81, Some(2_000_000), 2_000_000),
        ] {
            let now = begin + Duration::from_secs(seconds);
            if let Some(limit) = limit {
                settings.change(limited(limit), now);
            }
            assert_eq!(settings.batch_bytes_max(|| now), want, "after {seconds} s");
        }
        assert_eq!(settings.config(), limited(2_000_000));
    }

    #[test]
    fn a_newly_opened_replica_assumes_a_recent_change() {
        let begin = SystemClock.now();
        let config = TopicConfig { max_batch_bytes: 4_000, ..TopicConfig::default() };
        let settings = Settings::new(config, true, begin);
        assert_eq!(settings.batch_bytes_max(|| begin), limits::BATCH_BYTES_MAX);
        assert_eq!(settings.batch_bytes_max(|| begin + GRACE_PERIOD), 4_000);
    }
}
