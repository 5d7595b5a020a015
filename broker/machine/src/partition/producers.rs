//! The producer table, which detects duplicate batches and sequence gaps.
//!
//! For each producer the table has its epoch and its last [`RECENT_BATCHES`] batches, as many as Kafka's clients keep
//! in flight. A retry gets its offset from these. The leader's speculation and `apply` use the same rules:
//!
//! | the batch | result |
//! |---|---|
//! | no producer id, or a marker | next |
//! | unknown producer, and the leader lets it resume | next |
//! | otherwise an unknown producer, or a newer epoch | next if its sequence is 0, else a gap |
//! | an older epoch, or one below the producer's fence | fenced |
//! | continues the last batch | next |
//! | equals one of the recent batches | duplicate, with its offset |
//! | behind, but not one of them | too old, or with other boundaries than the stored batch |
//! | ahead, or before the batch with which it resumed | gap |
//!
//! Invariants: a producer has at least one recent batch, and its recent batches are consecutive. `by_age` has exactly
//! the offset of each producer's last batch.
//!
//! The table is bounded. Each committed entry evicts the least recently active producers beyond the size limit (by
//! offset order, which needs no clock) and those idle for longer than the time limit (by the leaders' timestamps). An
//! evicted producer must resume, or restart at sequence 0. Duplicates of its old batches are then not
//! detected, which is the cost of the bound. A producer with an open transaction is not evicted.
//!
//! A publish with an idempotency key is a producer of its own, with a *derived* id. There can be very many, so a
//! full table evicts from the kind that has more than half of it.

use std::collections::{BTreeMap, btree_map::Entry};

use busbar_planted::{Bug, planted};
use busbar_proto::{Offset, ProducerEpoch, ProducerId, Reason, Refusal, Sequence, once::DERIVED_ID_MIN};

use super::{
    entry::BatchSummary,
    expired::ExpiredProducers,
    fences::{Fence, Fences},
    transactions::{TransactionDraft, TransactionTable},
};

/// The number of batches per producer that are kept to detect retries.
pub const RECENT_BATCHES: usize = 5;
/// Sequences run from 0 to `i32::MAX` and then wrap.
const SEQUENCES: u64 = 1 << 31;

/// Limits of the producer table. They are replicated state: fixed at partition creation and stored in checkpoints.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProducerLimits {
    /// Maximum number of producers.
    pub producers_max: u32,
    /// Idle time after which a producer is evicted, in milliseconds of the leaders' clocks.
    pub idle_ms_max: u64,
}

impl Default for ProducerLimits {
    /// 100,000 producers, 7 days.
    fn default() -> Self {
        Self { producers_max: 100_000, idle_ms_max: 7 * 24 * 60 * 60 * 1_000 }
    }
}

/// A stored batch or, in a sequencer, a batch in flight.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoredBatch {
    /// The sequence of the batch's first record.
    pub base_sequence: Sequence,
    /// The number of records.
    pub record_count: u32,
    /// The offset of the batch's first record.
    pub base_offset: Offset,
}

impl StoredBatch {
    /// The offset after the batch's last record.
    pub(super) fn next_offset(&self) -> Offset {
        self.base_offset.advance(self.record_count.into())
    }
}

/// The state of one producer in a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Producer {
    pub(super) epoch: ProducerEpoch,
    /// Records stored under this epoch. Distinguishes a past sequence from a future one, given that sequences wrap.
    pub(super) epoch_records: u64,
    /// The log time when the producer last wrote.
    pub(super) last_ms: i64,
    /// Oldest first. Only the first `recent_len` are valid.
    recent: [StoredBatch; RECENT_BATCHES],
    recent_len: u8,
}

impl Producer {
    /// A producer whose first batch under `epoch` is `first`.
    pub(super) fn new(epoch: ProducerEpoch, first: StoredBatch) -> Self {
        let recent = [StoredBatch::default(); RECENT_BATCHES];
        let mut producer = Self { epoch, epoch_records: 0, last_ms: i64::MIN, recent, recent_len: 0 };
        producer.push(first);
        producer
    }

    /// The producer's epoch.
    pub fn epoch(&self) -> ProducerEpoch {
        self.epoch
    }

    /// The log time when the producer last wrote, in milliseconds since the Unix epoch.
    pub fn last_ms(&self) -> i64 {
        self.last_ms
    }

    /// The producer's last batches, oldest first; never empty.
    pub fn recent(&self) -> &[StoredBatch] {
        self.recent.get(..self.recent_len.into()).unwrap_or(&self.recent)
    }

    /// The producer's newest batch.
    pub fn last(&self) -> StoredBatch {
        self.recent().last().copied().unwrap_or_default()
    }

    /// The sequence that the producer's next batch must begin with.
    pub fn next_sequence(&self) -> Sequence {
        let last = self.last();
        last.base_sequence.advance(last.record_count)
    }

    /// Whether all records of `batch` are stored, even if its offset is no longer known.
    pub fn has_stored(&self, batch: &BatchSummary) -> bool {
        matches!(
            self.check(batch),
            SequenceCheck::Duplicate { .. } | SequenceCheck::Error(SequenceError::TooOld { .. })
        )
    }

    /// Appends the producer's next batch.
    pub(super) fn push(&mut self, batch: StoredBatch) {
        self.epoch_records = self.epoch_records.saturating_add(batch.record_count.into());
        let len = usize::from(self.recent_len);
        if len == RECENT_BATCHES {
            self.recent.rotate_left(1);
            self.recent[RECENT_BATCHES - 1] = batch;
        } else {
            self.recent[len] = batch;
            self.recent_len += 1;
        }
    }

    /// Decides whether `batch` is this producer's next one, a retry, or out of order.
    fn check(&self, batch: &BatchSummary) -> SequenceCheck {
        if batch.producer_epoch < self.epoch {
            return SequenceCheck::Error(SequenceError::Fenced { current: self.epoch });
        }
        if batch.producer_epoch > self.epoch {
            return first_of_epoch(batch.base_sequence);
        }

        let expected = self.next_sequence();
        // `planted` is a deliberate bug for the simulator's self-test.
        if batch.base_sequence == expected || planted(Bug::StoreDuplicates) {
            return SequenceCheck::Next;
        }

        let is_same = |stored: &&StoredBatch| {
            stored.base_sequence == batch.base_sequence && stored.record_count == batch.record_count
        };

        // Search newest first: if the sequence wraps within a few huge batches, two of them may look the same.
        if let Some(stored) = self.recent().iter().rev().find(is_same) {
            return SequenceCheck::Duplicate { base_offset: stored.base_offset };
        }
        SequenceCheck::Error(self.out_of_order_error(batch, expected))
    }

    /// What is wrong with a batch of this epoch that neither starts at `expected` nor equals a recent batch.
    fn out_of_order_error(&self, batch: &BatchSummary, expected: Sequence) -> SequenceError {
        // Sequences wrap, so a batch that is ahead looks like one that is far behind. A batch counts as behind only
        // within the records of this epoch, and within half of the range of sequences.
        let records_since_batch_start = sequences_between(batch.base_sequence, expected);
        let is_ahead = records_since_batch_start > self.epoch_records.min(SEQUENCES / 2);
        if is_ahead {
            return SequenceError::Gap { expected };
        }

        let oldest = self.recent().first().copied().unwrap_or_default();
        let recent_records = sequences_between(oldest.base_sequence, expected);
        let records_since_batch_end = records_since_batch_start.saturating_sub(batch.record_count.into());
        let ends_before_recent_batches = records_since_batch_end >= recent_records;
        if ends_before_recent_batches {
            SequenceError::TooOld { oldest: oldest.base_sequence, below: oldest.base_offset }
        } else {
            SequenceError::BoundaryMismatch { expected }
        }
    }
}

/// The distance from `from` to `to`, modulo the sequence range.
fn sequences_between(from: Sequence, to: Sequence) -> u64 {
    (i64::from(to.get()) - i64::from(from.get())).rem_euclid(SEQUENCES as i64) as u64
}

fn first_of_epoch(sequence: Sequence) -> SequenceCheck {
    let expected = Sequence::new(0);
    if sequence == expected { SequenceCheck::Next } else { SequenceCheck::Error(SequenceError::Gap { expected }) }
}

/// The result of checking a batch's sequence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SequenceCheck {
    /// The batch may be stored.
    Next,
    /// The batch is already stored at this offset.
    Duplicate { base_offset: Offset },
    /// The batch must be rejected.
    Error(SequenceError),
}

/// Why a batch does not follow its producer's stored batches.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SequenceError {
    /// A newer epoch of the producer has written.
    #[error("epoch {current} has already written, so this epoch is fenced: close this producer")]
    Fenced {
        /// The newer epoch.
        current: ProducerEpoch,
    },
    /// A newer instance of the producer has set a fence here or holds the name in the catalog.
    #[error(
        "epoch {current} of this producer's name is in use elsewhere, so this epoch is fenced: close this producer"
    )]
    Replaced {
        /// The newer epoch.
        current: ProducerEpoch,
    },
    /// Earlier batches are missing.
    #[error("sequence {expected} is expected: send the missing batches first")]
    Gap {
        /// The sequence that must come next.
        expected: Sequence,
    },
    /// The batch is stored, but so long ago that its offset is unknown.
    #[error("it is stored, but offsets are known only from sequence {oldest} on: don't send it again")]
    TooOld {
        /// The first sequence that is remembered.
        oldest: Sequence,
        /// The batch is stored below this offset.
        below: Offset,
    },
    /// Some of the records are stored in a batch with other boundaries.
    #[error(
        "some of its records are stored in a different batch; sequence {expected} is next: retry batches unchanged"
    )]
    BoundaryMismatch {
        /// The sequence that must come next.
        expected: Sequence,
    },
    /// An idempotent batch with a negative epoch or sequence.
    #[error("an idempotent batch needs an epoch and a sequence of 0 or more")]
    Negative,
}

impl SequenceError {
    /// The reason in the error response.
    pub const fn reason(self) -> Reason {
        match self {
            Self::Fenced { .. } | Self::Replaced { .. } => Reason::ProducerFenced,
            Self::Gap { .. } => Reason::SequenceGap,
            Self::TooOld { .. } | Self::BoundaryMismatch { .. } => Reason::SequenceTooOld,
            Self::Negative => Reason::InvalidArgument,
        }
    }

    /// The error response for `batch`.
    pub fn refusal(self, batch: &BatchSummary) -> Refusal {
        let BatchSummary { producer_id, producer_epoch, base_sequence, record_count, .. } = batch;
        let whose = format!("producer {producer_id} epoch {producer_epoch}");
        let which = format!("batch at sequence {base_sequence} (records: {record_count})");
        Refusal::new(self.reason(), format!("{whose}, {which}: {self}"))
    }
}

/// The producers, fences and transactions of one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ProducerTable {
    limits: ProducerLimits,
    /// The largest leader timestamp so far. It is monotonic although the leaders' clocks differ.
    log_time_ms: i64,
    /// Boxed, because derived ids are random: a tree of whole producers would miss the CPU's cache at each level, and
    /// move a kilobyte for each insertion.
    producers: BTreeMap<ProducerId, Box<Producer>>,
    /// The allocated ids and the derived ones, each by the offset of its last batch.
    by_age: [BTreeMap<Offset, ProducerId>; 2],
    fences: Fences,
    expired: ExpiredProducers,
    pub(super) transactions: TransactionTable,
}

impl ProducerTable {
    pub(super) fn new(limits: ProducerLimits) -> Self {
        let (producers, by_age, fences, expired, transactions) = Default::default();
        Self { limits, log_time_ms: i64::MIN, producers, by_age, fences, expired, transactions }
    }

    pub(super) fn limits(&self) -> ProducerLimits {
        self.limits
    }

    pub(super) fn log_time_ms(&self) -> i64 {
        self.log_time_ms
    }

    /// Every producer, by id.
    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = (ProducerId, &Producer)> {
        self.producers.iter().map(|(&id, producer)| (id, &**producer))
    }

    pub(super) fn get(&self, id: ProducerId) -> Option<&Producer> {
        self.producers.get(&id).map(|producer| &**producer)
    }

    /// Whether an allocated id that has written within the last `time_ms` of log time may be evicted, or soon will be.
    ///
    /// Eviction takes the oldest id, and only from a kind that has half of the table. A quarter is the threshold, so that
    /// the result still holds when a batch that was admitted on it reaches the sequencer.
    pub(super) fn may_evict_within(&self, time_ms: u64) -> bool {
        let [allocated, _] = &self.by_age;
        let safe = self.limits.producers_max as usize / 4;
        if allocated.len() <= safe {
            return false;
        }
        let first_at_risk = allocated.values().nth_back(safe).and_then(|id| self.get(*id));
        first_at_risk.is_some_and(|producer| producer.last_ms.abs_diff(self.log_time_ms) <= time_ms)
    }

    /// Inserts a producer from a checkpoint; `false` if its id or its last offset is a duplicate.
    pub(super) fn restore(&mut self, id: ProducerId, producer: Producer) -> bool {
        let age = producer.last().base_offset;
        let is_new_age = self.by_age.iter().all(|ages| !ages.contains_key(&age));
        self.ages_of(id).insert(age, id);
        self.producers.insert(id, Box::new(producer)).is_none() && is_new_age
    }

    /// Every fence, by producer.
    pub(super) fn fences(&self) -> impl ExactSizeIterator<Item = (ProducerId, Fence)> {
        self.fences.iter()
    }

    /// The oldest epoch that the producer may write with; `None` if the table has no state for it.
    pub(super) fn oldest_epoch(&self, id: ProducerId) -> Option<ProducerEpoch> {
        let written = self.get(id).map(|producer| producer.epoch);
        written.max(self.fences.epoch(id))
    }

    /// Rejects the producer's epochs below `epoch` from now on; `false` if they are already rejected. This changes
    /// neither a producer nor the log time, so the leader's speculation, which does not see the fence, stays valid.
    pub(super) fn fence(&mut self, id: ProducerId, epoch: ProducerEpoch, stamped_ms: i64) -> bool {
        if id.get() < 0 || epoch.get() < 0 || self.oldest_epoch(id).is_some_and(|oldest| oldest >= epoch) {
            return false;
        }
        self.fences.set(id, Fence { epoch, since_ms: self.log_time_ms.max(stamped_ms) });
        self.evict_fences();
        true
    }

    /// Inserts a fence from a checkpoint; `false` if it is a duplicate or redundant.
    pub(super) fn restore_fence(&mut self, id: ProducerId, fence: Fence) -> bool {
        let is_new = self.oldest_epoch(id).is_none_or(|oldest| oldest < fence.epoch);
        let is_first = self.fences.epoch(id).is_none();
        self.fences.set(id, fence);
        is_new && is_first
    }

    /// Sets the log time from a checkpoint.
    pub(super) fn restore_log_time(&mut self, log_time_ms: i64) {
        self.log_time_ms = log_time_ms;
    }

    /// Adds the batches of one entry, stamped at `stamped_ms`, then evicts producers beyond the limits.
    ///
    /// A jump of the clocks can expire producers that were just active. `expired` keeps those for a while, so that the
    /// leader still recognizes their retries. A fence is redundant once its producer has written under the new epoch.
    pub(super) fn commit(&mut self, draft: Draft, stamped_ms: i64) {
        let before_ms = self.log_time_ms;
        self.log_time_ms = before_ms.max(stamped_ms);
        self.expired.advance_to(self.log_time_ms);
        self.transactions.commit(draft.transactions, self.log_time_ms);
        for (id, mut producer) in draft.first.into_iter().chain(draft.others) {
            producer.last_ms = self.log_time_ms;
            self.ages_of(id).insert(producer.last().base_offset, id);
            match self.producers.entry(id) {
                Entry::Vacant(entry) => _ = entry.insert(Box::new(producer)),
                Entry::Occupied(entry) => {
                    let before = std::mem::replace(&mut **entry.into_mut(), producer);
                    self.ages_of(id).remove(&before.last().base_offset);
                }
            }
            self.fences.remove(id);
        }

        while let Some((age, id)) = self.next_to_evict() {
            self.ages_of(id).remove(&age);
            if let Some(producer) = self.producers.remove(&id) {
                self.expired.add(id, *producer, self.limits, before_ms, self.log_time_ms);
            }
        }

        assert_eq!(
            self.by_age.iter().map(BTreeMap::len).sum::<usize>(),
            self.producers.len(),
            "each producer has one age"
        );
        self.evict_fences();
    }

    fn evict_fences(&mut self) {
        let idle_ms_max = i64::try_from(self.limits.idle_ms_max).unwrap_or(i64::MAX);
        self.fences.evict(self.log_time_ms.saturating_sub(idle_ms_max));
    }

    fn ages_of(&mut self, id: ProducerId) -> &mut BTreeMap<Offset, ProducerId> {
        &mut self.by_age[usize::from(id >= DERIVED_ID_MIN)]
    }

    /// The producer to evict now, and its *age*: the offset of its last batch.
    fn next_to_evict(&self) -> Option<(Offset, ProducerId)> {
        // Usually none is due, and then the open transactions need not be visited.
        self.due_among(|_| true)?;
        self.due_among(|id| self.transactions.open_of(id).is_none())
    }

    /// The oldest producer that `may_evict` allows, if it has been idle for too long. Otherwise, if the table is
    /// overfull, the oldest of the more numerous kind: allocated ids or derived ones.
    fn due_among(&self, may_evict: impl Fn(ProducerId) -> bool) -> Option<(Offset, ProducerId)> {
        let oldest_of_kind = |ages: &BTreeMap<Offset, ProducerId>| {
            ages.iter().map(|(&age, &id)| (age, id)).find(|&(_, id)| may_evict(id))
        };
        let (age, id) = self.by_age.iter().filter_map(oldest_of_kind).min()?;
        let idle_ms = i128::from(self.log_time_ms) - i128::from(self.producers.get(&id)?.last_ms);
        if idle_ms > i128::from(self.limits.idle_ms_max) {
            return Some((age, id));
        }

        if self.producers.len() <= self.limits.producers_max as usize {
            return None;
        }
        let [allocated, derived] = &self.by_age;
        let larger_kind = if allocated.len() > derived.len() { allocated } else { derived };
        oldest_of_kind(larger_kind)
    }
}

/// The uncommitted changes that one entry's batches make to the producer table.
#[derive(Clone, Debug, Default)]
pub(super) struct Draft {
    /// Most sections have one producer, and then allocate nothing.
    first: Option<(ProducerId, Producer)>,
    others: BTreeMap<ProducerId, Producer>,
    pub(super) transactions: TransactionDraft,
}

impl Draft {
    fn get<'a>(&'a self, table: &'a ProducerTable, id: ProducerId) -> Option<&'a Producer> {
        match &self.first {
            Some((first, producer)) if *first == id => Some(producer),
            _ => self.others.get(&id).or_else(|| table.get(id)),
        }
    }

    pub(super) fn knows(&self, table: &ProducerTable, id: ProducerId) -> bool {
        self.get(table, id).is_some()
    }

    /// The last batch of a producer, which may have just expired.
    pub(super) fn last_batch(&self, table: &ProducerTable, id: ProducerId) -> Option<StoredBatch> {
        self.get(table, id).or_else(|| table.expired.get(id)).map(Producer::last)
    }

    /// The offset of a batch whose producer has just expired, if the batch is stored.
    pub(super) fn find_expired(&self, table: &ProducerTable, batch: &BatchSummary) -> Option<Offset> {
        let expired = table.expired.get(batch.producer_id)?;
        if batch.is_marker() || self.knows(table, batch.producer_id) {
            return None;
        }
        match expired.check(batch) {
            SequenceCheck::Duplicate { base_offset } => Some(base_offset),
            SequenceCheck::Next | SequenceCheck::Error(_) => None,
        }
    }

    /// Checks `batch` against the table and the draft's batches.
    pub(super) fn check(&self, table: &ProducerTable, batch: &BatchSummary) -> SequenceCheck {
        if batch.producer_id.get() < 0 || batch.is_marker() {
            return SequenceCheck::Next;
        }
        if batch.producer_epoch.get() < 0 || batch.base_sequence.get() < 0 {
            return SequenceCheck::Error(SequenceError::Negative);
        }
        if let Some(current) = table.fences.epoch(batch.producer_id).filter(|&fence| batch.producer_epoch < fence) {
            return SequenceCheck::Error(SequenceError::Replaced { current });
        }

        match self.get(table, batch.producer_id) {
            Some(producer) => producer.check(batch),
            None if batch.resumes => SequenceCheck::Next,
            None => first_of_epoch(batch.base_sequence),
        }
    }

    /// Adds a batch whose check gave [`SequenceCheck::Next`].
    pub(super) fn push(&mut self, table: &ProducerTable, batch: &BatchSummary) {
        let &BatchSummary { producer_id, producer_epoch, base_sequence, record_count, base_offset, .. } = batch;
        self.transactions.push(&table.transactions, batch);
        if producer_id.get() < 0 || batch.is_marker() {
            return;
        }

        let stored = StoredBatch { base_sequence, record_count, base_offset };
        let known = self.get(table, producer_id);
        let producer = match known.filter(|known| known.epoch == producer_epoch) {
            Some(known) => {
                let mut producer = *known;
                producer.push(stored);
                producer
            }
            None => Producer::new(producer_epoch, stored),
        };

        if self.first.as_ref().is_none_or(|(first, _)| *first == producer_id) {
            self.first = Some((producer_id, producer));
        } else {
            self.others.insert(producer_id, producer);
        }
    }
}
