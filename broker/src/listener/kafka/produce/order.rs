//! Keeps the batches that one connection sends to one partition in order when one of them is refused.
//!
//! The client has sent further batches before it learns of the refusal, and will send the refused one again. Without
//! sequences, nothing tells that retry from the batches behind it. So after a refusal the partition stores no other
//! batch from this connection. If it would have, the connection is closed after its responses, and the client sends
//! all that is left on a new one, in order.
//!
//! With sequences the partition refuses the batches behind by itself, but the client must not be told of a gap.
//! librdkafka would start a new epoch in all partitions, and store again each batch whose response it has missed.

use busbar_kafka::ErrorCode;
use busbar_proto::{Reason, Refusal, batch::BatchHeader};
use parking_lot::Mutex;

use super::codes::{self, Failure};
use crate::partition::sequencer::Precondition;

/// After this long, the client has seen a refusal and has sent the batch again or given it up.
const REMEMBERED_MS: i64 = 60_000;

/// The refusals of one partition on one connection.
#[derive(Default)]
pub(super) struct PartitionOrder(Mutex<State>);

#[derive(Default)]
struct State {
    refused: Refused,
    /// When the last refused batch had arrived, in milliseconds since the Unix epoch.
    refused_at_ms: i64,
    needs_reconnect: bool,
    /// The first refused batch of an idempotent producer since one was stored, and its code.
    missing: Option<(BatchHeader, ErrorCode)>,
}

/// The batches without sequences that the client is expected to send again.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Refused {
    #[default]
    None,
    /// One batch, with this checksum.
    One(u32),
    Several,
}

impl PartitionOrder {
    /// Records that a batch without a sequence is refused. Must be called before the next batch is checked.
    pub(super) fn record_refusal(&self, checksum: u32, arrived_ms: i64, refusal: &Refusal) {
        if codes::is_retried(Failure::from(refusal.clone()).code) {
            let State { refused, refused_at_ms, .. } = &mut *self.0.lock();
            *refused_at_ms = arrived_ms;
            let is_alone = [Refused::None, Refused::One(checksum)].contains(refused);
            *refused = if is_alone { Refused::One(checksum) } else { Refused::Several };
        }
    }

    pub(super) fn has_refusal(&self) -> bool {
        let state = self.0.lock();
        state.refused != Refused::None || state.missing.is_some()
    }

    /// Whether a batch was refused only to keep the order, which lasts as long as the connection.
    pub(super) fn needs_reconnect(&self) -> bool {
        self.0.lock().needs_reconnect
    }

    /// Records the result of an idempotent batch, in the order of the requests. Returns the code for a sequence gap
    /// that the refusal of an earlier batch explains.
    pub(super) fn record_sequenced(&self, header: &BatchHeader, refusal: Option<&Refusal>) -> Option<ErrorCode> {
        let missing = &mut self.0.lock().missing;
        let Some(refusal) = refusal else {
            *missing = None;
            return None;
        };
        let earlier = missing.filter(|(first, _)| {
            (first.producer_id, first.producer_epoch) == (header.producer_id, header.producer_epoch)
                && first.base_sequence < header.base_sequence
        });
        if refusal.reason != Reason::SequenceGap {
            *missing = earlier.or_else(|| Some((*header, Failure::from(refusal.clone()).code)));
            return None;
        }
        earlier.map(|(_, code)| match codes::is_retried(code) {
            true => ErrorCode::NOT_ENOUGH_REPLICAS,
            false => ErrorCode::OUT_OF_ORDER_SEQUENCE_NUMBER,
        })
    }
}

impl Precondition for PartitionOrder {
    fn check(&self, header: &BatchHeader, now_ms: i64) -> Result<(), Refusal> {
        let mut state = self.0.lock();
        // The only refused batch, sent again unchanged, overtakes nothing.
        let is_next = [Refused::None, Refused::One(header.crc)].contains(&state.refused);
        if is_next || now_ms.saturating_sub(state.refused_at_ms) > REMEMBERED_MS {
            state.refused = Refused::None;
            return Ok(());
        }
        state.needs_reconnect = true;
        Err(Refusal::new(
            Reason::Overloaded,
            "an earlier batch for this partition was refused: send them again in order",
        ))
    }
}
