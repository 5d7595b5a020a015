//! The log of a partition with a Raft group of its own. Each entry is the partition's, and the Raft log's marks and
//! times find it.
//!
//! A mark is normally an offset, but a rejected entry leaves the marks too high for a while. A search by mark then finds
//! an earlier entry.
//!
//! Invariant: the rejected entries are listed before the log is read, because the state machine forgets them once they
//! are purged.

mod retention;

use std::{ops::Range, sync::Arc};

use busbar_machine::partition::{EntryHead, SetMachine};
use busbar_proto::{LogIndex, Offset, Reason, Refusal};
use busbar_storage::ReadError;

use self::retention::Cache;
use super::{Cursor, OnMissing, PinLimits, PinPlan, Read, Selection, bounds, has_record, runs, unreadable};
use crate::raft::{Group, group::StoredEntry};

pub(super) struct OwnLog {
    group: Arc<Group<SetMachine>>,
    retention: Cache,
}

/// A consistent view of the applied state. Installing a checkpoint replaces that state atomically but changes the log
/// only afterwards. In between, the log may hold entries that were never committed.
struct View {
    bounds: (Offset, Offset),
    /// Entries below this index are committed.
    end: LogIndex,
    /// The rejected entries from some index on.
    rejected_entries: Vec<LogIndex>,
}

impl View {
    fn is_valid(&self, index: LogIndex) -> bool {
        !self.rejected_entries.contains(&index)
    }

    fn valid(&self, mut entries: Vec<StoredEntry>) -> Vec<StoredEntry> {
        entries.retain(|entry| self.is_valid(entry.index));
        entries
    }
}

impl OwnLog {
    pub(super) fn new(group: Arc<Group<SetMachine>>) -> Self {
        Self { group, retention: Cache::default() }
    }

    /// The index after the last applied entry.
    pub(super) fn end(&self) -> LogIndex {
        self.group.machine().applied().at.index.next()
    }

    fn bounds(&self) -> (Offset, Offset) {
        bounds(&self.group, None)
    }

    /// The view for a read from the entry `from` on.
    fn view(&self, from: LogIndex) -> View {
        // Read this before the state machine, which can then be ahead of it but never behind.
        let end = self.end();
        let set = self.group.machine().read();
        let machine = set.partition(None);
        let rejected_entries = machine.rejected_entries_from(from).collect();
        View { bounds: (machine.local_start(), machine.high_watermark()), end, rejected_entries }
    }

    /// Reads the selected batches from the cursor on, and counts the bytes from disk as `history_bytes`.
    ///
    /// The loop repeats for entries that don't advance the offset, and if retention overtakes the read. In that case it
    /// ends in `has_record`, which fails for an offset below the log start.
    pub(super) async fn read(&self, from: &mut Cursor, selection: Selection<'_>) -> Result<Read, Refusal> {
        let mut history_bytes = 0;
        loop {
            let view = self.view(from.index.unwrap_or_default());
            if !has_record(from.offset, view.bounds)? {
                return Ok(Read { history_bytes, ..Read::empty(from.clone()) });
            }

            let index = match from.index {
                Some(index) => index,
                None => {
                    let found = self.entry_at(from.offset).await;
                    if from.offset < self.bounds().0 {
                        continue; // retention removed the offset meanwhile, so the search result is wrong
                    }
                    found.map_err(|error| unreadable(&error))?.ok_or_else(|| missing(from.offset))?
                }
            };

            let is_cached = self.group.log().is_cached(index.get());
            let read = self.group.read_records_in_order(index, view.end, selection.max_bytes, &mut from.reader).await;
            let (entries, read_end) = match read {
                Ok(read) => read,
                Err(ReadError::Purged { .. }) => {
                    // The log start passed this position between the check and the read. Check again.
                    from.index = None;
                    tokio::task::yield_now().await;
                    continue;
                }
                Err(error) => return Err(unreadable(&error)),
            };

            if !is_cached {
                history_bytes += entries.iter().map(|entry| entry.body.len() as u64).sum::<u64>();
            }

            let mut read = runs::collect(&view.valid(entries), from.offset, selection)?;
            // `collect` names the next entry only if it has stopped early. Otherwise all of `entries` are used up.
            let next_index = read.next.index.unwrap_or(read_end);
            read.next.index = Some(next_index);
            read.next.reader = from.reader;

            let has_passed_records = read.next.offset > from.offset;
            let can_read_further = next_index > index;
            if has_passed_records || !can_read_further {
                return Ok(Read { history_bytes, ..read });
            }
            *from = read.next;
        }
    }

    /// Plans to pin the entries from the cursor up to the next rejected one. An ordinary read must have found the first.
    pub(super) fn plan_pinning(&self, from: &Cursor, limits: PinLimits) -> Option<PinPlan> {
        let first = from.index?;
        let pinner = self.group.log().pinner(first.get())?;
        let view = self.view(first);
        has_record(from.offset, view.bounds).ok()?;

        let end = view.rejected_entries.into_iter().fold(view.end, LogIndex::min);
        Some(PinPlan::of_entries(pinner, from.offset, first..end, limits))
    }

    pub(super) async fn read_by_time(
        &self,
        indexes: &mut Range<LogIndex>,
        min_ms: i64,
        missing: OnMissing,
        max_bytes: usize,
    ) -> Result<Vec<StoredEntry>, ReadError> {
        let read = self.read_next_by_time(indexes, min_ms, max_bytes).await;
        if let Err(ReadError::Corrupt { index, .. }) = read
            && let Some(next) = self.entry_after_damage(LogIndex::new(index), missing).await
            && next > indexes.start
        {
            indexes.start = next.min(indexes.end);
            return Ok(Vec::new());
        }
        read
    }

    /// Where a search by time may go on after it has failed at the entry `damaged`. A log is purged only up to a
    /// checkpoint, so damage can remain long after its records are deleted.
    async fn entry_after_damage(&self, damaged: LogIndex, missing: OnMissing) -> Option<LogIndex> {
        if let Some(passed) = missing.passed_entries(self.group.log()).iter().find(|it| it.contains(&damaged.get())) {
            return Some(LogIndex::new(passed.end));
        }

        let view = self.view(damaged);
        let (local_start, high_watermark) = view.bounds;
        if local_start == high_watermark {
            return Some(view.end);
        }
        self.entry_at(local_start).await.ok()?
    }

    async fn read_next_by_time(
        &self,
        indexes: &mut Range<LogIndex>,
        min_ms: i64,
        max_bytes: usize,
    ) -> Result<Vec<StoredEntry>, ReadError> {
        let found = self.group.log().find_time_from(indexes.start.get(), min_ms).await?.map(LogIndex::new);
        let Some(found) = found.filter(|&found| found < indexes.end) else {
            indexes.start = indexes.end;
            return Ok(Vec::new());
        };

        let view = self.view(found);
        let (entries, next) = match self.group.read_records_to(found, indexes.end, max_bytes).await {
            Err(ReadError::Purged { first }) => (Vec::new(), LogIndex::new(first)),
            read => read?,
        };

        indexes.start = next.max(found.next());
        Ok(view.valid(entries))
    }

    pub(super) async fn first_offset_from(&self, mut from: LogIndex) -> Result<Offset, ReadError> {
        loop {
            // The high watermark must not be ahead of the view, or a record would be skipped. The state machine's can
            // be ahead, so it comes from the applied mark, which is read first.
            let high_watermark = Offset::new(self.group.machine().applied().mark);
            let view = self.view(from);

            // Read one entry at a time; the first one is usually enough.
            let (entries, next) = self.group.read_records_to(from, view.end, 1).await?;
            let first_offset = |entry: &StoredEntry| match EntryHead::decode(&entry.head) {
                Ok(EntryHead::Batches { batches, .. }) => batches.first().map(|batch| batch.base_offset),
                _ => None,
            };

            if let Some(offset) = view.valid(entries).iter().find_map(first_offset) {
                return Ok(offset);
            }
            if next <= from {
                return Ok(high_watermark);
            }
            from = next;
        }
    }

    /// The first log entry that may hold the record at `offset` or a later one, or `None`.
    ///
    /// Earlier damage is not an error if it can't contain `offset` or anything later. Such damage may never be
    /// repaired, because retention removes the other copies. Offsets have no gaps, so the first record after the damage
    /// decides.
    async fn entry_at(&self, offset: Offset) -> Result<Option<LogIndex>, ReadError> {
        let log = self.group.log();
        let damage = match log.find_mark(offset.get()).await {
            Err(damage @ ReadError::Corrupt { .. }) => damage,
            found => return Ok(found?.map(LogIndex::new)),
        };

        let Some(after_damage) = log.find_mark_past_damage(offset.get()).await?.map(LogIndex::new) else {
            return Err(damage);
        };

        match self.first_offset_from(after_damage).await {
            Ok(first) if first <= offset => Ok(Some(after_damage)),
            _ => Err(damage),
        }
    }
}

fn missing(offset: Offset) -> Refusal {
    Refusal::new(Reason::Internal, format!("offset {offset} is below the high watermark but not in the log"))
}
