//! What a node remembers of leading a shard, so that it can serve the clients that were just sent to it.
//!
//! kafkajs looks its coordinator up before each request of a transaction, and fails if it has moved in between.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use busbar_machine::transaction::TransactionSerial;

/// How long a former leader forwards requests. An older request was probably given up, and repeated on another node.
const FORWARD_TIME: Duration = Duration::from_secs(5);
/// Longer than a client's backoff before its next lookup. aiokafka fails if that lookup's connection closes.
const QUIET_TIME: Duration = Duration::from_millis(500);

/// One shard's recent requests on this node.
#[derive(Default)]
pub(crate) struct Handover {
    /// When this node last responded as the leader, and the shard's newest transaction then.
    led: Option<(Instant, TransactionSerial)>,
    asked_at: Option<Instant>,
    running: Arc<()>,
}

impl Handover {
    pub(crate) fn note_leading(&mut self, now: Instant, newest: TransactionSerial) {
        self.led = Some((now, newest));
    }

    pub(crate) fn note_request(&mut self, now: Instant) {
        self.asked_at = Some(now);
    }

    /// A request counts as running until the result is dropped.
    pub(crate) fn start_request(&self) -> Arc<()> {
        self.running.clone()
    }

    /// The newest transaction that a forwarded request may end; `None` if nothing is forwarded. A later transaction has
    /// begun on another node, and the request may be a delayed one for its predecessor.
    pub(crate) fn serial_max(&self, now: Instant) -> Option<TransactionSerial> {
        self.led.filter(|(at, _)| now < *at + FORWARD_TIME).map(|(_, newest)| newest)
    }

    /// Whether clients may still need this node, which has given up the leadership at `moved_at`.
    ///
    /// A stopping node keeps serving while this is true, up to a time limit.
    pub(crate) fn is_busy(&self, moved_at: Instant, now: Instant) -> bool {
        // Each running request holds a clone of `running`.
        if Arc::strong_count(&self.running) > 1 {
            return true;
        }

        let had_recent_clients = self.serial_max(moved_at).is_some();
        let quiet_since = self.asked_at.map_or(moved_at, |at| at.max(moved_at));
        had_recent_clients && now < quiet_since + QUIET_TIME
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::{Clock as _, SystemClock};

    #[test]
    fn a_former_leader_serves_briefly_and_stays_until_its_clients_have_left() {
        let zero = SystemClock.now();
        let at = |ms| zero + Duration::from_millis(ms);
        let mut handover = Handover::default();
        assert!(!handover.is_busy(zero, zero), "nobody was sent here");
        let newest = TransactionSerial::new(7);
        handover.note_leading(zero, newest);
        assert_eq!([4_999, 5_000].map(|ms| handover.serial_max(at(ms))), [Some(newest), None]);
        assert_eq!([599, 600].map(|ms| handover.is_busy(at(100), at(ms))), [true, false]);
        handover.note_request(at(400));
        assert_eq!([899, 900].map(|ms| handover.is_busy(at(100), at(ms))), [true, false]);
        let _running = handover.start_request();
        assert!(handover.is_busy(at(100), at(9_000)));
    }
}
