//! Reads a partition's batches in offset order, never past the high watermark. A reader holds no lock, file or records
//! between calls, so a slow reader costs little. The log engine may keep one read ahead, within the node's budget.
//!
//! ```text
//!   log start                               last stable offset                          high watermark
//!   |── plain, committed, aborted, markers ──|── an open transaction, and all after it ──|
//! ```
//! Transactions are filtered here for all protocols, so no client needs to know of them. Records below the replica's
//! local start come from the bucket, which has no aborted records. The records of an open erasure are left out too.

use std::{num::NonZeroU32, sync::Arc};

use busbar_machine::{partition::BatchSummary, transaction::Outcome};
use busbar_planted::{Bug, planted};
use busbar_proto::{Offset, Reason, Refusal, filter::Filter};
use futures::FutureExt as _;

pub(crate) use super::log::out_of_range;
use super::{
    Replica, dense, excerpt, hiding,
    log::{Cursor, Listing, Origin, Outcomes, PinLimits, Read, Selection, Watch, without},
    remote::RemoteReader,
};
pub use super::{
    dense::BatchSupport,
    log::{PinPlan, PinnedRun, Run},
};
use crate::raft::ReaderGuard;

/// What a reader sees of transactions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Isolation {
    /// Everything up to the high watermark.
    Uncommitted,
    /// Everything below the last stable offset, except aborted batches and markers.
    Committed,
    /// Like `Committed`, but with markers, which a Kafka consumer needs to reach the end.
    CommittedWithMarkers,
}

/// A position in a partition.
pub struct Reader {
    replica: Arc<Replica>,
    cursor: Cursor,
    filter: Option<Filter>,
    support: BatchSupport,
    limit: Option<NonZeroU32>,
    /// The end of the last read that had `limit` records.
    limit_end: Option<Offset>,
    isolation: Isolation,
    outcomes: Outcomes,
    remote: RemoteReader,
    /// Bytes that the last read fetched from disk because they were not cached.
    history_bytes: u64,
    listing: Listing,
    /// The origins of the last read, if `listing` asks for them.
    origins: Vec<Origin>,
    watch: Watch,
    _guard: ReaderGuard,
}

impl Reader {
    pub(super) fn new(replica: Arc<Replica>, from: Offset) -> Self {
        Self {
            cursor: Cursor::at(from),
            filter: None,
            support: BatchSupport { thinned: true, large: true },
            limit: None,
            limit_end: None,
            isolation: Isolation::Uncommitted,
            outcomes: Outcomes::default(),
            remote: RemoteReader::default(),
            history_bytes: 0,
            listing: Listing::Runs,
            origins: Vec::new(),
            watch: replica.log().watch(),
            // A follower learns each new commit index at once only while it has a registered reader.
            _guard: replica.group().register_reader(),
            replica,
        }
    }

    /// Sets what the reader sees of transactions. The default is [`Isolation::Uncommitted`].
    #[must_use]
    pub fn isolated(self, isolation: Isolation) -> Self {
        Self { isolation, ..self }
    }

    pub(crate) fn isolation(&self) -> Isolation {
        self.isolation
    }

    /// Makes the reader skip batches in which no record can match the filter.
    #[must_use]
    pub fn filtered(self, filter: Option<Filter>) -> Self {
        Self { filter, ..self }
    }

    /// Sets whether the client reads thinned batches. If not, their records are returned in batches without gaps.
    #[must_use]
    pub fn reading_thinned(self, reads_thinned: bool) -> Self {
        Self { support: BatchSupport { thinned: reads_thinned, ..self.support }, ..self }
    }

    /// Sets whether the client reads batches above 8 MiB. If not, they are split.
    #[must_use]
    pub fn reading_large(self, reads_large: bool) -> Self {
        Self { support: BatchSupport { large: reads_large, ..self.support }, ..self }
    }

    /// Makes each read return only about `limit` records, if the client reads thinned batches.
    #[must_use]
    pub fn limited(self, limit: Option<NonZeroU32>) -> Self {
        Self { limit, ..self }
    }

    /// Makes [`Self::origin_of`] work.
    #[must_use]
    pub(super) fn listing_origins(self) -> Self {
        Self { listing: Listing::RunsAndOrigins, ..self }
    }

    /// Where a batch of the last read is in the local log.
    pub(super) fn origin_of(&self, base_offset: Offset) -> Option<Origin> {
        let index = self.origins.binary_search_by_key(&base_offset, |origin| origin.base_offset).ok()?;
        Some(self.origins[index])
    }

    /// Whether the reader has returned at least its limit of records. Those that a rewind has taken back don't count.
    pub fn has_reached_limit(&self) -> bool {
        self.limit_end.is_some_and(|end| self.next_offset() >= end)
    }

    pub(crate) fn replica(&self) -> &Replica {
        &self.replica
    }

    /// The offset of the next record that the reader will return.
    pub fn next_offset(&self) -> Offset {
        self.cursor.offset()
    }

    /// Moves back to an earlier offset, to read from there again.
    pub fn rewind(&mut self, to: Offset) {
        self.cursor = self.cursor.moved_to(to);
    }

    /// Bytes that the last read fetched from disk; 0 if everything was cached.
    pub fn history_bytes(&self) -> u64 {
        self.history_bytes
    }

    /// The current high watermark.
    pub fn high_watermark(&self) -> Offset {
        self.replica.bounds().1
    }

    /// The offset up to which the reader can read now: the last stable offset or the high watermark.
    pub fn end(&self) -> Offset {
        self.ends().0
    }

    /// [`Self::end`] and the high watermark, at one moment.
    pub(crate) fn ends(&self) -> (Offset, Offset) {
        let (_, last_stable, high_watermark) = self.replica.log().stable_bounds();
        (if self.isolation == Isolation::Uncommitted { high_watermark } else { last_stable }, high_watermark)
    }

    /// Reads whole batches from the current position: about `max_bytes`, but at least one. The result is empty at the
    /// end, or if the reader advanced only over hidden, filtered or compacted batches. Cancel safe: the position
    /// changes only on return.
    ///
    /// # Errors
    /// `OFFSET_OUT_OF_RANGE` below the log start, `STORAGE_CORRUPT` if stored bytes are damaged, `BATCH_TOO_LARGE` at a
    /// record that the client can't read, `OVERLOADED` while the bucket is unavailable.
    pub async fn next(&mut self, max_bytes: usize) -> Result<Vec<Run>, Refusal> {
        self.history_bytes = 0;
        let hidden_before = self.replica.hidden();
        let (mut runs, mut next) = match self.read_local(max_bytes).await {
            Err(refusal) if refusal.reason == Reason::OffsetOutOfRange => Box::pin(self.read_remote(max_bytes)).await?,
            read => read?,
        };

        if let Some(unwanted) = self.replica.hidden_since(hidden_before) {
            runs = Box::pin(hiding::hide(self.replica.set().opener(), runs, unwanted)).await?;
        }

        if runs.iter().any(|run| self.support.needs_conversion(run)) {
            let (dense, rest) =
                Box::pin(dense::convert(self.replica.set().opener(), runs, self.cursor.offset(), self.support)).await?;
            runs = dense;
            if let Some(rest) = rest {
                next = next.moved_to(rest);
            }
        }

        if let Some(limit) = self.limit.filter(|_| self.support.thinned) {
            self.limit_end = excerpt::keep_first(&mut runs, self.cursor.offset(), limit.get());
            if let Some(end) = self.limit_end {
                next = next.moved_to(end);
            }
        }

        self.cursor = next;
        Ok(runs)
    }

    /// Plans a read of at most `max_bytes` that pins its batches in the page cache, and copies none. `None` if the next
    /// batches need [`Self::next`]. Cancel safe: the position changes only with [`Self::advance_past`].
    pub async fn plan_pinning(&mut self, max_bytes: usize) -> Option<PinPlan> {
        if self.filter.is_some() || !self.support.thinned || !self.support.large {
            return None;
        }

        if self.replica.hidden().is_some_and(|unwanted| self.cursor.offset() < unwanted.end()) {
            return None;
        }

        let only_plain = self.isolation != Isolation::Uncommitted;
        let limits = PinLimits { end: self.end(), max_bytes, only_plain };
        // Each transaction would end the read early, and so shorten the responses.
        if only_plain && self.replica.read_state(|state| state.last_marker().is_some()) {
            return None;
        }
        self.replica.log().plan_pinning(&mut self.cursor, limits).await
    }

    /// Moves past the result of [`Self::plan_pinning`].
    pub fn advance_past(&mut self, run: &PinnedRun) {
        self.cursor = run.next.clone();
    }

    /// Reads from this replica's log. Returns the runs of batches that the reader may see, and the position after them.
    async fn read_local(&mut self, max_bytes: usize) -> Result<(Vec<Run>, Cursor), Refusal> {
        let config = self.replica.config();
        // With `has_gaps`, the read skips offsets without records, as compaction leaves them. But a follower that is
        // catching up also lacks the records that its leader has moved to the bucket, and must not skip those.
        let moves_records_to_bucket = config.moves_records_to_bucket();
        let has_gaps = config.may_have_gaps() && (!moves_records_to_bucket || self.replica.require_leading().is_ok());

        // `ReadUncommitted` is a deliberate bug for the simulator's self-test.
        let end = if planted(Bug::ReadUncommitted) { Offset::new(u64::MAX) } else { self.end() };
        let selection = Selection { filter: self.filter.as_ref(), end, max_bytes, has_gaps, listing: self.listing };
        let Read { mut runs, transactional, origins, next, history_bytes, .. } =
            self.replica.log().read(&mut self.cursor, selection).await?;
        self.history_bytes = history_bytes;
        self.origins = origins;
        if !transactional.is_empty() && self.isolation != Isolation::Uncommitted {
            runs = Box::pin(self.isolate(runs, transactional)).await?;
        }
        Ok((runs, next))
    }

    async fn read_remote(&mut self, max_bytes: usize) -> Result<(Vec<Run>, Cursor), Refusal> {
        let replica = &self.replica;
        let offset = self.cursor.offset();
        let filter = self.filter.as_ref();
        // A follower stops at a removed section, and only the bucket tells whether that was moved there or erased.
        let config = replica.config();
        let may_be_erased = config.may_have_gaps() && config.moves_records_to_bucket() && offset >= replica.bounds().0;
        if !replica.is_remote(offset) && !may_be_erased {
            return Err(replica.out_of_range(offset));
        }

        let selection = Selection { filter, end: self.end(), max_bytes, has_gaps: true, listing: Listing::Runs };
        let Read { runs, mut transactional, next, .. } = match self.remote.read(replica, offset, selection).await {
            Err(_) if offset < replica.bounds().0 => return Err(replica.out_of_range(offset)),
            read => read?,
        };

        transactional.retain(|batch| batch.is_marker() && self.isolation == Isolation::Committed);
        Ok((if transactional.is_empty() { runs } else { without(runs, &transactional)? }, next))
    }

    /// Waits until the next read would not wait for the bucket. Cancel safe: the download goes on.
    pub(crate) async fn downloaded(&mut self) {
        if self.replica.is_remote(self.cursor.offset()) {
            Box::pin(self.remote.download(&self.replica, self.cursor.offset())).await;
        }
    }

    /// Whether the next read would not wait for the bucket. If it would, its download has begun.
    pub(crate) fn is_downloaded(&mut self) -> bool {
        self.downloaded().now_or_never().is_some()
    }

    /// Removes from `runs` those of their `transactional` batches that this reader must not see. Cancel safe.
    async fn isolate(&mut self, runs: Vec<Run>, transactional: Vec<BatchSummary>) -> Result<Vec<Run>, Refusal> {
        let mut hidden = Vec::new();
        for batch in transactional {
            let is_hidden = if batch.is_marker() {
                self.isolation == Isolation::Committed
            } else if let Some(outcome) = self.outcomes.of(self.replica.log(), &batch).await? {
                outcome == Outcome::Abort
            } else {
                let (log_start, high_watermark) = self.replica.bounds();
                return Err(out_of_range(self.cursor.offset(), log_start, high_watermark));
            };
            if is_hidden {
                hidden.push(batch);
            }
        }
        if hidden.is_empty() { Ok(runs) } else { without(runs, &hidden) }
    }

    /// Waits until there is something to read. Cancel safe.
    pub async fn readable(&mut self) -> Result<(), Refusal> {
        let mut awaited = self.cursor.offset();
        loop {
            self.watch.wait_for(awaited).await?;
            let (end, high_watermark) = self.ends();
            if end > self.cursor.offset() {
                return Ok(());
            }
            // The marker that ends the open transaction takes an offset.
            awaited = high_watermark.max(awaited.advance(1));
        }
    }
}
