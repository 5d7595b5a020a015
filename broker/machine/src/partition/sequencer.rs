//! The leader's side of a partition: checks each batch and assigns its offset before replication.
//!
//! ```text
//!        stored          in flight               open entry
//!   |──────────────|────────────────────|───────────────────────|
//!               committed             sealed                next_offset
//! ```
//! The sequencer has the producer table as it will be when all sealed entries are applied. Invariant: if none of them
//! is rejected, its table and next offset then equal the machine's, so a sealed entry passes the machine's check.
//!
//! A sequencer lives for one term. If a sealed entry is rejected or can't be proposed, all later speculation is
//! invalid. Drop the sequencer, wait for the outcome of the proposed entries, and create a new one from the machine.
//!
//! Only the sequencer checks the conditions of a publish. That suffices, because the machine stores a batch only in the
//! sequencer's term and at its stamped offset, and so after exactly the records that the batch was checked against.

use std::collections::BTreeMap;

use busbar_planted::{Bug, planted};
use busbar_proto::{
    LogPosition, Offset, ProducerEpoch, ProducerId, Reason, Refusal, Term,
    batch::BatchHeader,
    compaction::Keyed,
    once::{DERIVED_ID_MIN, EarlierBatch, Match, Once},
};

use super::{
    entry::{BatchKind, BatchSummary, EntryHead, OFFSET_END_MAX},
    machine::PartitionMachine,
    producers::{Draft, Producer, ProducerTable, SequenceCheck, SequenceError, StoredBatch},
    recent_keys::{Conditions, RecentKeys, Verdict},
    transactions::Verified,
};
use crate::transaction::{self, Marker};

/// The sequencer's decision on a batch.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub enum Admission {
    /// The batch is in the open entry: stamp it and append it to the body.
    Accept {
        /// The offset of its first record.
        base_offset: Offset,
    },
    /// The batch is already stored and applied: respond at once.
    DuplicateStored {
        /// The offset of the stored batch.
        base_offset: Offset,
    },
    /// The batch is already in flight: respond with the outcome of the entry that has this offset.
    DuplicateInFlight {
        /// The offset of the batch in flight.
        base_offset: Offset,
    },
    /// The batch is rejected.
    Reject(Refusal),
}

/// The lengths of the digests that a producer sent with a batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EnvelopeLengths {
    /// Length of the header digest.
    pub digest_bytes: u32,
    /// Length of the key digest.
    pub key_bytes: u32,
}

/// The leader's speculative state of one partition for one term.
#[derive(Clone, Debug)]
pub struct Sequencer {
    term: Term,
    /// All records below this offset are applied.
    committed: Offset,
    next_offset: Offset,
    producers: ProducerTable,
    open: Vec<BatchSummary>,
    /// The changes that the open entry's batches make to `producers`, once the entry is sealed.
    draft: Draft,
    /// For each epoch of derived ids, the id that the table will evict last.
    newest_derived: BTreeMap<ProducerEpoch, (Offset, ProducerId)>,
    /// Empty unless the topic has a key index.
    recent_keys: RecentKeys,
}

impl Sequencer {
    /// A sequencer for the leader of `term`. `machine` must have applied that term's first (blank) entry, so that it
    /// includes all earlier terms.
    pub fn new(machine: &PartitionMachine, term: Term) -> Self {
        let mut newest_derived = BTreeMap::new();
        for (id, producer) in machine.producers.iter().filter(|(id, _)| *id >= DERIVED_ID_MIN) {
            let stored = (producer.last().base_offset, id);
            let newest = newest_derived.entry(producer.epoch()).or_insert(stored);
            *newest = stored.max(*newest);
        }

        Self {
            term,
            committed: machine.next_offset,
            next_offset: machine.next_offset,
            producers: machine.producers.clone(),
            open: Vec::new(),
            draft: Draft::default(),
            newest_derived,
            recent_keys: RecentKeys::new(machine.next_offset),
        }
    }

    /// Decides on a batch whose bytes were verified. On [`Admission::Accept`] it is part of the open entry.
    pub fn admit(&mut self, header: &BatchHeader) -> Admission {
        self.admit_unless(header, EnvelopeLengths::default(), None, false)
    }

    /// Like [`Self::admit`], with digest lengths. `replaced_by` is a newer epoch that another instance of the producer
    /// has claimed and may not have written here yet. If it is set, duplicates are still reported as such, and all
    /// other batches are rejected.
    ///
    /// If the batch `resumes`, an unknown producer may have any sequence. That needs feature level 5.
    pub fn admit_unless(
        &mut self,
        header: &BatchHeader,
        lengths: EnvelopeLengths,
        replaced_by: Option<ProducerEpoch>,
        resumes: bool,
    ) -> Admission {
        let id = header.producer_id;
        // Otherwise anyone could take the sequences of a transactional producer, or fence it.
        if transaction::Producer::shard_of(id).is_some() {
            let message = format!("producer {id} has a transactional id, and may publish only in a transaction");
            return Admission::Reject(Refusal::new(Reason::InvalidArgument, message));
        }
        self.decide(self.summary(header, lengths, resumes), replaced_by)
    }

    /// Like [`Self::admit_unless`], for a batch of a transaction. That needs feature level 6.
    pub fn admit_in(
        &mut self,
        verified: Verified,
        header: &BatchHeader,
        lengths: EnvelopeLengths,
        resumes: bool,
    ) -> Admission {
        let producer = header.producer_id;
        let kind = BatchKind::Transactional(verified.transaction);
        match self.draft.transactions.check_verified(&self.producers.transactions, producer, verified) {
            Ok(()) => self.decide(BatchSummary { kind, ..self.summary(header, lengths, resumes) }, None),
            Err(error) => Admission::Reject(error.refusal(producer)),
        }
    }

    /// Decides on a marker, whose control batch has this header. A late or repeated one is a duplicate.
    pub fn admit_marker(&mut self, marker: &Marker, header: &BatchHeader) -> Admission {
        let kind = BatchKind::Marker(marker.transaction, marker.outcome);
        match self.draft.transactions.ended_at(&self.producers.transactions, marker.producer, marker.transaction) {
            Some(base_offset) => self.duplicate(base_offset),
            None => self.decide(BatchSummary { kind, ..BatchSummary::of(header, self.next_offset) }, None),
        }
    }

    fn summary(&self, header: &BatchHeader, lengths: EnvelopeLengths, resumes: bool) -> BatchSummary {
        let EnvelopeLengths { digest_bytes, key_bytes } = lengths;
        BatchSummary { digest_bytes, key_bytes, resumes, ..BatchSummary::of(header, self.next_offset) }
    }

    fn duplicate(&self, base_offset: Offset) -> Admission {
        if base_offset < self.committed {
            Admission::DuplicateStored { base_offset }
        } else {
            Admission::DuplicateInFlight { base_offset }
        }
    }

    /// Adds the batch to the open entry if it has its producer's next sequence. A retry gets the offset of the first
    /// copy, so that no record is stored twice. `replaced_by` is the epoch of a newer instance of the producer.
    fn decide(&mut self, batch: BatchSummary, replaced_by: Option<ProducerEpoch>) -> Admission {
        if batch.record_count == 0 {
            return Admission::Reject(Refusal::new(Reason::CorruptBatch, "the batch has no record: send at least one"));
        }
        if OFFSET_END_MAX - self.next_offset.get() < batch.record_count.into() {
            let message =
                format!("the partition has run out of offsets at {}: use another partition", self.next_offset);
            return Admission::Reject(Refusal::new(Reason::LimitReached, message));
        }
        // A retry may come just after its producer has expired from the table.
        if let Some(base_offset) = self.draft.find_expired(&self.producers, &batch) {
            return self.duplicate(base_offset);
        }

        let check = self.draft.check(&self.producers, &batch);
        // A replaced instance may write nothing new, but still learns which of its batches are stored.
        let is_duplicate = matches!(check, SequenceCheck::Duplicate { .. });
        if !is_duplicate && let Some(current) = replaced_by {
            return Admission::Reject(SequenceError::Replaced { current }.refusal(&batch));
        }

        match check {
            SequenceCheck::Next => {
                self.draft.push(&self.producers, &batch);
                self.next_offset = batch.next_offset();
                self.open.push(batch);
                if batch.producer_id >= DERIVED_ID_MIN {
                    self.newest_derived.insert(batch.producer_epoch, (batch.base_offset, batch.producer_id));
                }
                Admission::Accept { base_offset: batch.base_offset }
            }
            SequenceCheck::Duplicate { base_offset } => self.duplicate(base_offset),
            // A retry with more batches in flight than the table keeps: its outcome is not known yet.
            SequenceCheck::Error(SequenceError::TooOld { below, .. }) if below > self.committed => {
                let message = "the batch may still be in flight: retry it, and keep fewer batches in flight";
                Admission::Reject(Refusal::new(Reason::OutcomeUnknown, message))
            }
            SequenceCheck::Error(error) => Admission::Reject(error.refusal(&batch)),
        }
    }

    /// The batch, stored or in flight, that has used an idempotency key.
    pub fn find(&self, once: &Once) -> Option<(Admission, Match)> {
        let last_batch = |id: ProducerId| {
            let StoredBatch { base_sequence, record_count, base_offset } =
                self.draft.last_batch(&self.producers, id)?;
            Some(EarlierBatch { base_sequence, record_count, base_offset })
        };
        once.find(last_batch).map(|(base_offset, found)| (self.duplicate(base_offset), found))
    }

    /// Whether the table has a derived id of a lower epoch than `once`.
    pub fn has_older_ids(&self, once: &Once) -> bool {
        self.newest_derived.range(..once.epoch()).any(|(_, (_, id))| self.draft.knows(&self.producers, *id))
    }

    /// Whether the batch repeats one that is stored or in flight, so that admitting it would store nothing.
    pub fn is_retry(&self, header: &BatchHeader) -> bool {
        let batch = BatchSummary::of(header, self.next_offset);
        self.draft.find_expired(&self.producers, &batch).is_some()
            || matches!(
                self.draft.check(&self.producers, &batch),
                SequenceCheck::Duplicate { .. } | SequenceCheck::Error(SequenceError::TooOld { .. })
            )
    }

    /// Whether the batch has a sequence above 0, and its producer is unknown.
    pub fn would_resume(&self, header: &BatchHeader) -> bool {
        header.is_idempotent()
            && header.base_sequence.get() > 0
            && !self.draft.knows(&self.producers, header.producer_id)
    }

    /// Checks the conditions of a batch, just before it is admitted. Only [`Verdict::Admit`] lets the batch go on, so
    /// any other verdict leaves its producer's sequence unused. `resumes` is as for [`Self::admit_unless`].
    pub fn check_conditions(&mut self, header: &BatchHeader, resumes: bool, conditions: &Conditions) -> Verdict {
        // A stored batch has usually made its own conditions false, and its retry must still succeed.
        let batch = self.summary(header, EnvelopeLengths::default(), resumes);
        let is_new = self.draft.find_expired(&self.producers, &batch).is_none()
            && self.draft.check(&self.producers, &batch) == SequenceCheck::Next;
        // The planted bugs are deliberate, for the simulator's self-test.
        if !is_new && !planted(Bug::ConditionBeforeDuplicate) {
            return Verdict::Admit;
        }
        self.check_keys(conditions)
    }

    /// Checks conditions against all records that were admitted, for a batch that the leader writes itself.
    pub fn check_keys(&mut self, conditions: &Conditions) -> Verdict {
        let end = if planted(Bug::KeysIgnoreInFlight) { self.committed } else { self.next_offset };
        self.recent_keys.check(conditions, self.committed, end)
    }

    /// Notes the keys of the batch that was just accepted, one for each record. In a topic with a key index, the caller
    /// must do so for every batch but a marker.
    pub fn remember_keys(&mut self, base_offset: Offset, keys: Vec<Keyed>) {
        self.recent_keys.push(base_offset, keys);
    }

    /// Forgets the keys of the applied batches below `limit`. A lookup that lacks any of them becomes stale.
    pub fn forget_keys_below(&mut self, limit: Offset) {
        self.recent_keys.forget_below(limit.min(self.committed));
    }

    /// The number of records whose keys are remembered.
    pub fn recent_records(&self) -> usize {
        self.recent_keys.records()
    }

    /// Closes the open entry and returns the head for all batches accepted since the last call, in order; `None` if
    /// there are none. `now_ms` is the leader's clock, in milliseconds since the Unix epoch. The caller must propose
    /// each head unchanged, once, and in call order.
    pub fn seal(&mut self, now_ms: i64) -> Option<EntryHead> {
        if self.open.is_empty() {
            return None;
        }
        self.producers.commit(std::mem::take(&mut self.draft), now_ms);
        let batches = std::mem::take(&mut self.open);
        // Use the monotonic log time. If a leader's clock is far behind, retention would otherwise delete its records
        // at once, together with their neighbours.
        Some(EntryHead::Batches { epoch: self.term, stamped_ms: self.producers.log_time_ms(), batches })
    }

    /// Records that the entry at `at` and all records below `next_offset` are applied. Entries of other terms are
    /// ignored, because another leader's records at these offsets say nothing about this leader's batches.
    pub fn committed(&mut self, at: LogPosition, next_offset: Offset) {
        if at.term == self.term {
            self.committed = self.committed.max(next_offset.min(self.next_offset));
        }
    }

    /// The term that the sequencer stamps on batches.
    pub fn term(&self) -> Term {
        self.term
    }

    /// The term as a batch's leader epoch. It saturates at 31 bits, which no cluster reaches.
    pub fn leader_epoch(&self) -> i32 {
        self.term.get().try_into().unwrap_or(i32::MAX)
    }

    /// The offset that the next accepted record takes.
    pub fn next_offset(&self) -> Offset {
        self.next_offset
    }

    /// Records accepted but not applied yet.
    pub fn in_flight_records(&self) -> u64 {
        self.next_offset.distance_from(self.committed)
    }

    /// The batches accepted since the last [`Sequencer::seal`].
    pub fn open_batches(&self) -> &[BatchSummary] {
        &self.open
    }

    /// Every producer, by id, as it will be when the sealed entries are applied.
    pub fn producers(&self) -> impl ExactSizeIterator<Item = (ProducerId, &Producer)> {
        self.producers.iter()
    }
}
