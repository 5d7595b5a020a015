//! The retention of a partition with a Raft group of its own: collects the input of [`busbar_machine::retention`] from
//! the log.
//!
//! A rejected entry leaves the marks higher than the real offsets for a while.
//!
//! Records stored after a rejected entry can lie below the last mark of an earlier segment, and must not be removed
//! with that segment.

use std::time::Duration;

use busbar_machine::{
    partition::EntryHead,
    retention::{self, Appended, ExpirySearch, Segment},
};
use busbar_proto::{LogIndex, Offset};
use busbar_storage::{ReadError, SegmentInfo};
use parking_lot::Mutex;

use super::OwnLog;

/// Time limit for reading append times. If it is reached, the next retention pass removes the rest.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(2);
/// The search for an exact size goes back by this many entries at a time, and reads them in pieces of this size.
const STEP_ENTRIES: u64 = 1024;
const PIECE_BYTES: usize = 4 << 20;

/// What earlier passes have found, so that a pass in which nothing expires reads no file.
#[derive(Default)]
pub(super) struct Cache {
    /// The oldest entry that the last search kept.
    oldest_kept: Mutex<Option<Appended>>,
    /// A log start, and the first entry that it needs.
    first_needed: Mutex<Option<(Offset, LogIndex)>>,
    /// The last search for an exact size. A quota can stay full for long.
    exact_size: Mutex<Option<ExactSize>>,
}

#[derive(Clone, Copy)]
struct ExactSize {
    keep_bytes: u64,
    high_watermark: Offset,
    start: Offset,
}

impl OwnLog {
    /// The log start that keeps at least `keep_bytes`, by removing whole segments; `None` if none can go now.
    pub(in crate::partition::log) async fn start_by_size(&self, keep_bytes: u64) -> Option<Offset> {
        let log = self.group.log();
        let total_bytes = log.size_bytes();
        if total_bytes <= keep_bytes {
            return None;
        }

        let (log_start, _) = self.bounds();
        // A log at its limit is always somewhat above it, so each pass gets here, and lists only what might go.
        let mut left_bytes = total_bytes;
        let must_stay = move |segment: &SegmentInfo| {
            left_bytes = left_bytes.saturating_sub(segment.bytes);
            left_bytes < keep_bytes
        };
        let found = log.segments_until(must_stay).await;
        let segments: Vec<Segment> = found.iter().map(segment).collect();
        let mark = retention::start_by_size(log_start, &segments, log.size_bytes(), keep_bytes)?;

        // `mark` ends the last segment to remove, but may be too high. The first record after that segment is exact.
        let last_removed = found.iter().find(|segment| segment.last_mark >= mark.get())?;
        let first_kept_entry = last_removed.last_index + 1;
        let start = match self.first_offset_from(LogIndex::new(first_kept_entry)).await {
            Ok(start) => start,
            Err(ReadError::Io { .. }) => return None, // may be transient: the next pass retries
            // Damage must not block retention: fall back to the mark, provided it can't be too high.
            Err(_) if !self.has_rejected_before(first_kept_entry) => mark,
            Err(_) => return None,
        };
        (start > log_start).then_some(start)
    }

    /// Like [`Self::start_by_size`], but also removes entries of the oldest segment that must stay. That may read the
    /// whole segment.
    pub(in crate::partition::log) async fn start_by_exact_size(&self, keep_bytes: u64) -> Option<Offset> {
        let (log_start, high_watermark) = self.bounds();
        let known = *self.retention.exact_size.lock();
        let start = match known.filter(|it| it.keep_bytes == keep_bytes && it.high_watermark == high_watermark) {
            Some(known) => known.start,
            None => {
                // Damage must not block retention.
                let Ok(start) = self.find_exact_start(keep_bytes).await else {
                    return self.start_by_size(keep_bytes).await;
                };
                *self.retention.exact_size.lock() = Some(ExactSize { keep_bytes, high_watermark, start });
                start
            }
        };
        (start > log_start).then_some(start)
    }

    async fn find_exact_start(&self, keep_bytes: u64) -> Result<Offset, ReadError> {
        let (log_start, _) = self.bounds();
        let Some(first) = self.entry_at(log_start).await? else { return Ok(log_start) };
        let mut end = self.view(first).end.get();
        let mut missing_bytes = keep_bytes;

        // The segments that stay whole need no read.
        let mut newer_bytes = self.group.log().size_bytes();
        for segment in self.group.log().segments().await {
            newer_bytes = newer_bytes.saturating_sub(segment.bytes);
            if newer_bytes < keep_bytes {
                missing_bytes -= newer_bytes;
                end = end.min(segment.last_index + 1);
                break;
            }
        }

        while end > first.get() {
            let from = end.saturating_sub(STEP_ENTRIES).max(first.get());
            let sizes = self.entry_sizes(LogIndex::new(from), LogIndex::new(end)).await?;
            for (index, bytes) in sizes.into_iter().rev() {
                missing_bytes = missing_bytes.saturating_sub(bytes);
                if missing_bytes == 0 {
                    return self.first_offset_from(index).await;
                }
            }
            end = from;
        }
        Ok(log_start)
    }

    /// The bytes of the entries from the log start on.
    pub(in crate::partition::log) async fn retained_bytes(&self) -> Result<u64, ReadError> {
        let (log_start, high_watermark) = self.bounds();
        let first = self.entry_at(log_start).await?.filter(|_| log_start < high_watermark);
        let Some(first) = first else { return Ok(0) };

        // Only the segment in which the log starts is read. Without one, all entries are in the journal.
        let mut end = self.view(first).end.get();
        let mut later_bytes = 0;
        let mut left_bytes = self.group.log().size_bytes();
        for segment in self.group.log().segments().await {
            left_bytes = left_bytes.saturating_sub(segment.bytes);
            if segment.last_index >= first.get() {
                later_bytes = left_bytes;
                end = end.min(segment.last_index + 1);
                break;
            }
        }
        let sizes = self.entry_sizes(first, LogIndex::new(end)).await?;
        Ok(later_bytes + sizes.iter().map(|(_, bytes)| bytes).sum::<u64>())
    }

    /// The valid entries from `from` to before `end`, each with its bytes.
    async fn entry_sizes(&self, mut from: LogIndex, end: LogIndex) -> Result<Vec<(LogIndex, u64)>, ReadError> {
        let mut sizes = Vec::new();
        while from < end {
            let (entries, next) = self.group.read_records_to(from, end, PIECE_BYTES).await?;
            let valid = self.view(from).valid(entries);
            sizes.extend(valid.iter().map(|entry| (entry.index, (entry.head.len() + entry.body.len()) as u64)));
            if next <= from {
                break;
            }
            from = next;
        }
        Ok(sizes)
    }

    fn has_rejected_before(&self, index: u64) -> bool {
        self.group.machine().read().partition(None).rejected_entries().any(|rejected| rejected.get() < index)
    }

    /// The offset below which all records were appended before `before_ms`; `None` if that is the log start. A search
    /// that times out returns what it has confirmed so far.
    pub(in crate::partition::log) async fn start_by_age(&self, before_ms: i64) -> Option<Offset> {
        let (offsets, newest_ms) = {
            let set = self.group.machine().read();
            let machine = set.partition(None);
            (machine.local_start()..machine.high_watermark(), machine.log_time_ms())
        };

        if newest_ms < before_ms {
            return (!offsets.is_empty()).then_some(offsets.end);
        }

        let mut search = ExpirySearch::new(offsets.clone(), before_ms);
        let probes = async {
            while let Some(probe) = search.next_probe() {
                let found = self.appended(probe).await;
                search.record(found.as_ref());
                if let Some(kept) = found.filter(|found| found.time_ms >= before_ms) {
                    *self.retention.oldest_kept.lock() = Some(kept);
                }
            }
        };

        let _ = tokio::time::timeout(SEARCH_TIMEOUT, probes).await;
        Some(search.expired_below()).filter(|start| *start > offsets.start)
    }

    pub(in crate::partition::log) async fn oldest_time_ms(&self) -> Option<i64> {
        Some(self.appended(self.bounds().0).await?.time_ms)
    }

    /// The entry that holds the record at `offset`; `None` if it can't be read.
    async fn appended(&self, offset: Offset) -> Option<Appended> {
        let known = self.retention.oldest_kept.lock().clone().filter(|known| known.offsets.contains(&offset));
        if known.is_some() {
            return known;
        }

        // Usually this is the entry. If marks are too high, it is an earlier one.
        let first = self.entry_at(offset).await.ok()??;
        let view = self.view(first);
        for index in (first.get()..view.end.get()).map(LogIndex::new) {
            let head = self.group.head_at(index).await.ok()?;
            if let Some(Ok(EntryHead::Batches { stamped_ms, batches, .. })) = head.as_deref().map(EntryHead::decode)
                && let Some((first, last)) = batches.first().zip(batches.last())
                && last.next_offset() > offset
                && view.is_valid(index)
            {
                return Some(Appended { offsets: first.base_offset..last.next_offset(), time_ms: stamped_ms });
            }
        }
        None
    }

    pub(in crate::partition::log) async fn first_needed(
        &self,
        applied: LogIndex,
    ) -> Result<Option<LogIndex>, ReadError> {
        let (log_start, _) = self.bounds();
        let known = self.retention.first_needed.lock().filter(|(start, _)| *start == log_start);
        let first = match known {
            Some((_, first)) => Some(first),
            None => self.find_first_needed().await?,
        };
        // With marks that are too high, or an entry that is not applied, a later search may find a later entry.
        let is_final = |first: &LogIndex| *first <= applied && !self.has_rejected_before(u64::MAX);
        *self.retention.first_needed.lock() = first.filter(is_final).map(|first| (log_start, first));
        Ok(first)
    }

    /// The first entry that may hold a retained record, and so must not be purged; `None` if there is none.
    async fn find_first_needed(&self) -> Result<Option<LogIndex>, ReadError> {
        let (log_start, high_watermark) = self.bounds();
        let log = self.group.log();
        let Some(found_by_mark) = self.entry_at(log_start).await? else { return Ok(None) };
        let may_marks_be_high = log.state().last_mark.is_some_and(|mark| mark > high_watermark.get());
        if !may_marks_be_high {
            return Ok(Some(found_by_mark));
        }

        // The search may have found too early an entry. Skip each sealed segment whose records are all below the log
        // start, as the first offset after the segment shows.
        let mut first = found_by_mark.get();
        let segments = log.segments().await.into_iter().skip_while(|segment| segment.last_index < found_by_mark.get());
        for segment in segments.take_while(|segment| segment.sealed) {
            let entry_after = segment.last_index + 1;
            if self.first_offset_from(LogIndex::new(entry_after)).await? > log_start {
                break;
            }
            first = first.max(entry_after);
        }
        Ok(Some(LogIndex::new(first)))
    }
}

fn segment(found: &SegmentInfo) -> Segment {
    Segment { next_offset: Offset::new(found.last_mark), bytes: found.bytes, sealed: found.sealed }
}
