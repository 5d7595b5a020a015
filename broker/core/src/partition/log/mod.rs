//! One partition's log, whichever layout it has. It finds records by offset, time or term, and what retention may
//! remove.
//!
//! ```text
//!   own      │ entry │ rejected │ entry │ trim │    one partition; found by the log's marks and times
//!   shared   │ p0 p3 │ p3 │ p0 p3 p6 │ p6 │         a section for each partition; found by the section index
//! ```
//!
//! The log has only the replica's own records, so *log start* here means the first local offset. Older records are in
//! [`super::remote`].
//!
//! Invariant: the log returns only *valid* entries, which are applied and were not rejected. A rejected entry stays in
//! the Raft log, with offsets that other records may have. A section is returned like a whole entry.

pub(crate) mod entry;
mod marker_scan;
mod marker_searches;
mod outcomes;
mod own;
mod pinning;
mod purge;
mod runs;
mod sealed;
mod shared;
mod terms;

use std::{ops::Range, sync::Arc};

use busbar_machine::{
    partition::{BatchSummary, PartitionMachine, SetMachine, Slot},
    remote::LoggedBatch,
};
use busbar_proto::{LogIndex, Offset, PartitionId, Reason, Refusal, Term, filter::Filter};
use busbar_storage::{GroupLog, ReadError, ReaderState, Residency};
use tokio::sync::watch;

pub(super) use self::sealed::{ScannedEntry, SealedRange, first_append_ms};
pub(crate) use self::{
    marker_scan::MarkerScan,
    shared::reclaim::{Reclaimer, Retained},
};
use self::{
    marker_searches::MarkerSearches,
    own::OwnLog,
    shared::{Following, SharedLog},
};
pub(super) use self::{
    outcomes::Outcomes,
    pinning::PinLimits,
    purge::purgeable,
    runs::{collect_merged, without},
};
pub use self::{
    pinning::{PinPlan, PinnedRun},
    runs::Run,
};
use super::{readable_end::ReadableEnd, retention_hold::StableHistory, size_limit::Fill};
use crate::{
    env::{StateStore, Tasks},
    raft::{AppliedState, Group, group::StoredEntry},
};

/// The log of one partition on this node.
pub struct PartitionLog {
    group: Arc<Group<SetMachine>>,
    slot: Slot,
    layout: Layout,
    marker_searches: MarkerSearches,
    pub(super) stable_history: StableHistory,
    pub(super) readable_end: ReadableEnd,
    /// How full the partition is, if its topic refuses publishes at a size.
    pub fill: Fill,
}

enum Layout {
    Own(OwnLog),
    Shared(SharedLog),
}

impl PartitionLog {
    /// The logs of a group's partitions, in their order. What they run in the background ends with `tasks`.
    pub(super) fn open_all(
        group: &Arc<Group<SetMachine>>,
        partitions: &[PartitionId],
        store: Arc<dyn StateStore>,
        tasks: &Tasks,
    ) -> Vec<Self> {
        let new = |slot, layout| Self {
            group: group.clone(),
            slot,
            layout,
            marker_searches: MarkerSearches::default(),
            stable_history: StableHistory::default(),
            readable_end: ReadableEnd::default(),
            fill: Fill::default(),
        };

        if partitions.len() == 1 {
            return vec![new(None, Layout::Own(OwnLog::new(group.clone())))];
        }

        let logs = partitions.iter().zip(SharedLog::open_all(group, partitions, store, tasks));
        logs.map(|(&id, log)| new(Some(id), Layout::Shared(log))).collect()
    }

    /// The partition's place in its group's state.
    pub(super) fn slot(&self) -> Slot {
        self.slot
    }

    /// Local start and high watermark.
    pub(super) fn bounds(&self) -> (Offset, Offset) {
        bounds(&self.group, self.slot)
    }

    /// The log start that clients see, the last stable offset and the high watermark, at one moment.
    pub fn stable_bounds(&self) -> (Offset, Offset, Offset) {
        self.read_state(|it| (it.log_start(), it.last_stable_offset(), it.high_watermark()))
    }

    fn read_state<T>(&self, read: impl FnOnce(&PartitionMachine) -> T) -> T {
        read(self.group.machine().read().partition(self.slot))
    }

    /// See [`super::Replica::size_bytes`].
    pub(super) async fn size_bytes(&self) -> u64 {
        match &self.layout {
            Layout::Own(_) => self.group.log().size_bytes(),
            Layout::Shared(shared) => shared.size_bytes().await,
        }
    }

    /// Like [`Self::size_bytes`], without the deleted records, unless the log can't be read. That may read a segment.
    pub(super) async fn retained_bytes(&self) -> u64 {
        match &self.layout {
            Layout::Own(own) => own.retained_bytes().await.unwrap_or_else(|_| self.group.log().size_bytes()),
            Layout::Shared(shared) => shared.size_bytes().await,
        }
    }

    /// Updates what the whole group has derived from its log, after compaction. Cancel safe.
    pub(super) async fn refresh(&self) {
        if let Layout::Shared(shared) = &self.layout {
            shared.refresh().await;
        }
    }

    /// Reads for [`super::reader::Reader::next`]. Cancel safe: `from` keeps its offset, and only learns where that is
    /// stored.
    pub(super) async fn read(&self, from: &mut Cursor, selection: Selection<'_>) -> Result<Read, Refusal> {
        match &self.layout {
            _ if from.offset >= selection.end => Ok(Read::empty(from.clone())),
            Layout::Own(own) => own.read(from, selection).await,
            Layout::Shared(shared) => shared.read(from, selection).await,
        }
    }

    /// Plans a read for [`super::reader::Reader::plan_pinning`]. Cancel safe, as [`Self::read`] is.
    pub(super) async fn plan_pinning(&self, from: &mut Cursor, limits: PinLimits) -> Option<PinPlan> {
        match &self.layout {
            _ if from.reader.residency() == Residency::Missed => None,
            _ if from.offset >= limits.end || has_record(from.offset, self.bounds()) != Ok(true) => None,
            Layout::Own(own) => own.plan_pinning(from, limits),
            Layout::Shared(shared) => shared.plan_pinning(from, limits).await,
        }
    }

    /// Watches for new records.
    pub(super) fn watch(&self) -> Watch {
        match &self.layout {
            Layout::Own(_) => Watch::Applied(self.group.machine().watch()),
            Layout::Shared(shared) => Watch::Indexed(shared.watch()),
        }
    }

    /// All that is committed now, for a search by time.
    pub(super) fn committed(&self) -> Span<'_> {
        Span(match &self.layout {
            Layout::Own(own) => Positions::Entries(own, LogIndex::default()..own.end()),
            Layout::Shared(shared) => Positions::Offsets(shared, Offset::ZERO..self.bounds().1),
        })
    }

    /// The latest term in the log up to `term`, and the offset after its last record. If the log has no such term,
    /// returns `term` and the log start. Cancel safe.
    ///
    /// # Errors
    /// The log can't be read.
    pub async fn end_of_term(&self, term: Term) -> Result<(Term, Offset), Refusal> {
        terms::end_of(self, term).await
    }

    /// The offset of the first record in or after a log entry; the high watermark if there is none.
    pub(super) async fn first_offset_from(&self, index: LogIndex) -> Result<Offset, ReadError> {
        match &self.layout {
            Layout::Own(own) => own.first_offset_from(index).await,
            Layout::Shared(shared) => shared.first_offset_from(index).await,
        }
    }

    /// The log start that keeps at least `keep_bytes`, or `None` if there is nothing to remove.
    pub async fn start_by_size(&self, keep_bytes: u64) -> Option<Offset> {
        match &self.layout {
            Layout::Own(own) => own.start_by_size(keep_bytes).await,
            Layout::Shared(shared) => shared.start_by_size(keep_bytes).await,
        }
    }

    /// Like [`Self::start_by_size`], but keeps no more than it must, which costs reads.
    async fn start_by_exact_size(&self, keep_bytes: u64) -> Option<Offset> {
        match &self.layout {
            Layout::Own(own) => own.start_by_exact_size(keep_bytes).await,
            Layout::Shared(shared) => shared.start_by_size(keep_bytes).await,
        }
    }

    /// The log start for a limit on the size. Under a full quota no segment fills, so whole segments would never go.
    pub(crate) async fn start_for_limit(&self, keep_bytes: u64, quota_needs_space: bool) -> Option<Offset> {
        if quota_needs_space {
            Box::pin(self.start_by_exact_size(keep_bytes)).await
        } else {
            self.start_by_size(keep_bytes).await
        }
    }

    /// The offset of the first record that was not appended before `before_ms`, or `None` if that is the log start.
    /// While nothing expires, it reads no file.
    ///
    /// The leader stamps append times. Record timestamps come from producers and can be anything: imported history must
    /// not expire at once, and one wrong clock must not keep all later records forever.
    pub async fn start_by_age(&self, before_ms: i64) -> Option<Offset> {
        match &self.layout {
            Layout::Own(own) => own.start_by_age(before_ms).await,
            Layout::Shared(shared) => shared.start_by_age(before_ms).await,
        }
    }

    /// The append time of the oldest record; `None` if there is none or it can't be read.
    pub async fn oldest_time_ms(&self) -> Option<i64> {
        match &self.layout {
            Layout::Own(own) => own.oldest_time_ms().await,
            Layout::Shared(shared) => shared.first().await.ok()?.map(|first| first.appended_ms),
        }
    }

    /// The first log entry that may hold a record at or after the log start, or `None`. `applied` was read before this
    /// call.
    pub(super) async fn first_needed(&self, applied: LogIndex) -> Result<Option<LogIndex>, ReadError> {
        match &self.layout {
            Layout::Own(own) => own.first_needed(applied).await,
            Layout::Shared(shared) => Ok(shared.first().await?.map(|first| first.index)),
        }
    }
}

/// Where a read starts.
#[derive(Clone)]
pub(super) struct Cursor {
    offset: Offset,
    /// The entry from which `offset` is or will be stored; `None` if it has to be looked up.
    index: Option<LogIndex>,
    /// In a shared group, the sections from `offset` on; `None` if they have to be looked up.
    following: Option<Following>,
    /// What the log engine has learned from the reader's previous reads.
    reader: ReaderState,
}

impl Cursor {
    pub(super) fn at(offset: Offset) -> Self {
        Self { offset, index: None, following: None, reader: ReaderState::new(Residency::Unknown) }
    }

    /// A cursor of the same reader. Most moves are short, so the residency probably holds.
    pub(super) fn moved_to(&self, offset: Offset) -> Self {
        Self { reader: self.reader, ..Self::at(offset) }
    }

    pub(super) fn offset(&self) -> Offset {
        self.offset
    }
}

/// What a read returns.
#[derive(Clone, Copy)]
pub(super) struct Selection<'a> {
    pub(super) filter: Option<&'a Filter>,
    /// Only batches that start below this offset.
    pub(super) end: Offset,
    pub(super) max_bytes: usize,
    /// Whether compaction may have removed records.
    pub(super) has_gaps: bool,
    pub(super) listing: Listing,
}

/// Which lists a [`Read`] has.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Listing {
    /// The runs, and their transactional batches.
    Runs,
    /// The same, with placeholders among the transactional batches.
    RunsAndRemoved,
    /// Like `Runs`, with the origin of each batch.
    RunsAndOrigins,
    /// Only the batches.
    Batches,
}

/// The result of [`PartitionLog::read`].
pub(super) struct Read {
    pub(super) runs: Vec<Run>,
    /// The transactional batches and the markers in the runs.
    pub(super) transactional: Vec<BatchSummary>,
    pub(super) batches: Vec<LoggedBatch>,
    pub(super) origins: Vec<Origin>,
    /// Where the next read starts.
    pub(super) next: Cursor,
    /// Bytes that were fetched from disk because they were not cached.
    pub(super) history_bytes: u64,
}

impl Read {
    fn empty(next: Cursor) -> Self {
        let (runs, transactional, batches, origins) = Default::default();
        Self { runs, transactional, batches, origins, next, history_bytes: 0 }
    }
}

/// Where a batch is in the local log.
#[derive(Clone, Copy, Debug)]
pub(super) struct Origin {
    pub(super) base_offset: Offset,
    pub(super) entry: LogIndex,
    /// The position in the entry's payload.
    pub(super) start: usize,
}

/// Tells a reader of new records.
pub(super) enum Watch {
    Applied(watch::Receiver<AppliedState>),
    Indexed(watch::Receiver<Offset>),
}

impl Watch {
    /// Waits until the record at `offset` can be read. Cancel safe.
    pub(super) async fn wait_for(&mut self, offset: Offset) -> Result<(), Refusal> {
        let waited = match self {
            Self::Applied(applied) => applied.wait_for(|state| state.mark > offset.get()).await.map(drop),
            Self::Indexed(end) => end.wait_for(|end| *end > offset).await.map(drop),
        };
        waited.map_err(|_| Refusal::new(Reason::ShuttingDown, "the partition left this node: look it up again"))
    }
}

/// A part of the committed log that a search by time has yet to read.
#[derive(Clone)]
pub(super) struct Span<'a>(Positions<'a>);

/// What a search by time does at lost entries of which the last repair found no copy. A repair also finds none while
/// the replicas that have one are down.
#[derive(Clone, Copy)]
pub(super) enum OnMissing {
    /// Fail, as at any lost entry. A reader that started later could skip records that come back.
    Fail,
    /// Go on, so that records that never come back can expire.
    Pass,
}

impl OnMissing {
    fn passed_entries(self, log: &GroupLog) -> Vec<Range<u64>> {
        match self {
            OnMissing::Fail => Vec::new(),
            OnMissing::Pass => log.missing(),
        }
    }
}

#[derive(Clone)]
enum Positions<'a> {
    Entries(&'a OwnLog, Range<LogIndex>),
    Offsets(&'a SharedLog, Range<Offset>),
}

impl Span<'_> {
    pub(super) fn is_empty(&self) -> bool {
        match &self.0 {
            Positions::Entries(_, indexes) => indexes.is_empty(),
            Positions::Offsets(_, offsets) => offsets.is_empty(),
        }
    }

    /// Removes and returns the last part, of at most `length` entries.
    pub(super) fn split_off_last(&mut self, length: u64) -> Self {
        Self(match &mut self.0 {
            Positions::Entries(own, indexes) => {
                let start = LogIndex::new(indexes.end.get().saturating_sub(length)).max(indexes.start);
                Positions::Entries(own, start..std::mem::replace(&mut indexes.end, start))
            }
            Positions::Offsets(shared, offsets) => {
                let start = Offset::new(offsets.end.get().saturating_sub(length)).max(offsets.start);
                Positions::Offsets(shared, start..std::mem::replace(&mut offsets.end, start))
            }
        })
    }

    /// Reads about `max_bytes` from the first entry that may have a record at or after `min_ms`, and moves the start
    /// past them. The result can be empty before the span is. Cancel safe.
    pub(super) async fn read_by_time(
        &mut self,
        min_ms: i64,
        missing: OnMissing,
        max_bytes: usize,
    ) -> Result<Vec<StoredEntry>, Refusal> {
        let read = match &mut self.0 {
            Positions::Entries(own, indexes) => own.read_by_time(indexes, min_ms, missing, max_bytes).await,
            Positions::Offsets(shared, offsets) => shared.read_by_time(offsets, min_ms, missing, max_bytes).await,
        };
        read.map_err(|error| unreadable(&error))
    }
}

fn bounds(group: &Group<SetMachine>, slot: Slot) -> (Offset, Offset) {
    let set = group.machine().read();
    let machine = set.partition(slot);
    (machine.local_start(), machine.high_watermark())
}

/// Whether a log with these bounds has reached `offset`. Fails if `offset` is below the log start.
fn has_record(offset: Offset, (log_start, high_watermark): (Offset, Offset)) -> Result<bool, Refusal> {
    if offset < log_start {
        return Err(out_of_range(offset, log_start, high_watermark));
    }
    Ok(offset < high_watermark)
}

/// The error for an offset below the log start or above the high watermark.
pub(crate) fn out_of_range(wanted: Offset, log_start: Offset, high_watermark: Offset) -> Refusal {
    let message = format!(
        "offset {wanted} is not in this partition: it holds {log_start} to {high_watermark} (exclusive); \
         start from earliest or latest"
    );
    Refusal::new(Reason::OffsetOutOfRange, message)
}

fn unreadable(error: &ReadError) -> Refusal {
    match error {
        ReadError::Corrupt { .. } => Refusal::new(
            Reason::StorageCorrupt,
            format!("this replica's copy is damaged: {error}; read from another replica"),
        ),
        other => Refusal::new(Reason::Internal, format!("the log can't be read: {other}")),
    }
}
