//! How a partition's window of unacknowledged batches continues under a new producer id or epoch. Pure.
//!
//! A batch that is given up can leave a gap in the sequence numbers, behind which the broker accepts nothing. Under a
//! new epoch the numbers restart, but the broker no longer recognizes a retry. So the batches that an unanswered
//! attempt has stored must leave the window before the rest are renumbered, or they would be stored twice.
//!
//! ```text
//!  a gap is proven --> [ unidentified ] --identify--> steady: the remaining batches are numbered from 0
//!                          |      ^
//!                          '------'  uncertain batches: the partition fences the old epoch and reports what it stored
//! ```
//! Invariant: a batch with a copy in transit is not renumbered while that copy can still be stored.

use busbar_proto::{ProducerEpoch, ProducerId, Sequence, batch::ProducerState};

use super::{Entry, Phase, Sealed, SendWindow};

/// Sequence numbers run from 0 to `i32::MAX` and wrap.
const SEQUENCES: i64 = 1 << 31;

/// A producer id and epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Identity {
    pub(crate) id: ProducerId,
    pub(crate) epoch: ProducerEpoch,
}

impl Identity {
    /// The same id with the next epoch; `None` if its epochs are exhausted.
    pub(crate) fn renewed(self) -> Option<Self> {
        let epoch = self.epoch.get().checked_add(1).map(ProducerEpoch::new)?;
        Some(Self { epoch, ..self })
    }
}

impl<B: Sealed> SendWindow<B> {
    /// Whether nothing can be sent before [`Self::identify`].
    pub(crate) fn needs_identity(&self) -> bool {
        self.phase == Phase::Unidentified
    }

    /// The current identity, or the last one.
    pub(crate) fn identity(&self) -> Option<Identity> {
        self.identity
    }

    /// Whether a copy of a batch may be in transit. A gap proves only that the batch was not stored when the broker
    /// responded, not that it never will be.
    pub(crate) fn has_uncertain_entries(&self) -> bool {
        self.entries.iter().any(|entry| entry.maybe_stored)
    }

    /// Removes the batches that turn out to be stored, oldest first. `last` is the partition's last sequence number
    /// under `epoch`.
    pub(crate) fn take_stored(&mut self, epoch: ProducerEpoch, last: Sequence) -> Vec<Entry<B>> {
        let is_current_epoch = self.identity.is_some_and(|identity| identity.epoch == epoch);
        if !is_current_epoch {
            return Vec::new();
        }
        let Some(oldest) = self.entries.front() else { return Vec::new() };

        // Sequence numbers wrap, so compare distances from the oldest batch. Adding up the batches' records would be
        // wrong, because a batch in between may have been removed.
        let stored_records = records_up_to(oldest.sequence, last);
        let mut count = 0;
        for entry in &self.entries {
            let records_before = records_up_to(oldest.sequence, entry.sequence) - 1;
            if records_before + i64::from(entry.records) > stored_records {
                break;
            }
            count += 1;
        }

        self.entries.drain(..count).map(|entry| Entry { maybe_stored: true, ..entry }).collect()
    }

    /// Starts a transaction at sequence 0.
    pub(crate) fn restart(&mut self, identity: Identity) {
        assert!(self.entries.is_empty(), "a batch must not outlive its transaction");
        self.phase = Phase::Unidentified;
        self.identify(identity);
    }

    /// Restarts under a new identity and renumbers the remaining batches from 0, in order.
    pub(crate) fn identify(&mut self, identity: Identity) {
        assert!(self.needs_identity(), "an identity is changed only while nothing is in flight");
        let mut sequence = Sequence::new(0);
        for entry in &mut self.entries {
            entry.batch.reseal(ProducerState { id: identity.id, epoch: identity.epoch, sequence });
            entry.sequence = sequence;

            // The steps before this call have proved that the batch is not stored.
            entry.maybe_stored = false;
            sequence = sequence.advance(entry.records);
        }

        self.identity = Some(identity);
        self.next_sequence = sequence;
        self.hole = None;
        self.front_gaps = 0;
        self.phase = Phase::Steady;
    }
}

/// Records from `first` to `last`, both included; 0 when `last` comes before.
fn records_up_to(first: Sequence, last: Sequence) -> i64 {
    let records = (i64::from(last.get()) - i64::from(first.get()) + 1).rem_euclid(SEQUENCES);
    if records > SEQUENCES / 2 { 0 } else { records }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_are_counted_over_the_wrap() {
        for (first, last, want) in
            [(0, 0, 1), (5, 4, 0), (5, 0, 0), (5, 9, 5), (i32::MAX, 0, 2), (i32::MAX - 1, 1, 4), (0, i32::MAX, 0)]
        {
            assert_eq!(records_up_to(Sequence::new(first), Sequence::new(last)), want, "{first} to {last}");
        }
    }
}
