//! Where a partition's log should begin: what [`busbar_machine::retention`] decides on, taken from the log. Only a leader asks.
//!
//! The log knows its segments by its marks. Those are offsets, but for a while after void entries, which leave them too high:
//! records that came since lie below the mark that a segment ends with, and must not go with it.
//!
//! How old records are is their leaders' word, who note when they take them. What records say of their own time is their producers'
//! and may be anything: history that is brought in must not go at once, nor one wrong clock keep all behind it for ever.

use std::time::Duration;

use busbar_machine::{
    partition::EntryHead,
    retention::{self, Segment},
};
use busbar_proto::{LogIndex, Offset};
use busbar_storage::{ReadError, SegmentInfo};

use super::Replica;

/// How long a log is asked how old it is. Where there is much to go, the next look takes the rest.
const DATE_MAX: Duration = Duration::from_secs(2);
/// When the records of a segment without any were taken.
const NO_RECORDS: i64 = i64::MIN;

impl Replica {
    /// The new log start, or `None` when nothing has to go.
    pub async fn new_log_start(&self, now_ms: i64) -> Option<Offset> {
        let limits = self.config().retention();
        if limits.bytes.is_none() && limits.ms.is_none() {
            return None;
        }
        let log = self.group().log();
        let (log_start, _) = self.bounds();
        let found = log.segments().await;
        let mut segments: Vec<Segment> = found.iter().map(segment).collect();
        if let Some(keep_ms) = limits.ms {
            // What it has not come to by then counts as young.
            let _ = tokio::time::timeout(DATE_MAX, self.date(&found, &mut segments, now_ms, keep_ms)).await;
        }
        let mark = retention::new_log_start(log_start, &segments, log.size_bytes(), now_ms, limits)?;
        let last = found.iter().find(|segment| segment.last_mark >= mark.get())?.last_index;
        let start = match self.stored_from(LogIndex::new(last + 1)).await {
            Ok(start) => start,
            Err(ReadError::Io { .. }) => return None, // the next look may find the disk as it was
            // What is damaged must not hold up retention: then the mark has to do, where it can't be too high.
            Err(_) if !self.has_void_before(last + 1) => mark,
            Err(_) => return None,
        };
        (start > log_start).then_some(start)
    }

    fn has_void_before(&self, index: u64) -> bool {
        self.group().shared().read().rejected_entries().any(|void| void.get() < index)
    }

    /// Says of each closed segment when its last records were taken, up to the first one that is not old enough: what follows is
    /// younger. One that can't be read is no older than the next one that has records. Whenever it is cancelled, what it has said
    /// is right.
    async fn date(&self, found: &[SegmentInfo], segments: &mut [Segment], now_ms: i64, keep_ms: u64) {
        segments.iter_mut().for_each(|segment| segment.last_time_ms = i64::MAX);
        let mut undated = 0;
        for at in (0..segments.len()).take_while(|at| found[*at].sealed) {
            let Some(taken_ms) = self.taken_at(&found[at]).await else { continue };
            if taken_ms == NO_RECORDS && undated < at {
                continue;
            }
            segments[undated..=at].iter_mut().for_each(|segment| segment.last_time_ms = taken_ms);
            undated = at + 1;
            if i128::from(now_ms) - i128::from(taken_ms) <= i128::from(keep_ms) {
                return;
            }
        }
    }

    /// When the last records of a closed segment were taken, by their leader's clock; `None` when that can't be read.
    async fn taken_at(&self, segment: &SegmentInfo) -> Option<i64> {
        let known = self.last_dated.lock().filter(|(last_index, _)| *last_index == segment.last_index);
        if let Some((_, taken_ms)) = known {
            return Some(taken_ms);
        }
        let mut taken_ms = NO_RECORDS;
        for index in (segment.first_index..=segment.last_index).rev() {
            let head = self.group().head_at(LogIndex::new(index)).await.ok()?;
            if let Some(Ok(EntryHead::Batches { stamped_ms, .. })) = head.as_deref().map(EntryHead::decode) {
                taken_ms = stamped_ms;
                break;
            }
        }
        *self.last_dated.lock() = Some((segment.last_index, taken_ms));
        Some(taken_ms)
    }

    /// The first log entry that may have a record from the log start on; `None` when there is none. All before it can go.
    pub async fn first_needed(&self) -> Result<Option<LogIndex>, ReadError> {
        let (log_start, high_watermark) = self.bounds();
        let log = self.group().log();
        let Some(mut first) = self.entry_at(log_start).await?.map(LogIndex::get) else { return Ok(None) };
        if log.state().last_mark > Some(high_watermark.get()) {
            // Marks may be too high: what follows a segment tells whether all of its records are gone.
            let known = first;
            let behind = log.segments().await.into_iter().skip_while(|segment| segment.last_index < known);
            for segment in behind.take_while(|segment| segment.sealed) {
                if self.stored_from(LogIndex::new(segment.last_index + 1)).await? > log_start {
                    break;
                }
                first = first.max(segment.last_index + 1);
            }
        }
        Ok(Some(LogIndex::new(first)))
    }

    /// The first log entry that may have the record at `offset` or a later one; `None` when there is none.
    ///
    /// Damage that lies before it is no error if nothing from `offset` on can be in it: of what retention has removed
    /// everywhere else no copy comes any more. Offsets have no gaps, so the first record behind the damage tells.
    pub(super) async fn entry_at(&self, offset: Offset) -> Result<Option<LogIndex>, ReadError> {
        let log = self.group().log();
        let damage = match log.find_mark(offset.get()).await {
            Err(damage @ ReadError::Corrupt { .. }) => damage,
            found => return Ok(found?.map(LogIndex::new)),
        };
        let Some(behind) = log.find_mark_past_damage(offset.get()).await?.map(LogIndex::new) else {
            return Err(damage);
        };
        match self.stored_from(behind).await {
            Ok(first) if first <= offset => Ok(Some(behind)),
            _ => Err(damage),
        }
    }

    /// The offset of the first record in or behind a log entry; the high watermark if there is none.
    pub(super) async fn stored_from(&self, mut from: LogIndex) -> Result<Offset, ReadError> {
        loop {
            // Before the log is looked at: a record that comes meanwhile is not among what was found.
            let end = self.bounds().1;
            // One entry at a time, as a rule the only one.
            let (entries, next) = self.group().read_records(from, 1).await?;
            let stored = entries.iter().filter(|entry| !self.group().shared().read().is_rejected(entry.index));
            let mut offsets = stored.filter_map(|entry| match EntryHead::decode(&entry.head) {
                Ok(EntryHead::Batches { batches, .. }) => batches.first().map(|batch| batch.base_offset),
                _ => None,
            });
            if let Some(offset) = offsets.next() {
                return Ok(offset);
            }
            if next <= from {
                return Ok(end);
            }
            from = next;
        }
    }
}

fn segment(found: &SegmentInfo) -> Segment {
    Segment {
        first_offset: Offset::new(found.first_mark),
        next_offset: Offset::new(found.last_mark),
        bytes: found.bytes,
        last_time_ms: found.last_time_ms,
        sealed: found.sealed,
    }
}
