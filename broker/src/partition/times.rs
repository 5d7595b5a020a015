//! Finds records by their timestamps, which can be in any order.
//!
//! The log's time index and the batch summaries give upper bounds: compaction or retention may have removed the record
//! that had the maximum, and a batch without a maximum may hold any time. So each candidate batch is opened, and the
//! search goes on if it has no match. A batch that can't be opened counts as one record, at its base offset and with
//! its maximum timestamp.

use busbar_machine::partition::{BatchSummary, EntryHead, records::OpenBatch};
use busbar_proto::{Offset, Reason, Refusal};
use bytes::Bytes;

use super::{Replica, log::Span};
use crate::raft::group::StoredEntry;

/// The first read takes one entry. Later ones grow to this size, because many candidates in a row can be placeholders.
const READ_BYTES_MAX: usize = 1 << 20;
const READ_GROWTH: usize = 16;

/// A record that a search by time has found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimedOffset {
    /// Its offset.
    pub offset: Offset,
    /// Its timestamp, in milliseconds since the Unix epoch.
    pub timestamp_ms: i64,
    /// The epoch of the leader that stored it.
    pub leader_epoch: i32,
}

/// Which of the records at or after a time a search returns.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Wanted {
    First,
    /// The first one with the largest timestamp.
    Latest,
}

/// One search in the records of a replica.
pub(super) struct TimeSearch<'a> {
    replica: &'a Replica,
    log_start: Offset,
    /// What was committed when the search began.
    span: Span<'a>,
}

impl<'a> TimeSearch<'a> {
    pub(super) fn new(replica: &'a Replica) -> Self {
        Self { replica, span: replica.log().committed(), log_start: replica.bounds().0 }
    }

    /// The first retained offset of the first batch that may have a record at or after `time_ms`. No batch is opened.
    pub(super) async fn first_batch_at(mut self, time_ms: i64) -> Result<Option<Offset>, Refusal> {
        while !self.span.is_empty() {
            for entry in self.span.read_by_time(time_ms, 1).await? {
                if let Some((batch, ..)) = batches_of(entry)?.iter().find(|(it, ..)| it.latest_time_ms() >= time_ms) {
                    return Ok(Some(batch.base_offset.max(self.log_start)));
                }
            }
        }
        Ok(None)
    }

    /// The first record at or after `time_ms`.
    pub(super) async fn first_at(self, time_ms: i64) -> Result<Option<TimedOffset>, Refusal> {
        self.scan(self.span.clone(), time_ms, Wanted::First).await
    }

    /// The first record with the largest timestamp. It is usually near the end, so the search goes backwards through
    /// ranges of doubling length, and the time index then rules out most of them.
    pub(super) async fn latest(mut self) -> Result<Option<TimedOffset>, Refusal> {
        let (mut best, mut length) = (None::<TimedOffset>, 1_u64);
        while !self.span.is_empty() {
            let (last, min_ms) = (self.span.split_off_last(length), best.map_or(0, |best| best.timestamp_ms));
            best = self.scan(last, min_ms, Wanted::Latest).await?.or(best);
            length = length.saturating_mul(2);
        }
        Ok(best)
    }

    async fn scan(&self, mut span: Span<'_>, mut min_ms: i64, wanted: Wanted) -> Result<Option<TimedOffset>, Refusal> {
        let (mut read_bytes, mut best) = (1, None);
        while !span.is_empty() {
            let entries = span.read_by_time(min_ms, read_bytes).await?;
            read_bytes = (read_bytes * READ_GROWTH).min(READ_BYTES_MAX);
            for entry in entries {
                for (summary, batch, leader_epoch) in batches_of(entry)? {
                    let Some((offset, timestamp_ms)) = self.search_batch(summary, batch, min_ms, wanted).await? else {
                        continue;
                    };
                    best = Some(TimedOffset { offset, timestamp_ms, leader_epoch });
                    match timestamp_ms.checked_add(1) {
                        Some(later_ms) if wanted == Wanted::Latest => min_ms = later_ms,
                        _ => return Ok(best),
                    }
                }
            }
        }
        Ok(best)
    }

    /// The offset and timestamp of the wanted record of one batch.
    async fn search_batch(
        &self,
        summary: BatchSummary,
        batch: Bytes,
        min_ms: i64,
        wanted: Wanted,
    ) -> Result<Option<(Offset, i64)>, Refusal> {
        let log_start = self.log_start;
        if summary.is_compacted() || summary.latest_time_ms() < min_ms || summary.next_offset() <= log_start {
            return Ok(None);
        }
        let search = move |open: &OpenBatch| {
            let records = open.records().map(|record| (record.offset, record.timestamp_ms));
            let mut matches = records.filter(|&(offset, time_ms)| offset >= log_start && time_ms >= min_ms);
            match wanted {
                Wanted::First => matches.next(),
                Wanted::Latest => matches.min_by_key(|&(_, time_ms)| std::cmp::Reverse(time_ms)),
            }
        };
        let whole = (summary.base_offset.max(log_start), summary.max_timestamp_ms);
        Ok(self
            .replica
            .set()
            .opener()
            .open(batch, search)
            .await?
            .unwrap_or_else(|_| (whole.1 >= min_ms).then_some(whole)))
    }
}

/// The batches of an entry, each with its summary and leader epoch. Markers have the leader's time, and are left out.
fn batches_of(entry: StoredEntry) -> Result<Vec<(BatchSummary, Bytes, i32)>, Refusal> {
    let StoredEntry { index, head, mut body } = entry;
    let head = EntryHead::decode(&head).ok().filter(|head| head.body_bytes() == body.len() as u64);
    let malformed = || Refusal::new(Reason::StorageCorrupt, format!("log entry {index} does not match its summary"));
    let EntryHead::Batches { epoch, batches, .. } = head.ok_or_else(malformed)? else { return Ok(Vec::new()) };
    let leader_epoch = epoch.get().try_into().unwrap_or(i32::MAX);
    let all = batches.into_iter().map(|summary| (summary, body.split_to(summary.bytes as usize), leader_epoch));
    Ok(all.filter(|(summary, ..)| !summary.is_marker()).collect())
}
