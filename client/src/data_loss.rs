//! Warnings of actions that succeed, and will discard or overwrite records.
//!
//! All are logged from this module, so that a program can select them by the target `busbar_client::data_loss`.

use std::{
    fmt,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

/// How an action will discard or overwrite records. The log, the command and the HTTP API share these texts.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum LossWarning<'a> {
    /// A reset moves a group past records that are not done.
    Reset {
        /// The group.
        group: &'a str,
        /// An upper bound of the skipped records.
        records: u64,
    },
    /// Dead letters are replayed into a compacted topic.
    CompactedReplay {
        /// The compacted topic.
        topic: &'a str,
    },
    /// Records are due only after retention may have removed them.
    Delay {
        /// The records' topic.
        topic: &'a str,
        /// The topic's retention time.
        retention: Duration,
        /// The number of such records so far.
        records: u64,
    },
}

impl LossWarning<'_> {
    pub(crate) fn log(self) {
        tracing::warn!("{self}");
    }
}

impl fmt::Display for LossWarning<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Reset { group, records } => write!(
                f,
                "the reset skips up to {records} of the records that group {group} has not finished, including any that \
                 are scheduled for later or wait for a retry; the group will not get them"
            ),
            Self::CompactedReplay { topic } => write!(
                f,
                "topic {topic} is compacted, so a replayed record overwrites any newer value or deletion of its key; \
                 to keep newer values, replay to another topic"
            ),
            Self::Delay { topic, retention, records } => write!(
                f,
                "a record is delayed beyond the retention of topic {topic} ({retention:?}), and will be removed before \
                 it is due ({records} so far); shorten the delay or raise the retention"
            ),
        }
    }
}

/// Whether retention removes a new record before `delay` has passed.
pub(crate) fn outlasts(delay: Duration, retention: Duration) -> bool {
    delay >= retention
}

/// Counts the delays that are longer than their topic's retention.
#[derive(Debug, Default)]
pub(crate) struct LongDelays(AtomicU64);

impl LongDelays {
    /// Warns at each power of ten, so that a stream of such records does not flood the log.
    pub(crate) fn check(&self, topic: &str, retention: Option<Duration>, delay: Duration) {
        let Some(retention) = retention.filter(|retention| outlasts(delay, *retention)) else { return };

        let before = self.0.fetch_add(1, Ordering::Relaxed);
        let records = before + 1;
        if records.checked_ilog10() != before.checked_ilog10() {
            LossWarning::Delay { topic, retention, records }.log();
        }
    }

    pub(crate) fn count(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}
