//! The idempotent batches that one connection has sent to one partition, and that are not stored. They answer two
//! questions:
//!
//! - May a retry still fill a gap? Then the client must not be told of it. librdkafka would start a new epoch in all
//!   partitions, and store again each batch whose response it has missed. The batch that is missing may have failed on
//!   another connection, so a gap is reported only when a round of retries starts behind it.
//! - May an unknown producer resume at a sequence above 0? Not ahead of an earlier batch, which could then never be
//!   stored.
//!
//! Invariant: outcomes are recorded in the order of the responses. Clients retry in the order of the sequences.

use std::collections::VecDeque;

use busbar_kafka::ErrorCode;
use busbar_proto::batch::BatchHeader;

use super::codes;

/// A client that retries later batches this long after a refusal, and not the refused one, has given that up.
const GIVEN_UP_MS: i64 = 5_000;
/// The producers whose refusals are remembered. A client has one at a time.
const PRODUCERS_MAX: usize = 8;

/// What became of a batch.
#[derive(Clone, Copy)]
pub(super) enum Outcome {
    Stored,
    Gap,
    Refused(ErrorCode),
}

#[derive(Default)]
pub(super) struct Sequences {
    /// The batches without a response. The limit on pending responses bounds them.
    in_flight: VecDeque<BatchHeader>,
    /// One for each producer, the least recently refused first.
    missing: Vec<Missing>,
}

/// A producer's first refused batch that is still not stored.
struct Missing {
    first: BatchHeader,
    code: ErrorCode,
    /// It has met a gap, and nothing before it was sent since.
    is_behind_gap: bool,
    refused_ms: i64,
    /// The batch that was refused last. One that does not follow it starts a round of retries.
    last: BatchHeader,
}

impl Missing {
    fn is_given_up(&self, refused: &BatchHeader, now_ms: i64) -> bool {
        !precedes(&self.last, refused) && now_ms.saturating_sub(self.refused_ms) >= GIVEN_UP_MS
    }

    fn gap_code(&self) -> ErrorCode {
        if codes::is_retried(self.code) || self.code == ErrorCode::CORRUPT_MESSAGE {
            ErrorCode::NOT_ENOUGH_REPLICAS
        } else {
            ErrorCode::OUT_OF_ORDER_SEQUENCE_NUMBER
        }
    }
}

impl Sequences {
    pub(super) fn has_refusal(&self) -> bool {
        !self.missing.is_empty()
    }

    /// Call this for each batch before the next one is passed to the partition.
    pub(super) fn start(&mut self, header: &BatchHeader) {
        self.in_flight.push_back(*header);
    }

    /// Returns the code for a gap that a retry may fill.
    pub(super) fn finish(&mut self, header: &BatchHeader, outcome: Outcome, now_ms: i64) -> Option<ErrorCode> {
        if let Some(at) = self.in_flight.iter().position(|sent| sent == header) {
            self.in_flight.remove(at);
        }
        let at = self.missing.iter().position(|missing| missing.first.producer_id == header.producer_id);
        let before = at.map(|at| self.missing.remove(at));
        let refused =
            |code, is_behind_gap| Missing { first: *header, code, is_behind_gap, refused_ms: now_ms, last: *header };
        let mut gap_code = None;
        let after = match (outcome, before) {
            (Outcome::Stored, before) => before
                .filter(|missing| precedes(header, &missing.first))
                .map(|missing| Missing { is_behind_gap: false, ..missing }),
            (_, Some(missing)) if precedes(&missing.first, header) && !missing.is_given_up(header, now_ms) => {
                gap_code = matches!(outcome, Outcome::Gap).then(|| missing.gap_code());
                Some(Missing { last: *header, ..missing })
            }
            (Outcome::Gap, Some(missing)) if missing.is_behind_gap && position(&missing.first) == position(header) => {
                Some(refused(ErrorCode::OUT_OF_ORDER_SEQUENCE_NUMBER, true))
            }
            (Outcome::Gap, _) => Some(refused(*gap_code.insert(ErrorCode::NOT_ENOUGH_REPLICAS), true)),
            (Outcome::Refused(code), _) => Some(refused(code, false)),
        };
        self.missing.extend(after);
        if self.missing.len() > PRODUCERS_MAX {
            self.missing.remove(0);
        }
        gap_code
    }

    /// Whether the batch is its producer's earliest without an acknowledgement. A new leader can't know what was sent
    /// to the one before, so it takes only a retry as proof.
    pub(super) fn is_earliest(&self, header: &BatchHeader, has_new_leader: bool) -> bool {
        let refused = || self.missing.iter().map(|missing| &missing.first);
        let is_retry = refused().any(|first| position(first) == position(header));
        (is_retry || !has_new_leader) && !refused().chain(&self.in_flight).any(|other| precedes(other, header))
    }
}

fn position(header: &BatchHeader) -> (i64, i16, i32) {
    (header.producer_id.get(), header.producer_epoch.get(), header.base_sequence.get())
}

/// Whether both batches are of one producer and epoch, and `first` has the earlier sequence. Sequences wrap at 2^31.
fn precedes(first: &BatchHeader, second: &BatchHeader) -> bool {
    let distance = second.base_sequence.get().wrapping_sub(first.base_sequence.get()) & i32::MAX;
    (first.producer_id, first.producer_epoch) == (second.producer_id, second.producer_epoch)
        && (1..=i32::MAX / 2).contains(&distance)
}

#[cfg(test)]
mod tests {
    use busbar_proto::{
        ProducerEpoch, ProducerId, Sequence,
        batch::{BatchBuilder, BatchOptions, NO_HEADERS, ProducerState},
    };

    use super::*;

    const REFUSED: Outcome = Outcome::Refused(ErrorCode::NOT_LEADER_OR_FOLLOWER);

    fn at(sequence: i32) -> BatchHeader {
        let mut builder = BatchBuilder::new(BatchOptions::default());
        builder.push(0, None, Some(b"v"), NO_HEADERS).expect("fits");
        let id = ProducerId::new(7);
        let epoch = ProducerEpoch::new(0);
        let sequence = Sequence::new(sequence);
        BatchHeader::parse(&builder.build(ProducerState { id, epoch, sequence })).expect("a batch")
    }

    #[test]
    fn a_refusal_explains_gaps_until_that_batch_is_stored() {
        for (earlier, refused, behind) in [(0, 10, 20), (i32::MAX - 1, i32::MAX, 0)] {
            let mut sequences = Sequences::default();
            let mut finish = |sequence, outcome| sequences.finish(&at(sequence), outcome, 0);
            finish(refused, REFUSED);
            finish(earlier, Outcome::Stored);
            assert_eq!(finish(behind, Outcome::Gap), Some(ErrorCode::NOT_ENOUGH_REPLICAS));
            finish(refused, Outcome::Gap);
            assert_eq!(finish(refused, Outcome::Gap), None, "its own gap has another cause");
            finish(refused, Outcome::Stored);
            finish(behind, Outcome::Gap);
            assert_eq!(finish(behind, Outcome::Gap), None);
        }
    }

    #[test]
    fn a_gap_is_reported_only_when_retries_start_behind_it() {
        let mut sequences = Sequences::default();
        let retry = Some(ErrorCode::NOT_ENOUGH_REPLICAS);
        let mut finish = |sequence, outcome| sequences.finish(&at(sequence), outcome, 0);
        assert_eq!(finish(3, Outcome::Gap), retry, "the batch before may have gone to the old leader");
        assert_eq!(finish(4, Outcome::Gap), retry);
        finish(1, Outcome::Stored);
        assert_eq!(finish(3, Outcome::Gap), retry, "the client is filling the gap");
        assert_eq!(finish(3, Outcome::Gap), None);
        assert_eq!(finish(4, Outcome::Gap), Some(ErrorCode::OUT_OF_ORDER_SEQUENCE_NUMBER));
    }

    #[test]
    fn no_batch_is_the_earliest_until_the_client_gives_up_the_one_before() {
        let mut sequences = Sequences::default();
        sequences.start(&at(0));
        assert!(!sequences.is_earliest(&at(1), false));
        for (refused, now_ms, why) in [
            (0, 0, "it will be sent again"),
            (1, 10, "it was pipelined"),
            (1, 20, "a retry may be out of order"),
            (0, 30, "it was sent again"),
            (1, 60_000, "it was pipelined, and slow"),
        ] {
            sequences.finish(&at(refused), REFUSED, now_ms);
            sequences.finish(&BatchHeader { producer_id: ProducerId::new(8), ..at(5) }, Outcome::Stored, now_ms);
            assert!(!sequences.is_earliest(&at(1), false), "{why}");
        }
        sequences.finish(&at(1), REFUSED, 60_100);
        assert!(sequences.is_earliest(&at(1), false));
        assert!(!sequences.is_earliest(&at(2), false));
    }

    #[test]
    fn a_new_leader_takes_only_a_retry_for_the_earliest() {
        let mut sequences = Sequences::default();
        assert!(sequences.is_earliest(&at(4), false));
        assert!(!sequences.is_earliest(&at(4), true));
        sequences.finish(&at(4), REFUSED, 0);
        assert!(sequences.is_earliest(&at(4), true));
    }
}
