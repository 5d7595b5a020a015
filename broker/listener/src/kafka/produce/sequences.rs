//! Tracks the idempotent batches that one connection has sent to one partition, and that are not stored yet.
//!
//! A client sends batches 1, 2 and 3 without waiting. If batch 1 is refused, the partition refuses 2 and 3 for a gap in
//! the sequences. The client then sends all three again, lowest sequence first, which is a *round of retries*.
//! [`Sequences`] remembers each producer's earliest refused batch, to decide two things:
//!
//! - Whether to tell the client of a gap ([`Sequences::finish`]). On a sequence error, librdkafka starts a new epoch in
//!   all partitions, and so duplicates each stored batch whose response it has missed. While a retry may still fill the
//!   gap, the client therefore gets `NOT_ENOUGH_REPLICAS`, which only makes it retry.
//! - Whether a producer that the partition does not know may *resume*, that is, start at a sequence above 0
//!   ([`Sequences::is_earliest`]). If the producer resumed at batch 2, batch 1 could never be stored.
//!
//! Invariant: outcomes are recorded in the order of the responses.

use std::collections::VecDeque;

use busbar_kafka::ErrorCode;
use busbar_proto::batch::BatchHeader;

use super::codes;

/// A client has given up a refused batch if, this long after the refusal, a round of retries starts at a later batch.
const GIVEN_UP_MS: i64 = 5_000;
/// The producers whose refusals are remembered. A client has one at a time.
const PRODUCERS_MAX: usize = 8;

/// What became of a batch.
#[derive(Clone, Copy)]
pub(super) enum Outcome {
    Stored,
    /// Refused, because the batch's sequence skips ahead of the sequence that the partition expects.
    Gap,
    /// Refused for any other reason.
    Refused(ErrorCode),
}

/// The unanswered and the refused idempotent batches of one connection and partition.
#[derive(Default)]
pub(super) struct Sequences {
    /// The batches without a response. The limit on pending responses bounds them.
    in_flight: VecDeque<BatchHeader>,
    /// At most one entry for each producer, the least recently refused first.
    missing: Vec<Missing>,
}

/// A producer's first refused batch that is still not stored.
struct Missing {
    /// The batch that the client must send again before any later batch can be stored.
    first: BatchHeader,
    /// Why `first` was last refused. The code tells whether the client will send `first` again.
    code: ErrorCode,
    /// Whether `first` was itself refused for a gap, and no earlier batch has had an outcome since.
    has_unfilled_gap: bool,
    /// When `first` was last refused, in milliseconds since the Unix epoch.
    refused_ms: i64,
    /// The producer's most recently refused batch. A batch with the same or a lower sequence starts a round of retries.
    last: BatchHeader,
}

impl Missing {
    /// The entry for a batch that was just refused, and is now its producer's first missing batch.
    fn new(header: &BatchHeader, code: ErrorCode, now_ms: i64) -> Self {
        Self { first: *header, code, has_unfilled_gap: false, refused_ms: now_ms, last: *header }
    }

    /// Whether the client is still expected to send `first` before the batch `refused`.
    fn is_awaited_before(&self, refused: &BatchHeader, now_ms: i64) -> bool {
        precedes(&self.first, refused) && !self.is_given_up(refused, now_ms)
    }

    /// Whether the client has given up `first`, judging by the later batch `refused`.
    fn is_given_up(&self, refused: &BatchHeader, now_ms: i64) -> bool {
        let starts_retry_round = !precedes(&self.last, refused);
        starts_retry_round && now_ms.saturating_sub(self.refused_ms) >= GIVEN_UP_MS
    }

    /// The code for a later batch that meets the gap left by `first`: retriable if the client will send `first` again.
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

    /// Records that a batch is in flight. Call this for each batch before the next one is passed to the partition.
    pub(super) fn start(&mut self, header: &BatchHeader) {
        self.in_flight.push_back(*header);
    }

    /// Records the outcome of a batch. For [`Outcome::Gap`], returns the code to send in place of the partition's
    /// sequence error, or `None` if that error stands. Returns `None` for all other outcomes.
    pub(super) fn finish(&mut self, header: &BatchHeader, outcome: Outcome, now_ms: i64) -> Option<ErrorCode> {
        if let Some(at) = self.in_flight.iter().position(|sent| sent == header) {
            self.in_flight.remove(at);
        }

        // Take out the producer's entry. Each step below puts one back if a batch is still missing.
        let at = self.missing.iter().position(|missing| missing.first.producer_id == header.producer_id);
        let entry = at.map(|at| self.missing.remove(at));
        match outcome {
            Outcome::Stored => self.record_stored(header, entry),
            Outcome::Refused(code) => self.record_refused(header, entry, code, now_ms),
            Outcome::Gap => return self.record_gap(header, entry, now_ms),
        }
        None
    }

    /// Storing the missing batch or a later one ends the entry. An earlier batch shows that the client is filling the
    /// gap.
    fn record_stored(&mut self, header: &BatchHeader, entry: Option<Missing>) {
        if let Some(missing) = entry
            && precedes(header, &missing.first)
        {
            self.remember(Missing { has_unfilled_gap: false, ..missing });
        }
    }

    /// A refused batch becomes the producer's first missing one, unless an earlier batch is still awaited.
    fn record_refused(&mut self, header: &BatchHeader, entry: Option<Missing>, code: ErrorCode, now_ms: i64) {
        if let Some(missing) = entry
            && missing.is_awaited_before(header, now_ms)
        {
            self.remember(Missing { last: *header, ..missing });
        } else {
            self.remember(Missing::new(header, code, now_ms));
        }
    }

    /// Returns the code for a batch that has met a gap, or `None` to report the partition's sequence error.
    ///
    /// A gap may have no cause that this connection knows, because the missing batch may have failed on another
    /// connection, such as one to the previous leader. Reporting that gap at once could cause duplicates, and never
    /// reporting it would make the client retry forever. So the client is first told to retry. The gap is reported when
    /// the same batch meets the gap again, with no earlier batch sent in between.
    fn record_gap(&mut self, header: &BatchHeader, entry: Option<Missing>, now_ms: i64) -> Option<ErrorCode> {
        let refused_for_gap = |code| Missing { has_unfilled_gap: true, ..Missing::new(header, code, now_ms) };

        if let Some(missing) = entry {
            // An earlier batch is still missing, which explains the gap. That batch remains the one to wait for.
            if missing.is_awaited_before(header, now_ms) {
                let code = missing.gap_code();
                self.remember(Missing { last: *header, ..missing });
                return Some(code);
            }

            // The retries started at this same batch, so the client has nothing to fill the gap with: report the gap.
            if missing.has_unfilled_gap && position(&missing.first) == position(header) {
                self.remember(refused_for_gap(ErrorCode::OUT_OF_ORDER_SEQUENCE_NUMBER));
                return None;
            }
        }

        // A gap without a known cause: give the client a round of retries to fill the gap.
        self.remember(refused_for_gap(ErrorCode::NOT_ENOUGH_REPLICAS));
        Some(ErrorCode::NOT_ENOUGH_REPLICAS)
    }

    /// Adds a producer's entry, and forgets the oldest entry if there are too many.
    fn remember(&mut self, missing: Missing) {
        self.missing.push(missing);
        if self.missing.len() > PRODUCERS_MAX {
            self.missing.remove(0);
        }
    }

    /// Whether the batch is its producer's earliest without an acknowledgement: no earlier batch is in flight or
    /// missing.
    ///
    /// A new leader can't know which batches were sent to the previous leader. With `has_new_leader`, the batch must
    /// therefore also be a retry of the first refused batch: the client would have retried any earlier batch before.
    pub(super) fn is_earliest(&self, header: &BatchHeader, has_new_leader: bool) -> bool {
        let refused = || self.missing.iter().map(|missing| &missing.first);
        let is_retry = refused().any(|first| position(first) == position(header));
        (is_retry || !has_new_leader) && !refused().chain(&self.in_flight).any(|other| precedes(other, header))
    }
}

/// Identifies a batch across retries: the producer id, the epoch and the base sequence.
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
