//! Keeps the batches that one connection sends to one partition in order when one of them is refused.
//!
//! The client has sent further batches before it learns of the refusal, and will send the refused one again. Without
//! sequences, nothing tells that retry from the batches behind it. So after a refusal the partition stores no other
//! batch from this connection. If it would have, the connection is closed after its responses, and the client sends
//! all that is left on a new one, in order.
//!
//! With sequences the partition refuses the batches behind by itself, but the client must not be told of a gap.
//! librdkafka would start a new epoch in all partitions, and store again each batch whose response it has missed.

use busbar_broker::partition::sequencer::Precondition;
use busbar_kafka::ErrorCode;
use busbar_proto::{Reason, Refusal, batch::BatchHeader};
use parking_lot::Mutex;

use super::codes;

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
    /// The first refused batch of an idempotent producer that is still not stored, and its code.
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
    pub(super) fn record_refusal(&self, checksum: u32, arrived_ms: i64, code: ErrorCode) {
        if codes::is_retried(code) {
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

    /// Records that an idempotent batch is refused for another reason than a gap.
    pub(super) fn record_missing(&self, header: &BatchHeader, code: ErrorCode) {
        let missing = &mut self.0.lock().missing;
        *missing = missing.filter(|(first, _)| precedes(first, header)).or(Some((*header, code)));
    }

    /// Records that an idempotent batch is acknowledged.
    pub(super) fn record_stored(&self, header: &BatchHeader) {
        self.0.lock().missing.take_if(|(first, _)| !precedes(header, first));
    }

    /// The code for a gap before this batch, if the refusal of an earlier batch explains it.
    pub(super) fn gap_code(&self, header: &BatchHeader) -> Option<ErrorCode> {
        let (_, code) = self.0.lock().missing.filter(|(first, _)| precedes(first, header))?;
        Some(if codes::is_retried(code) {
            ErrorCode::NOT_ENOUGH_REPLICAS
        } else {
            ErrorCode::OUT_OF_ORDER_SEQUENCE_NUMBER
        })
    }
}

/// Whether both batches are of one producer and epoch, and `first` has the earlier sequence. Sequences wrap at 2^31.
fn precedes(first: &BatchHeader, second: &BatchHeader) -> bool {
    let distance = second.base_sequence.get().wrapping_sub(first.base_sequence.get()) & i32::MAX;
    (first.producer_id, first.producer_epoch) == (second.producer_id, second.producer_epoch)
        && (1..=i32::MAX / 2).contains(&distance)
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
        Err(behind_refused_batch())
    }
}

/// The refusal of a batch that would overtake another.
pub(super) fn behind_refused_batch() -> Refusal {
    Refusal::new(Reason::Overloaded, "an earlier batch on this connection was refused: send them again in order")
}

#[cfg(test)]
mod tests {
    use busbar_proto::{
        ProducerEpoch, ProducerId, Sequence,
        batch::{BatchBuilder, BatchOptions, NO_HEADERS, ProducerState},
    };

    use super::*;

    fn at(sequence: i32) -> BatchHeader {
        let mut builder = BatchBuilder::new(BatchOptions::default());
        builder.push(0, None, Some(b"v"), NO_HEADERS).expect("fits");
        let (id, epoch, sequence) = (ProducerId::new(7), ProducerEpoch::new(0), Sequence::new(sequence));
        BatchHeader::parse(&builder.build(ProducerState { id, epoch, sequence })).expect("a batch")
    }

    #[test]
    fn a_refusal_explains_gaps_until_that_batch_is_stored() {
        for (earlier, refused, behind) in [(0, 10, 20), (i32::MAX - 1, i32::MAX, 0)] {
            let order = PartitionOrder::default();
            order.record_missing(&at(refused), ErrorCode::NOT_LEADER_OR_FOLLOWER);
            order.record_stored(&at(earlier));
            assert_eq!(order.gap_code(&at(behind)), Some(ErrorCode::NOT_ENOUGH_REPLICAS));
            assert_eq!(order.gap_code(&at(refused)), None, "its own gap has another cause");
            order.record_stored(&at(refused));
            assert_eq!(order.gap_code(&at(behind)), None);
        }
    }
}
