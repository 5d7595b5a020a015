//! Computes a partition's new log start: collects the input of [`busbar_machine::retention`] from the log. Only the
//! leader does this.
//!
//! The log indexes segments by marks. A mark is normally an offset, but a rejected entry leaves the marks too high for
//! a while. Records stored after it lie below the last mark of an earlier segment, and must not be removed with that
//! segment.
//!
//! A record's age is measured from its append time, which the leader stamps. Record timestamps come from producers and
//! can be anything. Imported history must not expire at once, and one wrong clock must not keep all later records
//! forever.

use std::{sync::Arc, time::Duration};

use busbar_machine::{
    catalog::TopicConfig,
    partition::{EntryHead, PartitionMachine},
    retention::{self, Segment},
};
use busbar_proto::{LogIndex, Offset};
use busbar_storage::{ReadError, SegmentInfo};
use parking_lot::Mutex;

use super::offsets::{bounds, entry_at, stored_from};
use crate::raft::Group;

/// Time limit for reading append times. If many segments have expired, the next retention pass removes the rest.
const APPEND_TIME_TIMEOUT: Duration = Duration::from_secs(2);
/// The append time of a segment without records.
const NO_RECORDS: i64 = i64::MIN;

/// Finds what retention can remove from one replica's log.
pub struct Retention {
    group: Arc<Group<PartitionMachine>>,
    /// The last index of the segment checked most recently, and its append time.
    append_time_cache: Mutex<Option<(u64, i64)>>,
}

impl Retention {
    pub(super) fn new(group: Arc<Group<PartitionMachine>>) -> Self {
        Self { group, append_time_cache: Mutex::default() }
    }

    /// The new log start, or `None` if there is nothing to remove.
    pub async fn new_log_start(&self, config: TopicConfig, now_ms: i64) -> Option<Offset> {
        let limits = config.retention();
        if limits.bytes.is_none() && limits.ms.is_none() {
            return None;
        }
        let log = self.group.log();
        let (log_start, _) = bounds(&self.group);
        let found = log.segments().await;
        let mut segments: Vec<Segment> = found.iter().map(segment).collect();
        if let Some(keep_ms) = limits.ms {
            // Segments not reached in time count as unexpired.
            let _ = tokio::time::timeout(
                APPEND_TIME_TIMEOUT,
                self.set_append_times(&found, &mut segments, now_ms, keep_ms),
            )
            .await;
        }
        let mark = retention::new_log_start(log_start, &segments, log.size_bytes(), now_ms, limits)?;
        let last = found.iter().find(|segment| segment.last_mark >= mark.get())?.last_index;
        let start = match stored_from(&self.group, LogIndex::new(last + 1)).await {
            Ok(start) => start,
            Err(ReadError::Io { .. }) => return None, // may be transient: the next pass retries
            // Damage must not block retention: fall back to the mark, provided it can't be too high.
            Err(_) if !self.has_rejected_before(last + 1) => mark,
            Err(_) => return None,
        };
        (start > log_start).then_some(start)
    }

    fn has_rejected_before(&self, index: u64) -> bool {
        self.group.shared().read().rejected_entries().any(|rejected| rejected.get() < index)
    }

    /// Sets the append time of each sealed segment, up to the first unexpired one; later segments are younger. An
    /// unreadable segment gets the time of the next one that has records. The times set so far are valid whenever this
    /// is cancelled.
    async fn set_append_times(&self, found: &[SegmentInfo], segments: &mut [Segment], now_ms: i64, keep_ms: u64) {
        segments.iter_mut().for_each(|segment| segment.last_time_ms = i64::MAX);
        let mut first_unset = 0;
        for at in (0..segments.len()).take_while(|at| found[*at].sealed) {
            let Some(appended_ms) = self.append_time(&found[at]).await else { continue };
            if appended_ms == NO_RECORDS && first_unset < at {
                continue;
            }
            segments[first_unset..=at].iter_mut().for_each(|segment| segment.last_time_ms = appended_ms);
            first_unset = at + 1;
            if i128::from(now_ms) - i128::from(appended_ms) <= i128::from(keep_ms) {
                return;
            }
        }
    }

    /// The append time of a sealed segment's last records, by the leader's clock; `None` if it can't be read.
    async fn append_time(&self, segment: &SegmentInfo) -> Option<i64> {
        let known = self.append_time_cache.lock().filter(|(last_index, _)| *last_index == segment.last_index);
        if let Some((_, appended_ms)) = known {
            return Some(appended_ms);
        }
        let mut appended_ms = NO_RECORDS;
        for index in (segment.first_index..=segment.last_index).rev() {
            let head = self.group.head_at(LogIndex::new(index)).await.ok()?;
            if let Some(Ok(EntryHead::Batches { stamped_ms, .. })) = head.as_deref().map(EntryHead::decode) {
                appended_ms = stamped_ms;
                break;
            }
        }
        *self.append_time_cache.lock() = Some((segment.last_index, appended_ms));
        Some(appended_ms)
    }

    /// The first log entry that may hold a record at or after the log start, or `None`. All earlier entries can be
    /// purged.
    pub async fn first_needed(&self) -> Result<Option<LogIndex>, ReadError> {
        let (log_start, high_watermark) = bounds(&self.group);
        let log = self.group.log();
        let Some(mut first) = entry_at(&self.group, log_start).await?.map(LogIndex::get) else { return Ok(None) };
        if log.state().last_mark > Some(high_watermark.get()) {
            // Marks may be too high. The first offset after a segment shows whether all its records are below the log
            // start.
            let known = first;
            let behind = log.segments().await.into_iter().skip_while(|segment| segment.last_index < known);
            for segment in behind.take_while(|segment| segment.sealed) {
                if stored_from(&self.group, LogIndex::new(segment.last_index + 1)).await? > log_start {
                    break;
                }
                first = first.max(segment.last_index + 1);
            }
        }
        Ok(Some(LogIndex::new(first)))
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
