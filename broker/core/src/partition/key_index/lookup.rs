//! Reads of a key index. A read takes the partition's high watermark, waits until the builder has reached it, and looks
//! in the tail and then in the store. Later rows are ignored, so the result is exact for that high watermark.

use std::{collections::BTreeMap, ops::Range};

use busbar_machine::partition::erasure::Unwanted;
use busbar_proto::{Offset, Refusal, compaction::KeyHash};

use super::{
    KeyIndex, applied_end,
    place::{Located, Place, SingleRecord},
    rows::{Found, Key, Row, Rows},
    tail::Tail,
    unavailable,
};
use crate::partition::Replica;

/// How often a read starts again because the stored rows have changed under it.
const ATTEMPTS_MAX: u32 = 16;

/// The versions of some keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lookup {
    /// The versions are exact for the records below this offset.
    pub as_of: Offset,
    /// The offset of each key's last record; `None` if the key is absent.
    pub versions: Vec<Option<Offset>>,
}

/// The last record of a key that is not absent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LastValue {
    /// Where the record is.
    pub record: Located,
    /// When the key expires, in milliseconds since the Unix epoch. It stays in the index until it has a tombstone.
    pub expires_ms: Option<i64>,
}

/// [`Lookup::as_of`], and the value of each key that is not absent.
type LastValues = (Offset, Vec<Option<LastValue>>);

/// The key index of one partition on this node.
#[derive(Clone, Copy)]
pub struct PartitionKeys<'a> {
    index: &'a KeyIndex,
    replica: &'a Replica,
    /// The partition's position in its set.
    position: usize,
}

/// The moment that a read is about.
struct Snapshot {
    retained: Range<Offset>,
    rows: Rows,
    generation: u64,
}

impl<'a> PartitionKeys<'a> {
    pub(in crate::partition) fn new(index: &'a KeyIndex, replica: &'a Replica, position: usize) -> Self {
        Self { index, replica, position }
    }

    /// The versions of `keys`, once the index has all that this replica had applied at the call. Cancel safe.
    ///
    /// # Errors
    /// `KEY_INDEX_UNAVAILABLE`, after at most a few seconds.
    pub async fn lookup(&self, keys: &[KeyHash]) -> Result<Lookup, Refusal> {
        let (as_of, records) = self.locate(keys).await?;
        Ok(Lookup { as_of, versions: records.into_iter().map(|record| Some(record?.offset)).collect() })
    }

    /// Like [`Self::lookup`], with the place of each record.
    pub(crate) async fn locate(&self, keys: &[KeyHash]) -> Result<(Offset, Vec<Option<Located>>), Refusal> {
        let (as_of, values) = self.values(keys).await?;
        Ok((as_of, values.into_iter().map(|value| Some(value?.record)).collect()))
    }

    /// Like [`Self::lookup`], with the place and the expiry of each record.
    ///
    /// # Errors
    /// `KEY_INDEX_UNAVAILABLE`.
    pub async fn values(&self, keys: &[KeyHash]) -> Result<LastValues, Refusal> {
        for _ in 0..ATTEMPTS_MAX {
            if let Some(found) = self.try_locate(keys).await? {
                return Ok(found);
            }
        }
        Err(unavailable("it changes too fast"))
    }

    /// The records that are retained and still at their places. Cancel safe.
    pub(crate) async fn read(&self, mut places: BTreeMap<Offset, Place>) -> Vec<(Offset, SingleRecord)> {
        let (log_start, _) = self.replica.bounds();
        self.replica.read_places(places.split_off(&log_start)).await
    }

    async fn try_locate(&self, keys: &[KeyHash]) -> Result<Option<LastValues>, Refusal> {
        let in_tail = |tail: &Tail, as_of: Offset| -> Vec<Option<Found>> {
            let last = |hash: &KeyHash| tail.newest_first(self.key(*hash)).find(|row| row.offset < as_of);
            keys.iter().map(last).map(|row| row.map(Row::found)).collect()
        };
        let Some((snapshot, mut found)) = self.read_tail(in_tail).await? else { return Ok(None) };
        let as_of = snapshot.retained.end;

        let missing = keys.iter().zip(&found).filter(|(_, row)| row.is_none());
        let missing: Vec<Key> = missing.map(|(hash, _)| self.key(*hash)).collect();
        if !missing.is_empty() {
            let stored = snapshot.rows.last(missing, as_of).await.map_err(unavailable)?;
            let is_overwritten = stored.iter().flatten().any(|row| row.offset >= as_of);
            if is_overwritten || !self.is_valid(&snapshot) {
                return Ok(None);
            }
            found.iter_mut().filter(|row| row.is_none()).zip(stored).for_each(|(row, stored)| *row = stored);
        }

        if let Some(unwanted) = self.replica.hidden() {
            for (hash, row) in keys.iter().zip(&mut found) {
                *row = row.filter(|row| !unwanted.has(row.offset, Some(*hash)));
            }
        }

        let is_present = |row: &Found| !row.is_tombstone && row.offset >= snapshot.retained.start;
        let value = |row: Found| LastValue { record: row.located(), expires_ms: row.expires_ms };
        Ok(Some((as_of, found.into_iter().map(|row| row.filter(is_present).map(value)).collect())))
    }

    /// At most `limit` of the key's retained records within `offsets`, tombstones included. A compacted topic has
    /// only the key's version. Waits as [`Self::lookup`] does. Cancel safe.
    ///
    /// # Errors
    /// `KEY_INDEX_UNAVAILABLE`.
    pub async fn history(
        &self,
        key: KeyHash,
        offsets: Range<Offset>,
        limit: usize,
        newest_first: bool,
    ) -> Result<Vec<Located>, Refusal> {
        for _ in 0..ATTEMPTS_MAX {
            let in_tail = |tail: &Tail, _: Offset| -> Vec<Located> {
                let rows = tail.newest_first(self.key(key)).filter(|row| offsets.contains(&row.offset));
                rows.map(|row| row.found().located()).collect()
            };
            let Some((snapshot, mut found)) = self.read_tail(in_tail).await? else { continue };
            if snapshot.rows.is_compacted {
                let (_, last) = self.locate(&[key]).await?;
                return Ok(last.into_iter().flatten().filter(|it| offsets.contains(&it.offset)).take(limit).collect());
            }

            let unwanted: Unwanted = self.replica.hidden().unwrap_or_default();
            let start = offsets.start.max(snapshot.retained.start).max(unwanted.key_start(key));
            let wanted = start..offsets.end.min(snapshot.retained.end);
            found.retain(|record| wanted.contains(&record.offset) && !unwanted.has(record.offset, None));
            let stored = snapshot.rows.history(self.key(key), wanted, unwanted, limit, newest_first).await;
            if !self.is_valid(&snapshot) {
                continue;
            }

            // A chunk that was stored meanwhile is in both.
            found.extend(stored.map_err(unavailable)?.into_iter().map(Found::located));
            found.sort_unstable_by_key(|record| record.offset);
            found.dedup_by_key(|record| record.offset);
            if newest_first {
                found.reverse();
            }
            found.truncate(limit);
            return Ok(found);
        }
        Err(unavailable("it changes too fast"))
    }

    /// Waits for the builder, and calls `read` with the tail and the high watermark. `None` if the caller must start
    /// again.
    async fn read_tail<T>(&self, read: impl FnOnce(&Tail, Offset) -> T) -> Result<Option<(Snapshot, T)>, Refusal> {
        let generation = self.index.tail.read().generation;
        let (end, retained) = {
            let machine = self.index.group.machine().read();
            let state = machine.partition(self.index.logs[self.position].slot());
            if state.local_start() > state.log_start() {
                return Err(unavailable("some records are only in the bucket"));
            }
            (applied_end(&machine), state.log_start()..state.high_watermark())
        };
        self.index.wait_until_indexed(end).await?;

        let tail = self.index.tail.read();
        let is_ready = tail.generation == generation && tail.manifest.next >= end;
        let Some(rows) = tail.stored.clone().filter(|_| is_ready) else { return Ok(None) };
        let found = read(&tail, retained.end);
        Ok(Some((Snapshot { retained, rows, generation }, found)))
    }

    fn is_valid(&self, snapshot: &Snapshot) -> bool {
        self.index.tail.read().generation == snapshot.generation
    }

    fn key(&self, hash: KeyHash) -> Key {
        Key { hash, partition: self.position as u32 }
    }
}
