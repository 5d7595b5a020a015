//! What a window does with the records that a crashed owner may have delivered.
//!
//! | crashes while the record may have been in flight | the record is a | delivery |
//! |---|---|---|
//! | one | suspect | concurrently, in a batch that is committed first |
//! | more | poison candidate | solo: alone, and committed first |
//!
//! Most crashes are evictions and deployments, so the first one costs only a few commits. A second crash makes poison
//! candidates of the unfinished batches only. Only a crash during a solo delivery counts against a record.
//!
//! Invariant: no suspect is in flight in any partition of the member from the announcement of a solo delivery
//! until its outcome is committed. Otherwise a poisonous suspect would use up a harmless candidate's deliveries.
//!
//! The solo turn of a record that is given up lasts until its dead letter is stored, and the record is committed as
//! done. Otherwise each crash by the next poison record would store that dead letter again.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use busbar_proto::Offset;
use tokio::time::Instant;

use super::{LOOKAHEAD_MAX, LOOKAHEAD_MIN, State, Version};
use crate::planted;

/// The suspects are split into this many batches. The lookahead follows the rate, so slow consumers get small batches.
/// More batches would slow the recovery from one crash, and fewer would leave more candidates after a second.
const BATCHES: u64 = 16;
/// Bounds the poison candidates that a second crash leaves, however large the application's batches are.
pub(super) const BATCH_RECORDS_MAX: usize = 4096;
/// How long a solo turn waits for its dead letter. A dead-letter topic that is down must not stop the other records.
pub(super) const LETTER_WAIT: Duration = Duration::from_secs(10);

/// How far a record is suspected of crashing its consumer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Suspicion {
    None,
    Suspect,
    Candidate,
}

/// How a partition uses the solo slot, which all partitions of a member share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SlotUse {
    /// For suspects. Other partitions may deliver suspects too.
    Shared,
    /// For a solo delivery.
    Exclusive,
}

#[derive(Debug, Default)]
pub(super) struct Recovery {
    /// Inherited records below this offset are poison candidates.
    pub(super) candidates_end: Offset,
    /// The other inherited records below this offset are suspects.
    pub(super) suspects_end: Offset,
    /// The number of suspects in a batch.
    pub(super) batch_records: usize,
    /// The size of the application's own batches, which a batch of suspects should not cut short.
    pub(super) application_batch: usize,
    /// Suspects below this offset may be delivered once `batch_version` is committed.
    pub(super) batch_end: Offset,
    pub(super) batch_version: Version,
    pub(super) leased_suspects: BTreeSet<Offset>,
    /// The version that includes the outcome of the last solo delivery.
    pub(super) solo_outcome: Version,
    /// The records whose solo turn waits for their dead letter, and until when.
    pub(super) awaited_letters: BTreeMap<Offset, Instant>,
    /// The version in which the last of those records is done.
    pub(super) letter_outcome: Version,
}

impl Recovery {
    /// Resumes from the state that was committed with `offset`.
    ///
    /// A crashed owner can't report what was in flight, so each owner commits two bounds in advance. `delivered_up_to`
    /// covers all its deliveries, and runs ahead of them by the *lookahead*. `retried_up_to` covers the records that
    /// the owner was already delivering again after a crash.
    pub(super) fn new(offset: Offset, state: &State) -> Self {
        let suspects_end = state.delivered_up_to;
        let suspects = state.done.missing_within(offset, suspects_end.max(offset));
        let batch_records = suspects.clamp(LOOKAHEAD_MIN, LOOKAHEAD_MAX).div_ceil(BATCHES) as usize;

        // The stored commits of releases up to 0.4.0 have the solo delivery, but no `retried_up_to`.
        let solo_end = state.solo_offset().map_or(Offset::ZERO, |solo| solo.advance(1));
        let candidates_end = if planted::isolates_after_one_crash() {
            // A deliberate bug for the simulator's self-test.
            suspects_end
        } else {
            state.retried_up_to.max(solo_end).min(suspects_end)
        };

        Self { candidates_end, suspects_end, batch_records, ..Self::default() }
    }

    /// The suspicion of a record that an earlier owner was free to deliver.
    pub(super) fn suspicion_of(&self, offset: Offset) -> Suspicion {
        if offset < self.candidates_end {
            Suspicion::Candidate
        } else if offset < self.suspects_end {
            Suspicion::Suspect
        } else {
            Suspicion::None
        }
    }

    pub(super) fn await_letter(&mut self, offset: Offset, now: Instant) {
        self.awaited_letters.insert(offset, now + LETTER_WAIT);
    }

    /// Withdraws the batch, so that an orderly release does not count as a crash for undelivered suspects.
    pub(super) fn cancel_batch(&mut self) {
        self.batch_end = Offset::ZERO;
    }
}
