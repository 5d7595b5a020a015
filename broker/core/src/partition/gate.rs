//! Closes a Raft group's partitions to publishes before their last upload.
//!
//! Invariant: a closure is a lease in memory. If the holder of the lease dies, the partitions reopen by themselves.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use busbar_proto::{Reason, Refusal};
use parking_lot::Mutex;

/// How long a closure lasts unless it is renewed.
pub(crate) const CLOSURE_LEASE: Duration = Duration::from_secs(5);
const RETRY_AFTER: Duration = Duration::from_millis(250);

/// Open while no closure has a lease.
#[derive(Default)]
pub(crate) struct PublishGate {
    /// When each closure expires, by id. A failed deletion must not reopen a group that a stopping node has closed.
    leases: Mutex<BTreeMap<u64, Instant>>,
}

impl PublishGate {
    /// Begins or renews a closure.
    pub(crate) fn close(&self, closure: u64, now: Instant) {
        let mut leases = self.leases.lock();
        leases.retain(|_, expiry| now < *expiry);
        leases.insert(closure, now + CLOSURE_LEASE);
    }

    /// Ends a closure before the lease expires.
    pub(crate) fn reopen(&self, closure: u64) {
        self.leases.lock().remove(&closure);
    }

    /// The refusal is retryable, because the deletion may fail or the node may return. An open gate reads no clock.
    pub(super) fn require_open(&self, now: impl Fn() -> Instant) -> Result<(), Refusal> {
        let mut leases = self.leases.lock();
        leases.retain(|_, expiry| now() < *expiry);
        if leases.is_empty() {
            return Ok(());
        }

        let message = "the partition is closed for its last upload, because the topic is being deleted or a node is \
                       stopping: retry";
        Err(Refusal::new(Reason::NoLeader, message).retry_after(RETRY_AFTER))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::{Clock as _, SystemClock};

    #[test]
    fn the_gate_opens_when_every_closure_has_ended_or_expired() {
        let begin = SystemClock.now();
        let gate = PublishGate::default();
        gate.close(1, begin);
        gate.close(2, begin);
        gate.reopen(1);
        assert!(gate.require_open(|| begin).is_err());

        let renewed_at = begin + CLOSURE_LEASE / 2;
        gate.close(2, renewed_at);
        assert!(gate.require_open(|| begin + CLOSURE_LEASE).is_err());
        assert!(gate.require_open(|| renewed_at + CLOSURE_LEASE).is_ok());
    }
}
