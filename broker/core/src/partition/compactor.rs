//! Compaction of one replica. It scans the sealed segments, finds superseded records, and has the log engine
//! rewrite the segments without them. It runs off the hot path, at a bounded rate and in bounded memory.
//!
//! ```text
//!   sealed segments ──▶ keys of as many entries as fit in memory (the candidates)
//!                  └──▶ newer records of these keys, up to the end of the sealed segments
//!                          └▶ each segment with candidates is rewritten; then the next candidates
//! ```
//! The partitions of a shared group are compacted together, so that a segment is rewritten once for all of them.
//! Replicas compact independently, but must agree on which tombstones may be removed (`horizons`).
//!
//! Invariants: only sealed segments are scanned, so only committed and durable entries. A replica reports only after a
//! complete scan. A segment with a damaged entry is left unchanged, and then the replica reports nothing.
//!
//! The progress is not stored, because that would save only one rate-limited pass after a start. The leader adds no
//! key digest to a batch, because a digest can be many times the size of a compressed batch.

mod horizons;
mod pass;
mod transactions;

use std::{collections::BTreeMap, ops::Range, sync::Arc, time::Duration};

use busbar_machine::partition::{SetMachine, Slot, TombstoneHorizon};
use busbar_proto::{LogIndex, NodeId, Refusal};
use busbar_storage::{ReadError, RewriteError, SegmentInfo, SegmentsVersion};
use parking_lot::{Mutex, MutexGuard};

pub use self::horizons::TombstoneReport;
pub(super) use self::horizons::limit_to_uploaded;
use self::{
    pass::{Candidates, Scanned},
    transactions::{HeldBack, Transactions},
};
use super::log::{PartitionLog, SealedRange, first_append_ms};
use crate::{admission::unpacker::Unpacker, raft::Group};

/// Bytes per read in the key scan.
const READ_BYTES: usize = 1 << 20;

/// The settings of compaction.
#[derive(Clone, Copy, Debug)]
pub struct CompactionOptions {
    /// The percentage of sealed bytes that must be uncompacted for a run to start.
    pub dirty_percent: u32,
    /// Memory for the key map.
    pub memory_bytes: usize,
    /// The maximum read rate of the key scan.
    pub bytes_per_second: u64,
    /// How long a tombstone is kept after the horizon has passed it.
    pub delete_retention_ms: u64,
    /// Whether a partition's last record stays even if it is a tombstone.
    pub keeps_last_record: bool,
    /// Records that were appended after this time are not removed, and supersede no others.
    pub protected_after_ms: Option<i64>,
    /// A run is due if a record that was appended before this time has not been scanned.
    pub overdue_before_ms: Option<i64>,
}

/// A replica's compaction state. It is not persisted.
#[derive(Debug, Default)]
struct CompactionState {
    /// How many times a repair had replaced entries with copies that were not compacted here. The local results below
    /// hold only for this count.
    copied: u64,
    /// The next run is due however few segments are new.
    is_requested: bool,
    /// The entries below this one were scanned.
    scanned_below: u64,
    /// The option of that scan. Its change makes another run worthwhile without any new record.
    keeps_last_record: bool,
    scanned: BTreeMap<Slot, Scanned>,
    held_back: HeldBack,
    /// This replica's report.
    report: TombstoneReport,
    /// The reports of the other replicas, each with the log index of the membership at the time. A node that left and
    /// returned has a new copy, so its old report does not count.
    peer_reports: BTreeMap<NodeId, (LogIndex, TombstoneReport)>,
}

/// What a check needs to know of the sealed range.
#[derive(Clone, Copy)]
struct SealedSummary {
    /// The entry after the range.
    end: u64,
    bytes: u64,
    /// The bytes that no run has scanned.
    dirty_bytes: u64,
}

impl SealedSummary {
    fn of(range: &SealedRange<'_>, first_new: u64) -> Self {
        Self { end: range.indexes.end, bytes: range.bytes_from(0), dirty_bytes: range.bytes_from(first_new) }
    }

    fn is_dirty(&self, percent: u32) -> bool {
        self.dirty_bytes > 0 && self.dirty_bytes.saturating_mul(100) >= self.bytes.saturating_mul(percent.into())
    }
}

/// All that a summary depends on: the segments, the last applied entry, and the first entry that is new.
type SummaryVersion = (SegmentsVersion, LogIndex, u64);

/// What compaction has done since the replica was opened.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct CompactionActivity {
    /// The runs that have begun. Each looks only at records that were stable by then.
    pub(crate) runs: u64,
    /// The entries that have lost a record.
    pub(crate) entries: u64,
}

/// The result of a compaction run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CompactionStats {
    /// The size of the scanned segments before the run.
    pub bytes_before: u64,
    /// The size of the same segments after the run.
    pub bytes_after: u64,
    /// Entries that lost a record.
    pub entries: u64,
    /// Passes over the log.
    pub passes: u32,
}

/// Why a compaction run stopped early. The work that it finished is valid.
#[derive(Debug, thiserror::Error)]
pub enum CompactionError {
    /// The log can't be read.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// A segment can't be rewritten.
    #[error(transparent)]
    Rewrite(#[from] RewriteError),
    /// The log can't be read up to a transaction's marker.
    #[error("the outcome of a transaction is not known: {0}")]
    Outcome(Refusal),
    /// The key index is behind, and compaction must not pass it.
    #[error("{0}")]
    KeyIndex(Refusal),
    /// A stored entry is malformed.
    #[error("log entry {0} does not match its summary")]
    Entry(LogIndex),
    /// The thread that read the keys has stopped.
    #[error("the key scan failed: {0}")]
    Scan(#[from] tokio::task::JoinError),
}

/// Compacts one replica's log and takes part in the agreement on the tombstone horizon.
pub struct Compactor {
    group: Arc<Group<SetMachine>>,
    unpacker: Unpacker,
    state: Mutex<CompactionState>,
    activity: Mutex<CompactionActivity>,
    /// The last summary, so that an idle log's segments are not listed again.
    summary: Mutex<Option<(SummaryVersion, Option<SealedSummary>)>>,
}

impl Compactor {
    pub(super) fn new(group: Arc<Group<SetMachine>>, unpacker: Unpacker) -> Self {
        Self { group, unpacker, state: Mutex::default(), activity: Mutex::default(), summary: Mutex::default() }
    }

    pub(crate) fn activity(&self) -> CompactionActivity {
        *self.activity.lock()
    }

    /// Locks the state. If a repair has brought compacted data back, only the other replicas' reports are kept.
    fn current_state(&self) -> MutexGuard<'_, CompactionState> {
        let mut state = self.state.lock();
        let copied = self.group.log().copied();
        if state.copied != copied {
            let peer_reports = std::mem::take(&mut state.peer_reports);
            *state = CompactionState { copied, peer_reports, ..CompactionState::default() };
        }
        state
    }

    /// Makes the next check start a run if any sealed segment is new.
    pub fn request_run(&self) {
        self.current_state().is_requested = true;
    }

    /// Whether an overdue record is still in the journal or the open segment, where no run reaches it.
    pub async fn needs_sealing(&self, options: &CompactionOptions) -> bool {
        if options.overdue_before_ms.is_none() {
            return false;
        }
        let first = self.summarize(self.first_new(options)).await.map_or(0, |sealed| sealed.end);
        let end = self.group.machine().applied().at.index.next();
        self.is_overdue(first..end.get(), options).await
    }

    async fn is_overdue(&self, indexes: Range<u64>, options: &CompactionOptions) -> bool {
        let Some(before_ms) = options.overdue_before_ms else { return false };
        first_append_ms(&self.group, indexes).await.is_some_and(|appended_ms| appended_ms < before_ms)
    }

    /// Whether a run is worthwhile: enough of the sealed segments is new, a record is overdue, or tombstones can be
    /// removed.
    pub async fn needs_compaction(&self, options: &CompactionOptions, now_ms: i64) -> bool {
        let first_new = self.first_new(options);
        let Some(mut sealed) = self.summarize(first_new).await else { return false };
        let is_requested = std::mem::take(&mut self.current_state().is_requested);

        let is_due = is_requested || self.is_overdue(first_new..sealed.end, options).await;
        let percent = if is_due { 0 } else { options.dirty_percent };

        // The search by time reads the log and can only shorten the range, so it is skipped unless the range is dirty.
        if let Some(time_ms) = options.protected_after_ms.filter(|_| sealed.is_dirty(percent)) {
            let Some(mut range) = SealedRange::of(&self.group).await else { return false };
            range.end_at_time(time_ms).await;
            sealed = SealedSummary::of(&range, first_new);
        }
        sealed.is_dirty(percent) || self.frees_tombstones(options, now_ms)
    }

    /// `None` if no segment is sealed. Lists the segments only after a change.
    async fn summarize(&self, first_new: u64) -> Option<SealedSummary> {
        let applied = self.group.machine().applied().at.index;
        let version = (self.group.log().segments_version(), applied, first_new);
        let last = *self.summary.lock();
        if let Some((_, summary)) = last.filter(|(known, _)| *known == version) {
            return summary;
        }

        let summary = SealedRange::of(&self.group).await.map(|range| SealedSummary::of(&range, first_new));
        *self.summary.lock() = Some((version, summary));
        summary
    }

    /// The first entry that no run with these options has scanned.
    fn first_new(&self, options: &CompactionOptions) -> u64 {
        let state = self.current_state();
        if state.keeps_last_record == options.keeps_last_record { self.first_unscanned(&state) } else { 0 }
    }

    /// The first entry that a new run has to scan. Entries that an open transaction has held back count only once the
    /// transaction has ended. Otherwise each check would start a run.
    fn first_unscanned(&self, state: &CompactionState) -> u64 {
        let set = self.group.machine().read();
        let mut first = state.scanned_below;
        for (slot, (held_offset, held_entry)) in &state.held_back {
            if set.partition(*slot).last_stable_offset() > *held_offset {
                first = first.min(held_entry.get());
            }
        }
        first
    }

    /// Whether a run would remove tombstones that the last scan had to keep: *pending* ones, which waited only for
    /// their retention time, or ones that the horizon has passed since.
    fn frees_tombstones(&self, options: &CompactionOptions, now_ms: i64) -> bool {
        let state = self.current_state();
        let set = self.group.machine().read();
        state.scanned.iter().any(|(slot, Scanned { findings, .. })| {
            let horizon = set.partition(*slot).tombstone_horizon();
            let frees = findings.is_pending() || findings.is_covered_by(horizon);
            frees && horizon.retention_passed(now_ms, options.delete_retention_ms)
        })
    }

    fn horizons(&self) -> BTreeMap<Slot, TombstoneHorizon> {
        self.group.machine().read().partitions().map(|(slot, it)| (slot, it.tombstone_horizon().clone())).collect()
    }

    /// Runs passes until the sealed range is compacted, at most up to `end`, and then stores this replica's report.
    ///
    /// The report lets all replicas remove tombstones. If a damaged or repaired segment still had an older record of
    /// such a key, the deleted key would come back. So only a complete, undisturbed run makes a new report.
    pub(super) async fn compact(
        &self,
        logs: &[PartitionLog],
        end: Option<LogIndex>,
        options: &CompactionOptions,
        now_ms: i64,
    ) -> Result<CompactionStats, CompactionError> {
        // A listed segment that was merged with its neighbour meanwhile would look deleted, and stay uncompacted.
        let _pause = self.group.log().pause_merges().await;
        let Some(mut range) = SealedRange::of(&self.group).await else { return Ok(CompactionStats::default()) };
        if let Some(end) = end {
            range.indexes.end = range.indexes.end.min(end.get());
            if range.indexes.is_empty() {
                return Ok(CompactionStats::default());
            }
        }
        if let Some(time_ms) = options.protected_after_ms {
            range.end_at_time(time_ms).await;
        }

        let horizons = self.horizons();
        let repairs_before = self.group.log().copied();
        let mut stats = CompactionStats::default();
        let mut scanned = BTreeMap::new();
        let mut transactions = Transactions::new(logs);
        self.activity.lock().runs += 1;

        // Each pass compacts the entries `from..to`, whose keys fit in memory, and adds its findings to `scanned`.
        let mut has_skipped_segment = false;
        let mut from = range.indexes.start;
        while from < range.indexes.end {
            let candidates = self.candidates(&range, from, &mut transactions, options).await?;
            let to = candidates.next.unwrap_or(range.indexes.end);
            // The filters decide which records stay. They are shared with the log engine, which does the rewrite.
            let filters = Arc::new(Mutex::new(candidates.into_filters(&mut scanned, &horizons, options, now_ms)));
            for segment in range.segments.iter().filter(|s| s.last_index >= from && s.first_index < to) {
                let filters = filters.clone();
                match range.rewrite(segment, from..to, move |entry, bytes| filters.lock().compact(entry, bytes)).await {
                    Ok(done) => {
                        stats.bytes_before += done.bytes_before;
                        stats.bytes_after += done.bytes_after;
                        stats.entries += done.entries;
                        self.activity.lock().entries += done.entries;
                    }
                    Err(error @ RewriteError::Damaged { .. }) => {
                        let is_repaired = self.try_repair(segment).await;
                        if is_repaired {
                            return Ok(stats); // the next run scans everything again
                        }
                        tracing::error!(%error, "compaction skips a damaged segment until it is repaired");
                        has_skipped_segment = true;
                    }
                    // Retention has deleted the segment.
                    Err(RewriteError::Missing { .. }) => {}
                    Err(error) => return Err(error.into()),
                }
            }

            filters.lock().finish(&mut scanned);
            stats.passes += 1;
            from = to;
        }

        if self.group.log().copied() != repairs_before {
            return Ok(stats); // a repair replaced entries during the scan
        }

        let mut state = self.current_state();
        state.report.clear();
        if !has_skipped_segment {
            for (slot, partition) in &scanned {
                if let Some(horizon) = partition.findings.report(partition.end) {
                    state.report.insert(*slot, horizon);
                }
            }
        }
        state.scanned_below = range.indexes.end;
        state.keeps_last_record = options.keeps_last_record;
        state.scanned = scanned;
        state.held_back = transactions.held_back;
        Ok(stats)
    }

    async fn try_repair(&self, segment: &SegmentInfo) -> bool {
        let log = self.group.log();
        let first = log.state().first.unwrap_or_default(); // the segment may start before the log start
        let repaired = log.repair(segment.first_index.max(first)).await;
        repaired.is_ok_and(|repaired| repaired.missing.is_empty())
    }

    /// The keys from entry `from` on that fit in memory, each with its newest record in the range.
    async fn candidates(
        &self,
        range: &SealedRange<'_>,
        from: u64,
        transactions: &mut Transactions<'_>,
        options: &CompactionOptions,
    ) -> Result<Candidates, CompactionError> {
        let mut found = Candidates::new(options.memory_bytes, transactions.last_stable_offsets());
        let mut at = from;
        while at < range.indexes.end {
            let (entries, bytes) = range.read(&mut at, READ_BYTES).await?;
            let aborted = transactions.aborted_in(&entries).await.map_err(CompactionError::Outcome)?;
            let limit = pass::unpacked_bytes_max(&entries);
            let scan = move || entries.into_iter().try_for_each(|entry| found.add(entry, &aborted)).map(|()| found);
            found = self.unpacker.run(limit, scan).await??;
            let due = Duration::from_secs_f64(bytes as f64 / options.bytes_per_second.max(1) as f64);
            tokio::time::sleep(due).await;
        }
        Ok(found)
    }
}
