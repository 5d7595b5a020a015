//! Checks a record's delivery and expiry times before the producer accepts it.
//!
//! An application's record is refused if it could never be delivered, has a time in the wrong unit or form, or has an
//! expiry for its key that the topic does not support. A relay, a copy, a replay or a dead letter carries a record whose
//! publisher has gone, and a refusal would only hold up the records behind it. Those are stored.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;

use super::{core::Core, policy::Role};
use crate::{
    cluster::{Cluster, topic::TopicView, watch::TopicWatch},
    data_loss::{LossCounter, LossWarning, outlasts},
    error::SendError,
    record::Record,
    schedule::WrongTime,
};

/// After this many confirmations in a row, refusals go unconfirmed until there has been none for [`PAUSE`]. Otherwise
/// each record of a long input would ask every node, and wait for a silent one.
const CONFIRMATIONS_MAX: u32 = 4;
const PAUSE: Duration = Duration::from_secs(1);

/// A producer's recent questions for the topic's retention.
#[derive(Debug, Default)]
pub(crate) struct Confirmations {
    in_a_row: u32,
    last_at: Option<Instant>,
}

impl Confirmations {
    fn try_begin(&mut self, now: Instant) -> bool {
        if self.last_at.is_none_or(|at| at + PAUSE <= now) {
            self.in_a_row = 0;
            self.last_at = Some(now);
        }
        self.in_a_row = self.in_a_row.saturating_add(1);
        self.in_a_row <= CONFIRMATIONS_MAX
    }
}

/// Counts the records that [`TimeChecks::warn`] has found.
#[derive(Debug, Default)]
pub(crate) struct TimeWarnings {
    undeliverable: LossCounter,
    in_seconds: LossCounter,
    no_key_expiry: LossCounter,
}

/// Why no group or queue would deliver a record as its publisher meant.
#[derive(Clone, Copy, Debug, thiserror::Error)]
enum Cause {
    #[error(transparent)]
    WrongTime(WrongTime),
    #[error("it expires before it is due: the TTL counts from the send, and must be longer than the delay")]
    ExpiresBeforeDue,
    #[error("its key expires before it is due, which cancels it: the key's lifetime must be longer than the delay")]
    KeyExpiresBeforeDue,
    #[error("it is delayed beyond the topic's retention ({0:?}): shorten the delay or raise the retention")]
    BeyondRetention(Duration),
}

/// The checks of one publisher to one topic.
#[derive(Clone, Copy)]
pub(crate) struct TimeChecks<'a> {
    pub(crate) cluster: &'a Arc<Cluster>,
    pub(crate) topic: &'a TopicWatch,
    pub(crate) role: Role,
    pub(crate) confirmations: &'a Mutex<Confirmations>,
    pub(crate) warnings: &'a TimeWarnings,
}

impl Core {
    pub(super) fn time_checks(&self) -> TimeChecks<'_> {
        TimeChecks {
            cluster: &self.cluster,
            topic: &self.topic,
            role: self.options.role,
            confirmations: &self.retention_checks,
            warnings: &self.counters.time_warnings,
        }
    }
}

impl TimeChecks<'_> {
    /// Refuses a record whose times would not have their effect, by the settings that the client knows.
    pub(super) fn check(self, record: &Record) -> Result<(), SendError> {
        if self.role.refuses_undeliverable() && self.lacks_key_expiry(record) {
            return Err(SendError::NoKeyExpiry { topic: self.topic.name.to_string() });
        }
        let Some(cause) = self.cause(record).filter(|_| self.role.refuses_undeliverable()) else { return Ok(()) };
        Err(SendError::Undeliverable { topic: self.topic.name.to_string(), cause: cause.to_string() })
    }

    /// As [`Self::check`], but asks the brokers before a refusal: the settings may have changed a moment ago.
    pub(crate) async fn confirm(self, record: &Record) -> Result<(), SendError> {
        if self.role.refuses_undeliverable() && self.lacks_key_expiry(record) {
            // A topic can get compaction later, but never a key index.
            let has_key_index = self.topic.view().key_index;
            if has_key_index && self.may_confirm() {
                Box::pin(self.topic.confirm(self.cluster, |view: &TopicView| view.compacted)).await;
                self.confirmations.lock().last_at = Some(self.cluster.env.now());
            }
            return self.check(record);
        }

        // Every send passes here, so a record without a cause is looked at only once.
        let Some(found) = self.cause(record) else { return Ok(()) };
        if self.role.refuses_undeliverable()
            && let Cause::BeyondRetention(known) = found
            && self.may_confirm()
        {
            // Boxed, because it is rare and would enlarge the future of every send.
            Box::pin(self.topic.confirm(self.cluster, move |view: &TopicView| view.retention != Some(known))).await;
            self.confirmations.lock().last_at = Some(self.cluster.env.now());
        }
        self.check(record)
    }

    fn may_confirm(self) -> bool {
        self.confirmations.lock().try_begin(self.cluster.env.now())
    }

    /// Logs an accepted record whose times will not do what its publisher meant.
    pub(crate) fn warn(self, record: &Record) {
        // Shadow copies may be lost by design.
        if self.role == Role::Shadow {
            return;
        }

        let topic: &str = &self.topic.name;
        if record.has_timestamp_in_seconds() {
            self.warnings.in_seconds.add(|records| LossWarning::TimestampInSeconds { topic, records });
        }
        // The target of a copy or a replay need not be a store, so only a relay's record is a mistake.
        if self.role == Role::Relay && self.lacks_key_expiry(record) {
            self.warnings.no_key_expiry.add(|records| LossWarning::NoKeyExpiry { topic, records });
        }
        if !self.role.refuses_undeliverable()
            && let Some(cause) = self.cause(record)
        {
            let cause = cause.to_string();
            self.warnings.undeliverable.add(|records| LossWarning::Undeliverable { topic, cause: &cause, records });
        }
    }

    /// The leader does not open the batches of a topic without a key index, so only the client can find this there.
    fn lacks_key_expiry(self, record: &Record) -> bool {
        record.has_key_expiry() && !self.topic.view().has_timers()
    }

    fn cause(self, record: &Record) -> Option<Cause> {
        if let Some(wrong) = record.wrong_time() {
            return Some(Cause::WrongTime(wrong));
        }

        let now_ms = || self.cluster.time_ms_unless_wrong();
        let delay = record.delay(now_ms)?;
        if record.expires_before_due(now_ms) {
            return Some(Cause::ExpiresBeforeDue);
        }
        // A copy keeps its header in a topic where keys don't expire, and is delivered there.
        if record.key_expires_before_due(now_ms) && self.topic.view().has_timers() {
            return Some(Cause::KeyExpiresBeforeDue);
        }
        let retention = self.topic.view().retention;
        retention.filter(|retention| outlasts(delay, *retention)).map(Cause::BeyondRetention)
    }
}
