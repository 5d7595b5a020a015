//! Finds records by their timestamps, which can be in any order.
//!
//! The log's time index and the batch summaries give upper bounds: compaction or retention may have removed the record
//! that had the maximum, and a batch without a maximum may hold any time. So each candidate batch is opened, and the
//! search goes on if it has no match. A batch that can't be opened counts as one record, at its base offset and with
//! its maximum timestamp.
//!
//! The bucket is searched only if a record below the local start may match.

use busbar_machine::{
    partition::{
        BatchSummary, EntryHead,
        records::{OpenBatch, RawRecord},
    },
    remote::Extent,
};
use busbar_proto::{Offset, Reason, Refusal, Term, compaction::KeyHash};
use bytes::Bytes;
use futures::future::BoxFuture;

use super::{
    Replica,
    log::{OnMissing, Span},
    remote::with_tree,
};
use crate::{raft::group::StoredEntry, remote::Tree};

/// The first read takes one entry. Later ones grow to this size, because many candidates in a row can be placeholders.
const READ_BYTES_MAX: usize = 1 << 20;
const READ_GROWTH: usize = 16;

/// A record that a search by time has found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimedOffset {
    /// The record's offset.
    pub offset: Offset,
    /// The record's timestamp, in milliseconds since the Unix epoch.
    pub timestamp_ms: i64,
    /// The epoch of the leader that stored the record.
    pub leader_epoch: i32,
}

/// Which of the records at or after a time a search returns.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Wanted {
    /// The first retained offset of the first batch that may have a match. No batch is opened.
    FirstBatch,
    First,
    /// The first record with the largest timestamp.
    Latest,
}

/// A batch with its summary and the term of its leader.
type Candidate = (BatchSummary, Bytes, Term);

/// Finds a record at or after `min_ms` among those that are committed now. Cancel safe.
pub(super) fn search(
    replica: &Replica,
    min_ms: i64,
    wanted: Wanted,
    missing: OnMissing,
) -> BoxFuture<'_, Result<Option<TimedOffset>, Refusal>> {
    Box::pin(async move {
        let search = TimeSearch { replica, log_start: replica.bounds().0, wanted, missing };
        if wanted == Wanted::Latest { search.latest().await } else { search.first(min_ms).await }
    })
}

/// One search in the records of a replica.
struct TimeSearch<'a> {
    replica: &'a Replica,
    log_start: Offset,
    wanted: Wanted,
    missing: OnMissing,
}

/// The best record so far, and the earliest time of a better one; `None` if there can't be any.
struct Progress {
    best: Option<TimedOffset>,
    min_ms: Option<i64>,
}

impl TimeSearch<'_> {
    /// Finds the first record at or after `min_ms`: in the bucket, then in the local log. The search repeats only if
    /// local records were removed meanwhile.
    async fn first(&self, min_ms: i64) -> Result<Option<TimedOffset>, Refusal> {
        let mut from = self.log_start;
        loop {
            let local_start = self.replica.remote_only().end;
            if let Some(found) = self.scan_remote(from, local_start, min_ms).await? {
                return Ok(Some(found));
            }

            let found = self.scan_local(self.replica.log().committed(), min_ms).await?;
            // If the local start has moved, the scan may have missed records that are now only in the bucket. Search
            // there again.
            let remote_only = self.replica.remote_only();
            if remote_only.is_empty() || remote_only.end == local_start {
                return Ok(found);
            }
            from = local_start;
        }
    }

    /// Finds the record with the largest timestamp. That record is usually near the end, so the search goes backwards
    /// through ranges of doubling length, and the time index then rules out most of them.
    async fn latest(&self) -> Result<Option<TimedOffset>, Refusal> {
        let min_ms = |best: Option<TimedOffset>| best.map_or(0, |best| best.timestamp_ms);
        let mut span = self.replica.log().committed();
        let mut best = None;
        let mut length = 1_u64;
        while !span.is_empty() {
            // A match is at least as late as `best`, and wins a tie because its offset is lower.
            let found = self.scan_local(span.split_off_last(length), min_ms(best)).await?;
            best = found.or(best);
            length = length.saturating_mul(2);
        }
        let in_bucket = self.scan_remote(self.log_start, self.replica.remote_only().end, min_ms(best)).await?;
        Ok(in_bucket.or(best))
    }

    async fn scan_local(&self, mut span: Span<'_>, min_ms: i64) -> Result<Option<TimedOffset>, Refusal> {
        let mut read_bytes = 1;
        let mut progress = Progress { best: None, min_ms: Some(min_ms) };
        while let Some(min_ms) = progress.min_ms
            && !span.is_empty()
        {
            for entry in span.read_by_time(min_ms, self.missing, read_bytes).await? {
                self.scan_batches(batches_of(entry)?, &mut progress).await?;
            }
            read_bytes = (read_bytes * READ_GROWTH).min(READ_BYTES_MAX);
        }
        Ok(progress.best)
    }

    /// Searches the blocks that have offsets from `from` to `end`.
    async fn scan_remote(&self, from: Offset, end: Offset, min_ms: i64) -> Result<Option<TimedOffset>, Refusal> {
        let state = self.replica.read_state(|state| state.remote());
        if state.is_none_or(|state| state.latest_time_ms < min_ms) {
            return Ok(None);
        }

        // The block with the latest time usually has the latest record, which saves reading all that come before it.
        if self.wanted == Wanted::Latest && from.max(self.replica.bounds().0) < end {
            let partition = self.replica.partition();
            let offsets = from..end;
            let find = |tree: Tree| {
                let offsets = offsets.clone();
                async move { super::remote::latest_time_ms(&tree, partition, offsets).await }
            };

            let latest_ms = with_tree(self.replica, end, find).await?;
            if let Some(found) = self.scan_blocks(from, end, latest_ms.max(min_ms)).await? {
                return Ok(Some(found));
            }
        }
        self.scan_blocks(from, end, min_ms).await
    }

    /// Searches the bucket's blocks that may have a match, one per round. Each round moves `from` past its block, or
    /// to `end` if no such block is left.
    async fn scan_blocks(&self, mut from: Offset, end: Offset, min_ms: i64) -> Result<Option<TimedOffset>, Refusal> {
        let partition = self.replica.partition();
        let mut progress = Progress { best: None, min_ms: Some(min_ms) };
        loop {
            from = from.max(self.replica.bounds().0);
            if from >= end {
                return Ok(progress.best);
            }
            let Some(min_ms) = progress.min_ms else { return Ok(progress.best) };

            let read_next_block = |tree: Tree| async move {
                let may_match = |it: &Extent| it.end > from && it.start < end && it.latest_time_ms >= min_ms;
                let Some(block) = tree.find(partition, may_match).await? else { return Ok((Vec::new(), end)) };
                Ok((tree.batches(&block, from).await?, block.extent.end))
            };

            let (batches, block_end) = with_tree(self.replica, end, read_next_block).await?;
            let candidates = batches.into_iter().map(|it| (it.summary, it.batch, it.epoch)).collect();
            self.scan_batches(candidates, &mut progress).await?;
            from = block_end;
        }
    }

    /// Updates `progress` with the matches in `batches`. Transaction markers have the leader's time, and are left out.
    async fn scan_batches(&self, batches: Vec<Candidate>, progress: &mut Progress) -> Result<(), Refusal> {
        for (summary, batch, epoch) in batches.into_iter().filter(|(summary, ..)| !summary.is_marker()) {
            let Some(min_ms) = progress.min_ms else { break };
            if let Some((offset, timestamp_ms)) = self.search_batch(summary, batch, min_ms).await? {
                let leader_epoch = epoch.get().try_into().unwrap_or(i32::MAX);
                progress.best = Some(TimedOffset { offset, timestamp_ms, leader_epoch });
                progress.min_ms = match self.wanted {
                    Wanted::Latest => timestamp_ms.checked_add(1),
                    Wanted::FirstBatch | Wanted::First => None,
                };
            }
        }
        Ok(())
    }

    /// The offset and timestamp of the wanted record of one batch.
    async fn search_batch(
        &self,
        summary: BatchSummary,
        batch: Bytes,
        min_ms: i64,
    ) -> Result<Option<(Offset, i64)>, Refusal> {
        let log_start = self.log_start;
        let wanted = self.wanted;
        let as_one_record = (summary.base_offset.max(log_start), summary.max_timestamp_ms);
        if wanted == Wanted::FirstBatch {
            return Ok((summary.latest_time_ms() >= min_ms).then_some(as_one_record));
        }
        if summary.is_compacted() || summary.latest_time_ms() < min_ms || summary.next_offset() <= log_start {
            return Ok(None);
        }

        let hidden = self.replica.hidden();
        let search = move |open: &OpenBatch| {
            let is_shown = |record: &RawRecord<'_>| {
                hidden.as_ref().is_none_or(|unwanted| !unwanted.has(record.offset, record.key.map(KeyHash::of)))
            };
            let records = open.records().filter(is_shown).map(|record| (record.offset, record.timestamp_ms));
            let mut matches = records.filter(|&(offset, time_ms)| offset >= log_start && time_ms >= min_ms);
            match wanted {
                Wanted::FirstBatch | Wanted::First => matches.next(),
                // `max_by_key` would return the last of several records with the same time.
                Wanted::Latest => matches.min_by_key(|&(_, time_ms)| std::cmp::Reverse(time_ms)),
            }
        };

        match self.replica.set().opener().open(batch, search).await? {
            Ok(found) => Ok(found),
            Err(_undecodable) => Ok((summary.max_timestamp_ms >= min_ms).then_some(as_one_record)),
        }
    }
}

fn batches_of(entry: StoredEntry) -> Result<Vec<Candidate>, Refusal> {
    let StoredEntry { index, head, mut body, .. } = entry;
    let head = EntryHead::decode(&head).ok().filter(|head| head.body_bytes() == body.len() as u64);
    let malformed = || Refusal::new(Reason::StorageCorrupt, format!("log entry {index} does not match its summary"));
    let EntryHead::Batches { epoch, batches, .. } = head.ok_or_else(malformed)? else { return Ok(Vec::new()) };
    Ok(batches.into_iter().map(|summary| (summary, body.split_to(summary.bytes as usize), epoch)).collect())
}
