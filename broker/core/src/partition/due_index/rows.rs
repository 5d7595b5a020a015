//! The stored rows of one partition's due index. All numbers are big-endian.
//!
//! ```text
//!   't' group partition 'd' due offset        [source]                    a scheduled record, by its time
//!   't' group partition 'x' expiry offset     [source]                    a key that expires, by its time
//!   't' group partition 'o' offset            offset due expiry [hash]    either of them, by its offset
//!   't' group partition 'k' hash              the same                    the same by its key, in a topic with timers
//!   't' group partition 'm'                   the manifest, which is written atomically with its rows
//!   's' group                                 the group has, or needs, a due index
//! ```
//! Invariant: the rows of one record are written and deleted together.

use std::{
    collections::BTreeMap,
    ops::{Range, RangeInclusive},
    sync::Arc,
};

use busbar_machine::partition::records::RawRecord;
use busbar_proto::{
    GroupId, LogPosition, Offset, ProducerEpoch, ProducerId, Sequence,
    batch::{BatchHeader, ProducerState},
};
use tokio::sync::Mutex;

use super::{DuePosition, counts::Counts, has_timers};
use crate::{
    env::{StateError, StateStore, state::Pair},
    partition::{
        Replica,
        key_index::{DELETED, DUE_ROW, HAS_DUE_INDEX, OpenStore, Place, group_key},
        log::Origin,
    },
};

/// An index with another format is built again.
const FORMAT: u64 = 1;
const BY_OFFSET: u8 = b'o';
const BY_KEY: u8 = b'k';
const MANIFEST: u8 = b'm';
/// Stands for a time that a record does not have. A header's time is never negative.
const NO_TIME: i64 = -1;

/// Which of a record's times orders the rows.
#[derive(Clone, Copy)]
#[repr(u8)]
pub(super) enum Order {
    Due = b'd',
    Expiry = b'x',
}

/// What the index knows of a record. Only a record with a time is stored.
#[derive(Clone, Copy, Debug)]
pub(super) struct Row {
    pub(super) offset: Offset,
    pub(super) due_ms: Option<i64>,
    pub(super) expires_ms: Option<i64>,
    /// The hash of the record's key, in a topic with timers.
    pub(super) key: Option<u128>,
}

impl Row {
    pub(super) fn has_time(&self) -> bool {
        self.due_ms.is_some() || self.expires_ms.is_some()
    }

    /// The record's place in the order of due times, if it is scheduled.
    pub(super) fn position(&self) -> Option<DuePosition> {
        self.due_ms.map(|due_ms| DuePosition { due_ms, offset: self.offset })
    }

    fn encode(&self) -> Vec<u8> {
        let mut value = self.offset.get().to_be_bytes().to_vec();
        value.extend(self.due_ms.unwrap_or(NO_TIME).to_be_bytes());
        value.extend(self.expires_ms.unwrap_or(NO_TIME).to_be_bytes());
        value.extend(self.key.into_iter().flat_map(u128::to_be_bytes));
        value
    }

    fn decode(value: &[u8]) -> Option<Self> {
        let (offset, rest) = value.split_first_chunk::<8>()?;
        let (due, rest) = rest.split_first_chunk::<8>()?;
        let (expiry, rest) = rest.split_first_chunk::<8>()?;
        let key = if rest.is_empty() { None } else { Some(u128::from_be_bytes(rest.try_into().ok()?)) };
        let time = |bytes: &[u8; 8]| Some(i64::from_be_bytes(*bytes)).filter(|time_ms| *time_ms != NO_TIME);
        Some(Self {
            offset: Offset::new(u64::from_be_bytes(*offset)),
            due_ms: time(due),
            expires_ms: time(expiry),
            key,
        })
    }
}

/// What it takes to read a record without its batch.
#[derive(Clone, Copy, Debug)]
pub(super) struct Source {
    pub(super) place: Place,
    /// With the record's own sequence. A consumer may tell duplicates by it.
    pub(super) producer: ProducerState,
}

impl Source {
    /// `None` if the record of the `stored` batch is compressed or large.
    pub(super) fn of(record: &RawRecord<'_>, header: &BatchHeader, stored: &[u8], origin: Origin) -> Option<Self> {
        let place = Place::within(record, stored, origin)?;
        if !header.is_idempotent() {
            return Some(Self { place, producer: ProducerState::NONE });
        }
        let sequence = header.base_sequence.advance(record.offset.distance_from(header.base_offset) as u32);
        Some(Self { place, producer: ProducerState { id: header.producer_id, epoch: header.producer_epoch, sequence } })
    }

    fn encode(self, out: &mut Vec<u8>) {
        out.extend(self.producer.id.get().to_be_bytes());
        out.extend(self.producer.epoch.get().to_be_bytes());
        out.extend(self.producer.sequence.get().to_be_bytes());
        self.place.encode(out);
    }

    pub(super) fn decode(value: &[u8]) -> Option<Self> {
        let (id, rest) = value.split_first_chunk::<8>()?;
        let (epoch, rest) = rest.split_first_chunk::<2>()?;
        let (sequence, place) = rest.split_first_chunk::<4>()?;
        let producer = ProducerState {
            id: ProducerId::new(i64::from_be_bytes(*id)),
            epoch: ProducerEpoch::new(i16::from_be_bytes(*epoch)),
            sequence: Sequence::new(i32::from_be_bytes(*sequence)),
        };
        Some(Self { place: Place::decode(place)?, producer })
    }
}

/// What the rows cover.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Manifest {
    /// An applied entry at or after the last one that was read, by which the log confirms the index.
    pub(super) at: LogPosition,
    /// Each record with a time in these offsets has its rows, unless a later one in them has replaced it.
    pub(super) covered: Range<Offset>,
    /// The number of records that have rows.
    pub(super) records: u64,
    pub(super) has_timers: bool,
    /// Whether the builder has ever reached the end of the log.
    pub(super) has_caught_up: bool,
}

impl Manifest {
    /// Whether the rows are still of use to the replica.
    ///
    /// With timers they must cover the whole log, whose start moves back when a replica that is catching up learns what
    /// the bucket has. A peer's checkpoint may replace entries that were read.
    pub(super) fn fits(&self, replica: &Replica) -> bool {
        if self.has_timers != has_timers(replica) {
            return false;
        }
        let machine = replica.group().machine().read();
        let is_replaced = machine.installed_at() > Some(self.at.index);
        let is_whole = self.covered.start <= machine.partition(replica.slot()).log_start();
        !is_replaced && (is_whole || !self.has_timers)
    }

    fn encode(&self) -> Vec<u8> {
        let Self { at, covered, records, has_timers, has_caught_up } = self;
        let log = [FORMAT, at.term.get(), at.index.get(), covered.start.get(), covered.end.get()];
        let rest = [*records, u64::from(*has_timers), u64::from(*has_caught_up)];
        log.into_iter().chain(rest).flat_map(u64::to_be_bytes).collect()
    }

    fn decode(value: &[u8]) -> Option<Self> {
        let numbers: Vec<u64> = value.as_chunks::<8>().0.iter().map(|bytes| u64::from_be_bytes(*bytes)).collect();
        let [FORMAT, term, index, start, end, records, has_timers, has_caught_up] = numbers[..] else { return None };
        Some(Self {
            at: LogPosition::new(term, index),
            covered: Offset::new(start)..Offset::new(end),
            records,
            has_timers: has_timers == 1,
            has_caught_up: has_caught_up == 1,
        })
    }
}

/// The records that get rows, and those that lose them.
#[derive(Default)]
pub(super) struct Change {
    pub(super) added: Vec<(Row, Option<Source>)>,
    pub(super) deleted: Vec<Row>,
}

impl Change {
    pub(super) fn is_empty(&self) -> bool {
        self.added.is_empty() && self.deleted.is_empty()
    }
}

/// Access to the rows of one build. Cheap to clone. The methods that take a store block, and the others are cancel safe.
#[derive(Clone)]
pub(super) struct Rows {
    pub(super) store: Arc<OpenStore>,
    group: GroupId,
    /// The partition's position in its group.
    partition: u32,
    /// Locked during each write, so that the counts always match the rows.
    pub(super) counts: Arc<Mutex<Counts>>,
}

impl Rows {
    pub(super) fn new(store: Arc<OpenStore>, group: GroupId, partition: u32) -> Self {
        Self { store, group, partition, counts: Arc::default() }
    }

    pub(super) fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.counts, &other.counts)
    }

    /// Runs blocking reads.
    pub(super) async fn read<T: Send + 'static>(
        &self,
        call: impl FnOnce(&Self, &dyn StateStore) -> Result<T, StateError> + Send + 'static,
    ) -> Result<T, StateError> {
        let this = self.clone();
        self.store.run(move |store| call(&this, store)).await
    }

    /// The stored manifest; `None` if there is none, or it is of another format.
    pub(super) async fn manifest(&self) -> Result<Option<Manifest>, StateError> {
        let value = self.read(|rows, store| store.get(&rows.key(MANIFEST, &[]))).await?;
        Ok(value.as_deref().and_then(Manifest::decode))
    }

    /// Stores a change with the manifest that covers it.
    pub(super) async fn write(&self, change: Change, manifest: &Manifest) -> Result<(), StateError> {
        let mut puts: Vec<Pair> =
            vec![(group_key(HAS_DUE_INDEX, self.group), Vec::new()), (self.key(MANIFEST, &[]), manifest.encode())];
        let this = self.clone();
        let mut counts = self.counts.clone().lock_owned().await;
        let permit = self.store.write_permit().await;
        let write = self.store.write(permit, move |store| {
            puts.extend(change.added.iter().flat_map(|(row, source)| this.pairs(row, *source)));
            // RocksDB takes sorted writes much faster.
            puts.sort_unstable();
            let deleted = change.deleted.iter().flat_map(|row| this.pairs(row, None));
            let deletes: Vec<_> = deleted.map(|(key, _)| key.clone()..=key).collect();
            store.write(&puts, &deletes)?;
            counts.apply(&change);
            Ok(())
        });
        write.await
    }

    /// Deletes the rows and the manifest.
    pub(super) async fn delete_all(&self) -> Result<(), StateError> {
        let this = self.clone();
        let permit = self.store.write_permit().await;
        let delete = self.store.write(permit, move |store| {
            if store.get(&this.key(MANIFEST, &[]))?.is_none() {
                return Ok(());
            }
            store.write(&[(group_key(DELETED, this.group), Vec::new())], &[this.all_keys()])
        });
        delete.await
    }

    /// Has the next erasure rewrite the rows.
    pub(super) async fn note_deletion(&self) -> Result<(), StateError> {
        self.store.mark(DELETED, self.group).await
    }

    pub(super) async fn size_bytes(&self) -> Result<u64, StateError> {
        self.read(|rows, store| store.size_bytes(rows.all_keys())).await
    }

    /// What new records change, which are in offset order. A record with a key replaces that key's earlier one, which
    /// is looked up in the store only if that `has_rows`.
    pub(super) fn change_for(
        &self,
        store: &dyn StateStore,
        records: Vec<(Row, Option<Source>)>,
        has_rows: bool,
    ) -> Result<Change, StateError> {
        let last: BTreeMap<u128, Offset> = records.iter().filter_map(|(row, _)| Some((row.key?, row.offset))).collect();
        let mut deleted = Vec::new();
        for hash in last.keys().filter(|_| has_rows) {
            if let Some(value) = store.get(&self.key(BY_KEY, &hash.to_be_bytes()))? {
                deleted.push(Row::decode(&value).ok_or_else(|| self.malformed())?);
            }
        }

        let mut added = records;
        added.retain(|(row, _)| row.has_time() && row.key.is_none_or(|hash| last.get(&hash) == Some(&row.offset)));
        Ok(Change { added, deleted })
    }

    /// The change that makes the rows within `offsets` match `records`, which the log has there now, in offset order.
    pub(super) fn outdated(
        &self,
        store: &dyn StateStore,
        offsets: Range<Offset>,
        records: &[(Row, Option<Source>)],
    ) -> Result<Change, StateError> {
        let mut stored = Vec::new();
        self.visit_offsets(store, offsets, |row| {
            stored.push(row);
            true
        })?;

        let mut change = Change::default();
        for row in stored {
            let Ok(index) = records.binary_search_by_key(&row.offset, |(record, _)| record.offset) else {
                change.deleted.push(row);
                continue;
            };
            // The last of a record's rows is one by time, which has its place.
            let (_, source) = records[index];
            let Some((key, value)) = self.pairs(&row, source).pop() else { continue };
            if store.get(&key)? != Some(value) {
                change.deleted.push(row);
                change.added.push((row, source));
            }
        }
        Ok(change)
    }

    /// Visits the records within `offsets` in their order, until the visitor returns false.
    pub(super) fn visit_offsets(
        &self,
        store: &dyn StateStore,
        offsets: Range<Offset>,
        mut visitor: impl FnMut(Row) -> bool,
    ) -> Result<(), StateError> {
        if offsets.is_empty() {
            return Ok(());
        }
        let last = Offset::new(offsets.end.get() - 1);
        let mut is_malformed = false;
        store.visit(self.offset_key(offsets.start)..=self.offset_key(last), &mut |_, value| {
            let row = Row::decode(value);
            is_malformed = row.is_none();
            row.is_some_and(&mut visitor)
        })?;
        if is_malformed { Err(self.malformed()) } else { Ok(()) }
    }

    /// Visits the records within `positions` in their order, until the visitor returns false. The visitor also gets
    /// each record's encoded [`Source`], which is empty if it has none.
    pub(super) fn visit_times(
        &self,
        store: &dyn StateStore,
        order: Order,
        positions: Range<DuePosition>,
        visitor: impl FnMut(DuePosition, &[u8]) -> bool,
    ) -> Result<(), StateError> {
        self.walk_times(store, order, positions, false, visitor)
    }

    /// Like [`Self::visit_times`] for due times, from the last record to the first.
    pub(super) fn visit_times_backward(
        &self,
        store: &dyn StateStore,
        positions: Range<DuePosition>,
        visitor: impl FnMut(DuePosition, &[u8]) -> bool,
    ) -> Result<(), StateError> {
        self.walk_times(store, Order::Due, positions, true, visitor)
    }

    fn walk_times(
        &self,
        store: &dyn StateStore,
        order: Order,
        positions: Range<DuePosition>,
        is_backward: bool,
        mut visitor: impl FnMut(DuePosition, &[u8]) -> bool,
    ) -> Result<(), StateError> {
        if positions.is_empty() {
            return Ok(());
        }

        let mut is_malformed = false;
        let mut visit = |key: &[u8], value: &[u8]| {
            let position = position_in(key);
            is_malformed = position.is_none();
            // The store's ranges include their end.
            position.is_some_and(|position| position == positions.end || visitor(position, value))
        };
        let keys = self.time_key(order, positions.start)..=self.time_key(order, positions.end);
        if is_backward {
            store.visit_backward(keys, &mut visit)?;
        } else {
            store.visit(keys, &mut visit)?;
        }
        if is_malformed { Err(self.malformed()) } else { Ok(()) }
    }

    /// All rows of a record.
    fn pairs(&self, row: &Row, source: Option<Source>) -> Vec<Pair> {
        let mut encoded_source = Vec::new();
        if let Some(source) = source {
            source.encode(&mut encoded_source);
        }

        let mut pairs = vec![(self.offset_key(row.offset), row.encode())];
        pairs.extend(row.key.map(|hash| (self.key(BY_KEY, &hash.to_be_bytes()), row.encode())));
        for (order, time_ms) in [(Order::Due, row.due_ms), (Order::Expiry, row.expires_ms)] {
            let position = time_ms.map(|due_ms| DuePosition { due_ms, offset: row.offset });
            pairs.extend(position.map(|position| (self.time_key(order, position), encoded_source.clone())));
        }
        pairs
    }

    fn key(&self, kind: u8, rest: &[u8]) -> Vec<u8> {
        let mut key = group_key(DUE_ROW, self.group);
        key.extend(self.partition.to_be_bytes());
        key.push(kind);
        key.extend_from_slice(rest);
        key
    }

    fn offset_key(&self, offset: Offset) -> Vec<u8> {
        self.key(BY_OFFSET, &offset.get().to_be_bytes())
    }

    /// With its sign bit flipped, a negative time sorts first.
    fn time_key(&self, order: Order, position: DuePosition) -> Vec<u8> {
        let time = (position.due_ms ^ i64::MIN).to_be_bytes();
        self.key(order as u8, [time, position.offset.get().to_be_bytes()].as_flattened())
    }

    fn all_keys(&self) -> RangeInclusive<Vec<u8>> {
        self.key(0, &[])..=self.key(u8::MAX, &[])
    }

    fn malformed(&self) -> StateError {
        let error = StateError(format!("the due index of group {} has a malformed row", self.group));
        self.store.report_lost(&error.0);
        error
    }
}

fn position_in(key: &[u8]) -> Option<DuePosition> {
    let (rest, offset) = key.split_last_chunk::<8>()?;
    let due_ms = i64::from_be_bytes(*rest.last_chunk::<8>()?) ^ i64::MIN;
    Some(DuePosition { due_ms, offset: Offset::new(u64::from_be_bytes(*offset)) })
}
