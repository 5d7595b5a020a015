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

use super::{LOOKAHEAD_MAX, LOOKAHEAD_MIN, Phase, State, Version, Window};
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

/// Suspects and poison candidates after a crash.
impl<R> Window<R> {
    /// Suspects no record, for a member that no record can crash. Call it before any insert.
    pub fn suspect_nothing(&mut self) {
        self.recovery = Recovery::default();
    }

    /// Whether records that are not read yet may be suspects or poison candidates.
    pub fn has_unread_suspects(&self) -> bool {
        self.next_offset < self.recovery.suspects_end
    }

    /// Clears the offsets from `log_end` on. An idle owner commits a bound beyond the log's end, but it can't have
    /// delivered a record that is published after the takeover.
    pub fn limit_suspects(&mut self, log_end: Offset) {
        let recovery = &mut self.recovery;
        let end = log_end.max(recovery.candidates_end).max(self.next_offset);
        recovery.suspects_end = recovery.suspects_end.min(end);
    }

    /// Whether the application is handling a suspect.
    pub fn has_suspects_in_flight(&self) -> bool {
        !self.recovery.leased_suspects.is_empty()
    }

    /// How the window needs the member's solo slot, for its running deliveries or for the next one.
    pub fn slot_use(&self) -> Option<SlotUse> {
        if self.has_suspects_in_flight() {
            return Some(SlotUse::Shared);
        }
        if self.has_candidate_due() || self.recovery.solo_outcome > self.durable {
            return Some(SlotUse::Exclusive);
        }
        self.next_suspect().map(|_| SlotUse::Shared)
    }

    /// Whether a poison candidate is being delivered, is queued or is read next.
    pub fn is_in_solo_mode(&self) -> bool {
        self.has_candidate_due() || self.next_offset < self.recovery.candidates_end
    }

    pub(super) fn has_candidate_due(&self) -> bool {
        self.solo_offset.is_some() || !self.poison_candidates.is_empty() || !self.recovery.awaited_letters.is_empty()
    }

    /// The first of the ready records, if it is a suspect.
    fn next_suspect(&self) -> Option<Offset> {
        let offset = *self.ready.first().filter(|offset| **offset < self.recovery.suspects_end)?;
        (self.entries.get(&offset)?.suspicion == Suspicion::Suspect).then_some(offset)
    }

    /// Starts a batch if the next suspect is in none. No batch starts in advance, because a crash would make poison
    /// candidates of records that were never in flight.
    pub(super) fn announce_batch(&mut self) {
        let Some(first) = self.next_suspect() else { return };
        if first < self.recovery.batch_end || self.has_candidate_due() {
            return;
        }

        let Recovery { suspects_end, batch_records, application_batch, .. } = self.recovery;
        let records = batch_records.next_multiple_of(application_batch.max(1)).min(BATCH_RECORDS_MAX);
        self.recovery.batch_end = self.done.missing(first, suspects_end).nth(records).unwrap_or(suspects_end);
        self.recovery.batch_version = self.change();
    }

    /// Whether the first of the ready records is a suspect that must wait for the slot or for a commit.
    pub(super) fn is_suspect_held(&self, slot: Option<SlotUse>) -> bool {
        let Recovery { batch_end, batch_version, solo_outcome, .. } = self.recovery;
        let is_committed = batch_version.max(solo_outcome) <= self.durable;
        self.next_suspect().is_some_and(|offset| slot.is_none() || offset >= batch_end || !is_committed)
    }

    /// Whether suspects, in this partition or another, wait for the window's next commit.
    pub(super) fn suspects_need_commit(&self) -> bool {
        // While candidates remain, the announcement of the next one commits the outcome too.
        let has_last_outcome = self.recovery.solo_outcome > self.durable && !self.is_in_solo_mode();
        has_last_outcome || self.recovery.batch_version.max(self.recovery.letter_outcome) > self.durable
    }

    /// The bound below which the next owner must deliver unfinished records solo. The bound falls as deliveries end, so
    /// that a much later crash counts as a first one again.
    pub(super) fn retried_up_to(&self) -> Offset {
        let Recovery { candidates_end, suspects_end, batch_end, .. } = self.recovery;
        // While some candidates or announced suspects are unread, the entries can't tell where they end.
        let end = candidates_end.max(batch_end);
        if self.next_offset < end {
            return end;
        }

        for (&offset, entry) in self.entries.range(..suspects_end).rev() {
            let is_retried = match entry.suspicion {
                Suspicion::None => false,
                Suspicion::Suspect => offset < batch_end || matches!(entry.phase, Phase::Leased { .. }),
                Suspicion::Candidate => true,
            };
            if is_retried {
                return offset.advance(1);
            }
        }
        Offset::ZERO
    }
}
