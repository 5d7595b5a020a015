//! Batches that are larger than an ordinary message. To bound memory, a reader may hold such a batch only with a turn,
//! which is a permit from its listener.
//!
//! A reader learns a batch's size only by reading the batch. If no turn is free then, the reader drops the batch, waits
//! for a turn and reads again.

use busbar_proto::limits::MESSAGE_BYTES_MAX;
use bytes::Bytes;

use crate::partition::{Replica, reader::Run};

struct Guarded<G> {
    bytes: Bytes,
    _guard: G,
}

impl<G> AsRef<[u8]> for Guarded<G> {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// The same bytes, which keep `guard` until their last slice is dropped.
pub fn guarded(bytes: Bytes, guard: impl Send + 'static) -> Bytes {
    Bytes::from_owner(Guarded { bytes, _guard: guard })
}

/// Whether the topic allows large batches.
pub fn may_be_large(replica: &Replica) -> bool {
    replica.config().max_batch_bytes as usize > MESSAGE_BYTES_MAX
}

/// The large batch of a read. It exceeds the read's budget, so there is at most one.
pub(super) fn large_batch(runs: &mut [Run]) -> Option<&mut Bytes> {
    runs.iter_mut().map(|run| &mut run.batches).find(|batches| batches.len() > MESSAGE_BYTES_MAX)
}
