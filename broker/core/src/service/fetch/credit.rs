//! Flow control of one subscription.
//!
//! The client grants credit in bytes, and each sent event spends some. Batches are sent whole, so the credit can become
//! negative.

use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use busbar_proto::{Reason, Refusal};
use tokio::sync::Notify;

/// Credit saturates at this value.
const CREDIT_MAX: i64 = 1 << 40;

/// Bytes that may still be sent.
#[derive(Default)]
pub struct Credit {
    bytes: AtomicI64,
    is_closed: AtomicBool,
    grown: Notify,
}

impl Credit {
    pub fn add(&self, bytes: u64) {
        let bytes = i64::try_from(bytes).unwrap_or(CREDIT_MAX).min(CREDIT_MAX);
        let grow = |now: i64| Some(now.saturating_add(bytes).min(CREDIT_MAX));
        // The closure always returns a value, so the update can't fail.
        let _ = self.bytes.try_update(Ordering::AcqRel, Ordering::Acquire, grow);
        self.grown.notify_one();
    }

    /// Records that no more credit can arrive.
    pub fn close(&self) {
        self.is_closed.store(true, Ordering::Release);
        self.grown.notify_one();
    }

    pub(super) fn spend(&self, bytes: usize) {
        self.bytes.fetch_sub(i64::try_from(bytes).unwrap_or(CREDIT_MAX), Ordering::AcqRel);
    }

    /// Waits until no more credit can arrive. Cancel safe.
    pub(super) async fn closed(&self) {
        while !self.is_closed.load(Ordering::Acquire) {
            self.grown.notified().await;
        }
    }

    /// Waits until there is credit. Fails if there is none and none can arrive. Cancel safe.
    pub(super) async fn available(&self) -> Result<usize, Refusal> {
        loop {
            // Read first, so that credit granted before the close is seen.
            let is_closed = self.is_closed.load(Ordering::Acquire);
            let now = self.bytes.load(Ordering::Acquire);
            if now > 0 {
                return Ok(usize::try_from(now).unwrap_or(usize::MAX));
            }

            if is_closed {
                let message = "the subscription's credit is spent, and the stream's request side is closed: keep it \
                               open to grant more";
                return Err(Refusal::new(Reason::FailedPrecondition, message));
            }
            self.grown.notified().await;
        }
    }
}
