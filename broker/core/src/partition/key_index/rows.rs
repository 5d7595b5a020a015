//! The stored rows of one group's key index. All numbers are big-endian.
//!
//! ```text
//!   'r' group hash partition !offset    kind [place]                   a record; a key's newest comes first
//!   'r' group hash partition 0          kind offset [place]            a key's last record, in a compacted topic
//!   'm' group                           the manifest, which is written atomically with its rows
//!   'd' group, 'e' group                deleted rows wait for their erasure; that erasure has begun
//! ```
//! The kind is 0 for a value, 1 for a tombstone, or 2 and a time for a value whose key expires.
//! A record costs one row, and the search for a key's last record is one seek behind a Bloom filter.

use std::{
    ops::{Range, RangeInclusive},
    sync::Arc,
};

use busbar_machine::partition::erasure::Unwanted;
use busbar_proto::{GroupId, LogIndex, LogPosition, Offset, compaction::KeyHash};

use super::{
    place::{Located, Place},
    store::{OpenStore, WritePermit},
    tail::Chunk,
};
use crate::env::{
    StateError, StateStore,
    state::{INDEX_PREFIX_BYTES, Pair},
};

const RECORD: u8 = b'r';
pub(super) const MANIFEST: u8 = b'm';
pub(in crate::partition) const DELETED: u8 = b'd';
pub(super) const ERASING: u8 = b'e';
/// The rows of the group's due indexes.
pub(in crate::partition) const DUE_ROW: u8 = b't';
/// The group has a due index, or needs one.
pub(in crate::partition) const HAS_DUE_INDEX: u8 = b's';
/// An index with another format is built again.
const FORMAT: u64 = 1;
const VALUE: u8 = 0;
const TOMBSTONE: u8 = 1;
const EXPIRING_VALUE: u8 = 2;
const GROUP_BYTES: usize = 9;
const KEY_BYTES: usize = INDEX_PREFIX_BYTES + 8;
/// About what a row takes on the disk.
pub(super) const ROW_BYTES: u64 = 60;
/// Enough for most values.
const VALUE_BYTES: usize = 32;
/// The rows that one step of a sweep looks at, during which no index of the node is written.
const SWEEP_ROWS: usize = 16 << 10;

/// A record's key within a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Key {
    pub(super) hash: KeyHash,
    /// The partition's position in its group.
    pub(super) partition: u32,
}

/// One record.
#[derive(Clone, Copy, Debug)]
pub(super) struct Row {
    pub(super) key: Key,
    pub(super) offset: Offset,
    pub(super) is_tombstone: bool,
    /// When the key expires, in milliseconds since the Unix epoch. A tombstone has no such time.
    pub(super) expires_ms: Option<i64>,
    pub(super) place: Option<Place>,
}

impl Row {
    pub(super) fn found(self) -> Found {
        Found { offset: self.offset, is_tombstone: self.is_tombstone, expires_ms: self.expires_ms, place: self.place }
    }
}

/// What a row says of its record.
#[derive(Clone, Copy, Debug)]
pub(super) struct Found {
    pub(super) offset: Offset,
    pub(super) is_tombstone: bool,
    /// When the key expires, in milliseconds since the Unix epoch. A tombstone has no such time.
    pub(super) expires_ms: Option<i64>,
    place: Option<Place>,
}

impl Found {
    pub(super) fn located(self) -> Located {
        Located { offset: self.offset, place: self.place }
    }
}

/// How much of the log the rows cover.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Manifest {
    /// The last entry that may have rows, by which the log confirms the index. `None` if none was read.
    pub(super) at: Option<LogPosition>,
    /// All entries below this one have their rows.
    pub(super) next: LogIndex,
    /// The number of records that the group had at `next`.
    pub(super) mark: u64,
    /// For each partition, the offset after its last batch below `next`.
    pub(super) ends: Vec<Offset>,
}

/// Access to one group's rows. Cheap to clone. All methods are cancel safe.
#[derive(Clone)]
pub(super) struct Rows {
    pub(super) store: Arc<OpenStore>,
    pub(super) group: GroupId,
    pub(super) is_compacted: bool,
}

impl Rows {
    /// The stored manifest; `None` if there is none, or it is of another format or for other rows.
    pub(super) async fn manifest(&self) -> Result<Option<Manifest>, StateError> {
        let key = group_key(MANIFEST, self.group);
        let value = self.store.run(move |store| store.get(&key)).await?.unwrap_or_default();
        let (numbers, _) = value.as_chunks::<8>();
        let numbers: Vec<u64> = numbers.iter().map(|bytes| u64::from_be_bytes(*bytes)).collect();
        let [FORMAT, is_compacted, term, index, next, mark, ref ends @ ..] = numbers[..] else { return Ok(None) };

        let at = Some(LogPosition::new(term, index));
        let ends = ends.iter().copied().map(Offset::new).collect();
        let manifest = Manifest { at, next: LogIndex::new(next), mark, ends };
        Ok((is_compacted == u64::from(self.is_compacted)).then_some(manifest))
    }

    /// Stores a chunk with the manifest that covers it.
    pub(super) async fn append(&self, chunk: Arc<Chunk>, manifest: &Manifest) -> Result<(), StateError> {
        let Some(at) = manifest.at else { return Ok(()) };
        let head =
            [FORMAT, self.is_compacted.into(), at.term.get(), at.index.get(), manifest.next.get(), manifest.mark];
        let numbers = head.into_iter().chain(manifest.ends.iter().map(|end| end.get()));
        let manifest: Pair = (group_key(MANIFEST, self.group), numbers.flat_map(u64::to_be_bytes).collect());

        let this = self.clone();
        let permit = self.store.write_permit().await;
        let write = self.store.write(permit, move |store| {
            let mut rows: Vec<Row> = chunk.rows(this.is_compacted).collect();
            rows.sort_unstable_by_key(|row| (row.key, !row.offset.get()));
            let pairs: Vec<Pair> = rows.into_iter().map(|row| this.encode(row)).chain([manifest]).collect();
            store.write(&pairs, &[])
        });
        write.await
    }

    /// The last record of each key below `end`. A compacted topic has only a key's very last one, which may be later.
    pub(super) async fn last(&self, keys: Vec<Key>, end: Offset) -> Result<Vec<Option<Found>>, StateError> {
        let this = self.clone();
        let last = move |store: &dyn StateStore, key| {
            let found = this.find(store, key, Offset::ZERO..end, |_| true, 1, true)?;
            Ok(found.first().copied())
        };
        self.store.run(move |store| keys.into_iter().map(|key| last(store, key)).collect()).await
    }

    /// The first `limit` records of a key within `offsets`, without the `unwanted` offsets. Not for compacted topics.
    pub(super) async fn history(
        &self,
        key: Key,
        offsets: Range<Offset>,
        unwanted: Unwanted,
        limit: usize,
        newest_first: bool,
    ) -> Result<Vec<Found>, StateError> {
        let this = self.clone();
        let is_shown = move |offset| !unwanted.has(offset, None);
        self.store.run(move |store| this.find(store, key, offsets, is_shown, limit, newest_first)).await
    }

    fn find(
        &self,
        store: &dyn StateStore,
        key: Key,
        offsets: Range<Offset>,
        is_shown: impl Fn(Offset) -> bool,
        limit: usize,
        newest_first: bool,
    ) -> Result<Vec<Found>, StateError> {
        if offsets.is_empty() || limit == 0 {
            return Ok(Vec::new());
        }

        let range = self.row_key(key, Offset::new(offsets.end.get() - 1))..=self.row_key(key, offsets.start);
        let mut found = Vec::new();
        let visitor = &mut |key: &[u8], value: &[u8]| {
            let row = decode(key, value);
            if row.is_none_or(|(_, row)| is_shown(row.offset)) {
                found.push(row);
            }
            found.len() < limit
        };
        if newest_first {
            store.visit(range, visitor)?;
        } else {
            store.visit_backward(range, visitor)?;
        }
        found.into_iter().map(|row| row.map(|(_, found)| found).ok_or_else(|| self.malformed())).collect()
    }

    /// Deletes the dead rows among some from the store's key `from` on, and returns where to go on. `retained` has each
    /// partition's offsets. In a compacted topic, the tombstones among these are dead too: no row also means absent.
    /// `erased` has what an erasure removes from each partition, or is empty.
    pub(super) async fn sweep(
        &self,
        permit: WritePermit,
        from: Option<Vec<u8>>,
        retained: Arc<[Range<Offset>]>,
        erased: Arc<[Unwanted]>,
    ) -> Result<Option<Vec<u8>>, StateError> {
        let this = self.clone();
        let (first, last) = records_of(self.group, 0..=u8::MAX).into_inner();
        let write = self.store.write(permit, move |store| {
            let mut dead = Vec::new();
            let mut seen = 0;
            let mut next = None;
            let mut is_malformed = false;
            store.visit(from.unwrap_or(first)..=last, &mut |key, value| {
                seen += 1;
                if seen > SWEEP_ROWS {
                    next = Some(key.to_vec());
                    return false;
                }

                let Some((partition, row)) = decode(key, value).filter(|(at, _)| *at < retained.len()) else {
                    is_malformed = true;
                    return false;
                };
                let retained = &retained[partition];
                let is_absent = this.is_compacted && row.is_tombstone && row.offset < retained.end;
                let is_erased = erased.get(partition).is_some_and(|it| it.has(row.offset, hash_of(key)));
                if row.offset < retained.start || is_absent || is_erased {
                    dead.push(key.to_vec()..=key.to_vec());
                }
                true
            })?;

            if is_malformed {
                return Err(this.malformed());
            }
            if !dead.is_empty() {
                store.write(&[(group_key(DELETED, this.group), Vec::new())], &dead)?;
            }
            Ok(next)
        });
        write.await
    }

    /// Has the next erasure rewrite the rows.
    pub(super) async fn note_deletion(&self) -> Result<(), StateError> {
        self.store.mark(DELETED, self.group).await
    }

    pub(super) async fn size_bytes(&self) -> Result<u64, StateError> {
        let range = records_of(self.group, 0..=u8::MAX);
        self.store.run(move |store| store.size_bytes(range)).await
    }

    fn row_key(&self, key: Key, offset: Offset) -> Vec<u8> {
        let suffix = if self.is_compacted { 0 } else { !offset.get() };
        let mut out = Vec::with_capacity(KEY_BYTES);
        out.push(RECORD);
        out.extend_from_slice(&self.group.get().to_be_bytes());
        out.extend_from_slice(&key.hash.get().to_be_bytes());
        out.extend_from_slice(&key.partition.to_be_bytes());
        out.extend_from_slice(&suffix.to_be_bytes());
        out
    }

    fn encode(&self, row: Row) -> Pair {
        let mut value = Vec::with_capacity(VALUE_BYTES);
        match row.expires_ms {
            Some(expires_ms) => {
                value.push(EXPIRING_VALUE);
                value.extend_from_slice(&expires_ms.to_be_bytes());
            }
            None => value.push(if row.is_tombstone { TOMBSTONE } else { VALUE }),
        }
        if self.is_compacted {
            value.extend_from_slice(&row.offset.get().to_be_bytes());
        }
        if let Some(place) = row.place {
            place.encode(&mut value);
        }
        (self.row_key(row.key, row.offset), value)
    }

    fn malformed(&self) -> StateError {
        let error = StateError(format!("the key index of group {} has a malformed row", self.group));
        self.store.report_lost(&error.0);
        error
    }
}

/// The position of a row's partition, and its record.
fn decode(key: &[u8], value: &[u8]) -> Option<(usize, Found)> {
    let (prefix, suffix) = key.split_last_chunk::<8>().filter(|_| key.len() == KEY_BYTES)?;
    let partition = u32::from_be_bytes(*prefix.last_chunk::<4>()?) as usize;
    let (&kind, rest) = value.split_first()?;
    let (expires_ms, rest) = match kind {
        VALUE | TOMBSTONE => (None, rest),
        EXPIRING_VALUE => rest.split_first_chunk::<8>().map(|(time, rest)| (Some(i64::from_be_bytes(*time)), rest))?,
        _ => return None,
    };
    let (offset, place) = match u64::from_be_bytes(*suffix) {
        0 => rest.split_first_chunk::<8>().map(|(offset, place)| (u64::from_be_bytes(*offset), place))?,
        inverted => (!inverted, rest),
    };
    let place = if place.is_empty() { None } else { Some(Place::decode(place)?) };
    Some((partition, Found { offset: Offset::new(offset), is_tombstone: kind == TOMBSTONE, expires_ms, place }))
}

fn hash_of(row_key: &[u8]) -> Option<KeyHash> {
    Some(KeyHash::new(u128::from_be_bytes(*row_key.get(GROUP_BYTES..)?.first_chunk()?)))
}

pub(in crate::partition) fn group_key(kind: u8, group: GroupId) -> Vec<u8> {
    [&[kind][..], &group.get().to_be_bytes()].concat()
}

/// The keys of a kind that each group has at most one of.
pub(super) fn keys_of_kind(kind: u8) -> RangeInclusive<Vec<u8>> {
    group_key(kind, GroupId::new(0))..=group_key(kind, GroupId::new(u64::MAX))
}

/// The groups that have a key of such a kind.
pub(super) fn groups_with(store: &dyn StateStore, kind: u8) -> Result<Vec<GroupId>, StateError> {
    let pairs = store.scan(keys_of_kind(kind))?;
    Ok(pairs.iter().filter_map(|(key, _)| Some(GroupId::new(u64::from_be_bytes(*key.last_chunk::<8>()?)))).collect())
}

/// A group's rows whose hashes begin with one of these bytes.
pub(super) fn records_of(group: GroupId, first_bytes: RangeInclusive<u8>) -> RangeInclusive<Vec<u8>> {
    let start = group_key(RECORD, group);
    let rest = [u8::MAX; KEY_BYTES - GROUP_BYTES - 1];
    [&start[..], &[*first_bytes.start()]].concat()..=[&start[..], &[*first_bytes.end()], &rest].concat()
}

/// The rows of a group's due indexes. Each has a partition's position next, which is far below `u32::MAX`.
pub(super) fn due_rows_of(group: GroupId) -> RangeInclusive<Vec<u8>> {
    let start = group_key(DUE_ROW, group);
    let end = [&start[..], &[u8::MAX]].concat();
    start..=end
}

/// Deletes a group's due indexes. Blocks.
pub(super) fn delete_due_indexes(store: &dyn StateStore, group: GroupId) -> Result<(), StateError> {
    let mark = group_key(HAS_DUE_INDEX, group);
    if store.get(&mark)?.is_none() {
        return Ok(());
    }
    store.write(&[(group_key(DELETED, group), Vec::new())], &[due_rows_of(group), mark.clone()..=mark])
}

/// Deletes a group's rows and manifest. Blocks.
pub(super) fn delete_all(store: &dyn StateStore, group: GroupId) -> Result<(), StateError> {
    let manifest = group_key(MANIFEST, group);
    if store.get(&manifest)?.is_none() {
        return Ok(());
    }
    let deletes = [records_of(group, 0..=u8::MAX), manifest.clone()..=manifest];
    store.write(&[(group_key(DELETED, group), Vec::new())], &deletes)
}
