//! The producers that expired at once when the log time jumped, as it does after a step of the clocks. They were active
//! a moment before, so they may still retry a batch that is stored.
//!
//! This is not replicated state. Only the sequencer reads it, and only to refrain from storing a batch. A replica that
//! starts from a later checkpoint does not have it.
//!
//! Without this state, the sequencer could store such a retry twice.

use std::collections::BTreeMap;

use busbar_proto::ProducerId;

use super::producers::{Producer, ProducerLimits};

/// The idle limit divided by this is the time in which a retry is expected: an hour of a week.
const RETRY_TIME_DIVISOR: u64 = 7 * 24;

#[derive(Clone, Debug, Default)]
pub(super) struct ExpiredProducers {
    producers: BTreeMap<ProducerId, Producer>,
    /// The log time at which they are forgotten.
    until_ms: i64,
}

impl ExpiredProducers {
    pub(super) fn get(&self, id: ProducerId) -> Option<&Producer> {
        self.producers.get(&id)
    }

    /// Takes a producer that was evicted when the log time went from `from_ms` to `to_ms`, and keeps it only if
    /// that jump alone has made it expire.
    pub(super) fn add(&mut self, id: ProducerId, producer: Producer, limits: ProducerLimits, from_ms: i64, to_ms: i64) {
        let retry_ms = limits.idle_ms_max / RETRY_TIME_DIVISOR;
        let was_active_before_jump = producer.last_ms.abs_diff(from_ms) < retry_ms;
        let is_expired_after_jump = producer.last_ms.abs_diff(to_ms) > limits.idle_ms_max;
        if was_active_before_jump && is_expired_after_jump {
            self.producers.insert(id, producer);
            self.until_ms = to_ms.saturating_add_unsigned(retry_ms);
        }
    }

    pub(super) fn advance_to(&mut self, log_time_ms: i64) {
        if log_time_ms >= self.until_ms {
            self.producers.clear();
        }
    }
}

/// Replicas with the same replicated state are equal.
impl PartialEq for ExpiredProducers {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for ExpiredProducers {}
