//! Whether one attempt's request has left this machine. Decided once, and for good: what was called back while it waited
//! in a stream's queue stays here, however long that queue lives on. So "not stored" can be said of it for certain.

use std::sync::{
    Arc,
    atomic::{AtomicU8, Ordering},
};

const WAITING: u8 = 0;
const SENT: u8 = 1;
const CANCELLED: u8 = 2;

/// See the module. Clones are the same attempt's.
#[derive(Clone, Debug, Default)]
pub(crate) struct SendState(Arc<AtomicU8>);

impl SendState {
    fn decide(&self, state: u8) -> u8 {
        let before = self.0.compare_exchange(WAITING, state, Ordering::AcqRel, Ordering::Acquire);
        before.map_or_else(|decided| decided, |_| state)
    }

    /// The transport takes it; false when it must not.
    pub(crate) fn mark_sent(&self) -> bool {
        self.decide(SENT) == SENT
    }

    /// Keeps it here, if it has not left; whether it has.
    pub(crate) fn cancel(&self) -> bool {
        self.decide(CANCELLED) == SENT
    }

    /// Whether it has left.
    pub(crate) fn was_sent(&self) -> bool {
        self.0.load(Ordering::Acquire) == SENT
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_is_either_sent_or_cancelled() {
        let (cancelled, sent) = (SendState::default(), SendState::default());
        assert!(!cancelled.cancel() && !cancelled.mark_sent() && !cancelled.was_sent());
        assert!(sent.mark_sent() && sent.cancel() && sent.was_sent());
    }
}
