//! A partition's transactions: the open ones, each producer's last ended one, and the recent aborts.
//!
//! A *marker* is the control batch that commits or aborts a transaction. A later transaction has a higher serial.
//!
//! ```text
//!           aborts_from                  last stable offset     high watermark
//!   ────────|────────────────────────────|──────────────────────|
//!    only the  every aborted batch is in   the first batch of the
//!    marker    a listed range              oldest open transaction
//!    tells
//! ```
//! Invariants: a producer has at most one open transaction, and only its marker ends it. No batch follows the marker of
//! its transaction: apply refuses it while the producer is in `ended`, and after that its [`Verified`] is outdated.

use std::collections::{BTreeMap, VecDeque};

use busbar_planted::bound;
use busbar_proto::{Offset, ProducerEpoch, ProducerId, Reason, Refusal};
use bytes::BytesMut;

use super::entry::{BatchKind, BatchSummary};
use crate::{
    codec::{DecodeError, Reader},
    field::Field,
    transaction::{Outcome, TransactionRef, TransactionSerial},
};

/// The most open transactions in a partition. Their producers are never evicted, and the smallest table has 4,096.
pub const OPEN_TRANSACTIONS_MAX: usize = 2048;
/// The most producers whose last ended transaction a partition remembers.
pub const ENDED_TRANSACTIONS_MAX: usize = 1024;
/// The most aborted transactions that a partition lists.
pub const ABORTS_MAX: usize = 256;

/// A transaction with batches in the partition, and no marker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OpenTransaction {
    /// The transaction.
    pub transaction: TransactionRef,
    /// The transaction's producer.
    pub producer: ProducerId,
    /// The epoch of the transaction's first batch.
    pub epoch: ProducerEpoch,
    /// The offset of the transaction's first record. A request may have deleted that.
    pub first_offset: Offset,
    /// The append time of that record, in milliseconds since the Unix epoch.
    pub since_ms: i64,
}

/// What has become of a stored batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BatchStatus {
    /// The batch's transaction has committed, it has none, or it is a marker.
    Committed,
    /// The batch's transaction has aborted.
    Aborted,
    /// The batch's transaction has no marker yet.
    Open,
    /// The batch is older than the list of aborts. The next marker of its transaction has the outcome.
    Forgotten,
}

/// The coordinator's confirmation that a partition takes part in a producer's transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Verified {
    /// The transaction.
    pub transaction: TransactionRef,
    /// The high watermark before the coordinator was asked. The transaction has no marker below it.
    pub asked_at: Offset,
}

/// Why a batch can't join a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TransactionError {
    /// The marker came first.
    #[error("its transaction has ended")]
    Ended,
    /// The marker may have come first, and been forgotten.
    #[error("its transaction may have ended since the coordinator was asked")]
    Outdated,
    /// The coordinator has lost a transaction, which the partition's leader will abort.
    #[error("its earlier transaction {0} is still open in this partition")]
    OtherOpen(TransactionRef),
    /// [`OPEN_TRANSACTIONS_MAX`] is reached.
    #[error("the partition has {OPEN_TRANSACTIONS_MAX} open transactions, which is the limit")]
    TooMany,
}

impl TransactionError {
    /// The error response. Most ask for a retry, for which the coordinator gives the final answer.
    pub(super) fn refusal(self, producer: ProducerId) -> Refusal {
        let (reason, advice) = match self {
            Self::TooMany => (Reason::LimitReached, "use fewer producers or more partitions"),
            _ => (Reason::Overloaded, "retry"),
        };
        Refusal::new(reason, format!("producer {producer}: {self}: {advice}"))
    }
}

/// A producer's last marker, and its highest ended serial.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Ended {
    producer: ProducerId,
    serial: TransactionSerial,
    marker_offset: Offset,
}

/// The offsets between which a producer's batches are aborted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Abort {
    producer: ProducerId,
    first_offset: Offset,
    marker_offset: Offset,
}

/// The transactions of one partition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct TransactionTable {
    open: ByProducer<OpenTransaction>,
    ended: ByProducer<Ended>,
    /// `ended` covers all markers from this offset on.
    ended_from: Offset,
    /// The highest serial that has left `ended`.
    evicted_serial: TransactionSerial,
    /// By marker offset.
    aborts: VecDeque<Abort>,
    /// `aborts` covers all batches from this offset on.
    aborts_from: Offset,
}

fields!(OpenTransaction { transaction, producer, epoch, first_offset, since_ms });
fields!(Ended { producer, serial, marker_offset });
fields!(Abort { producer, first_offset, marker_offset });
fields!(TransactionTable { open, ended, ended_from, evicted_serial, aborts, aborts_from });

impl TransactionTable {
    /// Reads the table of a checkpoint whose records end at `next_offset`.
    pub(super) fn read(reader: &mut Reader<'_>, next_offset: Offset) -> Result<Self, DecodeError> {
        let table = Self::get(reader, "transactions")?;
        let abort_offsets = || table.aborts.iter().map(|abort| abort.marker_offset);
        let other_offsets = table.open.by_offset.keys().chain(table.ended.by_offset.keys()).copied();
        let highest_offset = other_offsets.chain(abort_offsets()).max();
        if highest_offset.is_none_or(|highest| highest >= next_offset) || !abort_offsets().is_sorted() {
            return Err(reader.invalid("transactions", "none, out of order or beyond the last record"));
        }
        Ok(table)
    }

    /// The open transactions, oldest first.
    pub(super) fn open(&self) -> impl ExactSizeIterator<Item = &OpenTransaction> {
        self.open.by_offset.values()
    }

    pub(super) fn open_of(&self, producer: ProducerId) -> Option<&OpenTransaction> {
        self.open.find(producer)
    }

    pub(super) fn last_marker(&self) -> Option<Offset> {
        self.ended.by_offset.keys().next_back().copied()
    }

    pub(super) fn ended_serial(&self, producer: ProducerId) -> TransactionSerial {
        self.ended.find(producer).map(|ended| ended.serial).unwrap_or_default().max(self.evicted_serial)
    }

    /// What has become of a stored batch, so that a reader can skip aborted records.
    pub(super) fn status(&self, batch: &BatchSummary) -> BatchStatus {
        if !matches!(batch.kind, BatchKind::Transactional(_)) {
            return BatchStatus::Committed;
        }
        let offset = batch.base_offset;
        if self.open_of(batch.producer_id).is_some_and(|open| open.first_offset <= offset) {
            return BatchStatus::Open;
        }

        // A producer's transactions don't overlap, so only its first abort after the batch can include the batch.
        let first_later = self.aborts.partition_point(|abort| abort.marker_offset < offset);
        let next_abort = self.aborts.range(first_later..).find(|abort| abort.producer == batch.producer_id);
        if next_abort.is_some_and(|abort| abort.first_offset <= offset) {
            return BatchStatus::Aborted;
        }
        if offset < self.aborts_from { BatchStatus::Forgotten } else { BatchStatus::Committed }
    }

    /// Adds the batches of one entry, stamped at `stamped_ms`, then evicts what is beyond the limits.
    pub(super) fn commit(&mut self, draft: TransactionDraft, stamped_ms: i64) {
        if draft.touched.is_empty() {
            return;
        }

        for (producer, ProducerState { open, ended }) in draft.touched {
            // A transaction that was open before this entry keeps its time.
            if open.as_ref() != self.open_of(producer) {
                self.open.set(producer, open.map(|open| OpenTransaction { since_ms: stamped_ms, ..open }));
            }
            self.ended.set(producer, ended);
        }

        self.aborts.extend(draft.aborts);
        self.evict_oldest();
    }

    /// Shrinks `aborts` and `ended` to their limits, and notes from which offset on each is still complete. `bound`
    /// selects the tiny limit in some simulated runs.
    fn evict_oldest(&mut self) {
        while self.aborts.len() > bound(ABORTS_MAX, 2)
            && let Some(oldest) = self.aborts.pop_front()
        {
            self.aborts_from = oldest.marker_offset;
        }

        while self.ended.by_offset.len() > bound(ENDED_TRANSACTIONS_MAX, 2)
            && let Some((_, &oldest)) = self.ended.by_offset.first_key_value()
        {
            self.ended.set(oldest.producer, None);
            self.ended_from = oldest.marker_offset.advance(1);
            self.evicted_serial = self.evicted_serial.max(oldest.serial);
        }
    }
}

#[derive(Clone, Copy, Debug)]
struct ProducerState {
    open: Option<OpenTransaction>,
    ended: Option<Ended>,
}

/// The uncommitted changes that one entry's batches make to the table.
#[derive(Clone, Debug, Default)]
pub(super) struct TransactionDraft {
    touched: BTreeMap<ProducerId, ProducerState>,
    aborts: Vec<Abort>,
    opened: usize,
    closed: usize,
}

impl TransactionDraft {
    fn state(&self, table: &TransactionTable, id: ProducerId) -> ProducerState {
        let stored = || ProducerState { open: table.open.find(id).copied(), ended: table.ended.find(id).copied() };
        self.touched.get(&id).copied().unwrap_or_else(stored)
    }

    /// The check of `apply`, for a batch of `transaction`.
    pub(super) fn check(
        &self,
        table: &TransactionTable,
        producer: ProducerId,
        transaction: TransactionRef,
    ) -> Result<(), TransactionError> {
        let ProducerState { open, ended } = self.state(table, producer);
        if ended.is_some_and(|ended| ended.serial >= transaction.serial) {
            return Err(TransactionError::Ended);
        }
        match open {
            Some(open) if open.transaction != transaction => Err(TransactionError::OtherOpen(open.transaction)),
            _ => Ok(()),
        }
    }

    /// The leader's check, which includes [`Self::check`].
    ///
    /// A marker may arrive between the coordinator's confirmation and the batch. That batch would open a transaction
    /// that has already ended. So a batch opens one only if `ended` still covers every marker since the confirmation.
    pub(super) fn check_verified(
        &self,
        table: &TransactionTable,
        producer: ProducerId,
        verified: Verified,
    ) -> Result<(), TransactionError> {
        self.check(table, producer, verified.transaction)?;
        let open_count = table.open().len() + self.opened - self.closed;
        if self.state(table, producer).open.is_some() {
            return Ok(());
        }

        // The batch would open the transaction.
        if verified.asked_at < table.ended_from {
            return Err(TransactionError::Outdated);
        }
        if open_count >= OPEN_TRANSACTIONS_MAX {
            return Err(TransactionError::TooMany);
        }
        Ok(())
    }

    /// The offset of a marker that makes another one for `transaction` needless.
    pub(super) fn ended_at(
        &self,
        table: &TransactionTable,
        producer: ProducerId,
        transaction: TransactionRef,
    ) -> Option<Offset> {
        let ProducerState { open, ended } = self.state(table, producer);
        let is_open = open.is_some_and(|open| open.transaction == transaction);
        ended.filter(|ended| !is_open && ended.serial >= transaction.serial).map(|ended| ended.marker_offset)
    }

    /// Adds a batch that has passed its checks. A marker needs none.
    pub(super) fn push(&mut self, table: &TransactionTable, batch: &BatchSummary) {
        let &BatchSummary { producer_id: producer, producer_epoch: epoch, base_offset: offset, kind, .. } = batch;
        let (BatchKind::Transactional(transaction) | BatchKind::Marker(transaction, _)) = kind else { return };
        let mut state = self.state(table, producer);
        if let BatchKind::Marker(_, outcome) = kind {
            // A marker of another transaction must neither lower the ended serial nor close the open transaction.
            let ended_before = state.ended.map(|ended| ended.serial).unwrap_or_default();
            let serial = ended_before.max(transaction.serial);
            state.ended = Some(Ended { producer, serial, marker_offset: offset });
            if let Some(open) = state.open.take_if(|open| open.transaction == transaction) {
                self.closed += 1;
                if outcome == Outcome::Abort {
                    self.aborts.push(Abort { producer, first_offset: open.first_offset, marker_offset: offset });
                }
            }
        } else if state.open.is_none() {
            self.opened += 1;
            // `TransactionTable::commit` sets the time.
            state.open = Some(OpenTransaction { transaction, producer, epoch, first_offset: offset, since_ms: 0 });
        }
        self.touched.insert(producer, state);
    }
}

/// A value that belongs to one batch.
trait AtBatch: Field + Copy {
    fn batch(&self) -> (ProducerId, Offset);
}

impl AtBatch for OpenTransaction {
    fn batch(&self) -> (ProducerId, Offset) {
        (self.producer, self.first_offset)
    }
}

impl AtBatch for Ended {
    fn batch(&self) -> (ProducerId, Offset) {
        (self.producer, self.marker_offset)
    }
}

/// At most one value for each producer, in the order of their offsets.
#[derive(Clone, Debug, PartialEq, Eq)]
struct ByProducer<T> {
    by_offset: BTreeMap<Offset, T>,
    offsets: BTreeMap<ProducerId, Offset>,
}

impl<T> Default for ByProducer<T> {
    fn default() -> Self {
        Self { by_offset: BTreeMap::new(), offsets: BTreeMap::new() }
    }
}

impl<T: AtBatch> ByProducer<T> {
    fn find(&self, producer: ProducerId) -> Option<&T> {
        self.by_offset.get(self.offsets.get(&producer)?)
    }

    fn set(&mut self, producer: ProducerId, value: Option<T>) {
        if let Some(before) = self.offsets.remove(&producer) {
            self.by_offset.remove(&before);
        }
        if let Some(value) = value {
            let (_, offset) = value.batch();
            self.offsets.insert(producer, offset);
            self.by_offset.insert(offset, value);
        }
    }
}

impl<T: AtBatch> Field for ByProducer<T> {
    fn put(&self, out: &mut BytesMut) {
        self.by_offset.values().copied().collect::<Vec<_>>().put(out);
    }

    fn get(reader: &mut Reader<'_>, name: &'static str) -> Result<Self, DecodeError> {
        let mut all = Self::default();
        for value in <Vec<T> as Field>::get(reader, name)? {
            let (producer, offset) = value.batch();
            if all.find(producer).is_some() || all.by_offset.range(offset..).next().is_some() {
                return Err(reader.invalid(name, "a duplicate producer, or out of order"));
            }
            all.set(producer, Some(value));
        }
        Ok(all)
    }
}
