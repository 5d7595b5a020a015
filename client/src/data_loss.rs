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
    /// Nacked records were to wait longer than retention keeps them.
    Delay {
        /// The records' topic.
        topic: &'a str,
        /// The topic's retention time.
        retention: Duration,
        /// The number of such records so far.
        records: u64,
    },
    /// A relay has stored records whose keys should expire, in a topic where no key does.
    NoKeyExpiry {
        /// The records' topic.
        topic: &'a str,
        /// The number of such records so far.
        records: u64,
    },
    /// A relay, a copy or a replay has stored records that no group or queue will deliver as scheduled.
    Undeliverable {
        /// The records' topic.
        topic: &'a str,
        /// What is wrong with the last one.
        cause: &'a str,
        /// The number of such records so far.
        records: u64,
    },
    /// A responder has skipped requests whose deadline had passed.
    ExpiredRequests {
        /// The requests' topic.
        topic: &'a str,
        /// The number of such requests so far.
        records: u64,
    },
    /// Records have a timestamp in early 1970, which is probably a number of seconds.
    TimestampInSeconds {
        /// The records' topic.
        topic: &'a str,
        /// The number of such records so far.
        records: u64,
    },
    /// A member without a dead-letter topic has given a record up.
    Dropped {
        /// The member's group.
        group: &'a str,
        /// The record, as `topic/partition/offset`.
        record: &'a str,
        /// Why the record was given up.
        reason: &'a str,
        /// The number of records that the member has dropped so far.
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
                "topic {topic} is compacted, so a replayed record becomes the value of its key; dead letters whose key \
                 has a later record are left out"
            ),
            Self::Delay { topic, retention, records } => write!(
                f,
                "a record's delay exceeds the retention of topic {topic} ({retention:?}), so it returns sooner \
                 ({records} so far); shorten the delay or raise the retention"
            ),
            Self::NoKeyExpiry { topic, records } => write!(
                f,
                "a record is stored in topic {topic}, but its key will not expire ({records} so far), because that \
                 needs a key index and compaction"
            ),
            Self::Undeliverable { topic, cause, records } => write!(
                f,
                "a record is stored in topic {topic}, but will not be delivered as scheduled ({records} so far), \
                 because {cause}"
            ),
            Self::ExpiredRequests { topic, records } => write!(
                f,
                "a request of topic {topic} is not run, because its deadline has passed ({records} so far); add \
                 responders, or give requests more time"
            ),
            Self::TimestampInSeconds { topic, records } => write!(
                f,
                "the timestamp of a record of topic {topic} is in 1970, so it has long passed ({records} so far); it \
                 looks like Unix seconds, but must be milliseconds"
            ),
            Self::Dropped { group, record, reason, records } => write!(
                f,
                "group {group} drops record {record}, because this member has no dead-letter topic ({records} so far); \
                 the last failure was {reason:?}"
            ),
        }
    }
}

/// Whether retention removes a new record before `delay` has passed.
pub(crate) fn outlasts(delay: Duration, retention: Duration) -> bool {
    delay >= retention
}

/// Counts the records that one kind of warning applies to.
#[derive(Debug, Default)]
pub(crate) struct LossCounter(AtomicU64);

impl LossCounter {
    /// Counts a record. Warns at each power of ten, so that a stream of such records does not flood the log.
    pub(crate) fn add<'a>(&self, warning: impl FnOnce(u64) -> LossWarning<'a>) {
        let before = self.0.fetch_add(1, Ordering::Relaxed);
        let records = before + 1;
        if records.checked_ilog10() != before.checked_ilog10() {
            warning(records).log();
        }
    }

    pub(crate) fn count(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// Counts the delays that are longer than their topic's retention.
#[derive(Debug, Default)]
pub(crate) struct LongDelays(LossCounter);

impl LongDelays {
    pub(crate) fn check(&self, topic: &str, retention: Option<Duration>, delay: Duration) {
        if let Some(retention) = retention.filter(|retention| outlasts(delay, *retention)) {
            self.0.add(|records| LossWarning::Delay { topic, retention, records });
        }
    }

    pub(crate) fn count(&self) -> u64 {
        self.0.count()
    }
}
