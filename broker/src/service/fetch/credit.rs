//! Flow control of one subscription.

use std::sync::atomic::{AtomicI64, Ordering};

use tokio::sync::Notify;

/// Credit saturates at this value.
const CREDIT_MAX: i64 = 1 << 40;

/// Bytes that may still be sent.
#[derive(Default)]
pub(crate) struct Credit {
    bytes: AtomicI64,
    grown: Notify,
}

impl Credit {
    pub(crate) fn add(&self, bytes: u64) {
        let bytes = i64::try_from(bytes).unwrap_or(CREDIT_MAX).min(CREDIT_MAX);
        let grow = |now: i64| Some(now.saturating_add(bytes).min(CREDIT_MAX));
        // The closure always returns a value, so the update can't fail.
        let _ = self.bytes.fetch_update(Ordering::AcqRel, Ordering::Acquire, grow);
        self.grown.notify_one();
    }

    pub(super) fn spend(&self, bytes: usize) {
        self.bytes.fetch_sub(i64::try_from(bytes).unwrap_or(CREDIT_MAX), Ordering::AcqRel);
    }

    /// Waits until there is credit. Cancel safe.
    pub(super) async fn available(&self) -> usize {
        loop {
            let now = self.bytes.load(Ordering::Acquire);
            if now > 0 {
                return usize::try_from(now).unwrap_or(usize::MAX);
            }
            self.grown.notified().await;
        }
    }
}
