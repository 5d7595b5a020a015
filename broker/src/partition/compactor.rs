//! Compaction of one replica. It scans the sealed segments, finds superseded records, and has the log engine
//! rewrite the segments without them. It runs off the hot path, at a bounded rate and in bounded memory.
//!
//! ```text
//!   sealed segments ──▶ keys of as many entries as fit in memory (the candidates)
//!                  └──▶ newer records of these keys, up to the end of the sealed segments
//!                          └▶ each segment with candidates is rewritten; then the next candidates
//! ```
//! Replicas compact independently, but must agree on which tombstones may be removed ([`TombstoneHorizon`]). Each
//! reports its result to the leader, and the leader writes the horizon that holds for all of them to the log.
//!
//! Invariants: only sealed segments are scanned, so only committed and durable entries. A replica reports only after a
//! complete scan. A segment with a damaged entry is left unchanged, and then the replica reports nothing.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use busbar_machine::partition::{
    EntryHead, SetMachine, TombstoneHorizon,
    compaction::{CompactionFilter, Findings, KeyedEntry, NewestKeys},
};
use busbar_proto::{LogIndex, NodeId, Offset, Reason, Refusal};
use busbar_storage::{ReadError, RewriteError, SegmentInfo};
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};

use super::log::SealedRange;
use crate::{
    env::{Tasks, clock::FUTURE_MS},
    raft::{Group, Proposal, group::StoredEntry},
};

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
    /// Whether batches may be thinned. A node of release 0.1.0 would send them to consumers that can't read them.
    pub thins: bool,
}

/// A replica's compaction state. It is not persisted.
#[derive(Debug, Default)]
struct CompactionState {
    /// How many times a repair had replaced entries with copies that were not compacted here. The local results below
    /// hold only for this count.
    copied: u64,
    /// The next run is due however few segments are new.
    is_requested: bool,
    /// The last entry that was scanned.
    compacted_to: Option<u64>,
    /// Whether that scan thinned batches.
    has_thinned: bool,
    /// This replica's report, if it has one.
    report: Option<TombstoneHorizon>,
    findings: Findings,
    /// The reports of the other replicas, each with the log index of the membership at the time. A node that left and
    /// returned has a new copy, so its old report does not count.
    peer_reports: BTreeMap<NodeId, (LogIndex, TombstoneHorizon)>,
}

/// The result of a compaction run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CompactionStats {
    /// The size of the scanned segments before the run.
    pub bytes_before: u64,
    /// Their size after it.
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
    /// A stored entry is malformed.
    #[error("log entry {0} does not match its summary")]
    Entry(LogIndex),
    /// The thread that read the keys has stopped.
    #[error("the key scan failed: {0}")]
    Scan(#[from] tokio::task::JoinError),
}

/// The keys that one pass decides on.
struct Candidates {
    keys: NewestKeys,
    /// The first entry of the next pass's candidates, if there is one.
    next: Option<u64>,
    /// The offset after the last record of the range. Not the log's mark: that can be too high, and later records would
    /// count as scanned.
    end: Offset,
}

impl Candidates {
    /// Adds the next entry of the range. Blocks while it decompresses batches.
    fn add(&mut self, entry: &StoredEntry) -> Result<(), CompactionError> {
        if self.next.is_none() && self.keys.is_full() {
            self.next = Some(entry.index.get());
        }
        let malformed = || CompactionError::Entry(entry.index);
        let head = EntryHead::decode(&entry.head).map_err(|_| malformed())?;
        if let EntryHead::Batches { batches, .. } = &head {
            let add = if self.next.is_none() { NewestKeys::insert } else { NewestKeys::update };
            add(&mut self.keys, &KeyedEntry::new(batches, &entry.body).ok_or_else(malformed)?);
        }
        self.end = self.end.max(head.end_offset().unwrap_or_default());
        Ok(())
    }
}

/// Compacts one replica's log and takes part in the agreement on the tombstone horizon.
pub struct Compactor {
    group: Arc<Group<SetMachine>>,
    tasks: Tasks,
    state: Mutex<CompactionState>,
}

impl Compactor {
    pub(super) fn new(group: Arc<Group<SetMachine>>, tasks: Tasks) -> Self {
        Self { group, tasks, state: Mutex::default() }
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

    /// Whether a run is worthwhile: enough of the sealed segments is new, or tombstones can be removed.
    pub async fn needs_compaction(&self, options: &CompactionOptions, now_ms: i64) -> bool {
        let Some(range) = SealedRange::of(&self.group).await else { return false };
        let mut state = self.current_state();
        let sum = |segments: &mut dyn Iterator<Item = &SegmentInfo>| segments.map(|segment| segment.bytes).sum::<u64>();
        let total = sum(&mut range.segments.iter());
        let compacted_to = state.compacted_to.filter(|_| state.has_thinned == options.thins);
        // A merged segment may be new only in part.
        let is_new = |segment: &&SegmentInfo| Some(segment.last_index) > compacted_to;
        let dirty = sum(&mut range.segments.iter().filter(is_new));
        let percent = if std::mem::take(&mut state.is_requested) { 0 } else { options.dirty_percent };
        let is_dirty = dirty > 0 && dirty.saturating_mul(100) >= total.saturating_mul(percent.into());
        let set = self.group.machine().read();
        let machine = set.partition(None);
        let horizon = machine.tombstone_horizon();
        let frees = state.findings.is_pending() || state.findings.is_covered_by(horizon);
        is_dirty || frees && horizon.retention_passed(now_ms, options.delete_retention_ms)
    }

    /// Compacts all sealed segments. Cancel safe: the next run does the remaining work.
    ///
    /// # Errors
    /// [`CompactionError`].
    pub async fn compact(&self, options: &CompactionOptions, now_ms: i64) -> Result<CompactionStats, CompactionError> {
        let _pause = self.group.log().pause_merges().await;
        let Some(range) = SealedRange::of(&self.group).await else { return Ok(CompactionStats::default()) };
        let horizon = self.group.machine().read().partition(None).tombstone_horizon().clone();
        let retention_passed = horizon.retention_passed(now_ms, options.delete_retention_ms);
        let copied = self.group.log().copied();
        let mut stats = CompactionStats::default();
        let mut findings = Findings::default();
        let mut damaged = false;
        let mut from = range.first;
        let mut examined = Offset::ZERO;
        while from <= range.last {
            let Candidates { keys, next, end } = self.candidates(&range, from, options).await?;
            let to = next.unwrap_or(range.last + 1);
            examined = examined.max(end);
            let filter = CompactionFilter::new(keys, horizon.clone(), retention_passed, findings);
            let filter = Arc::new(Mutex::new(filter.thinning(options.thins)));
            for segment in range.segments.iter().filter(|s| s.last_index >= from && s.first_index < to) {
                match range.rewrite(segment, from..to, compact_with(filter.clone())).await {
                    Ok(done) => {
                        stats.bytes_before += done.bytes_before;
                        stats.bytes_after += done.bytes_after;
                        stats.entries += done.entries;
                    }
                    // The segment is repaired. The next run scans everything again.
                    Err(RewriteError::Damaged { .. }) if self.try_repair(segment).await => return Ok(stats),
                    Err(error @ RewriteError::Damaged { .. }) => {
                        tracing::error!(%error, "compaction skips a damaged segment until it is repaired");
                        damaged = true;
                    }
                    // Retention has deleted the segment.
                    Err(RewriteError::Missing { .. }) => {}
                    Err(error) => return Err(error.into()),
                }
            }
            findings = std::mem::replace(&mut *filter.lock(), CompactionFilter::idle()).into_findings();
            stats.passes += 1;
            from = to;
        }
        if self.group.log().copied() != copied {
            return Ok(stats); // a repair replaced entries during the scan
        }
        let mut state = self.current_state();
        (state.compacted_to, state.has_thinned) = (Some(range.last), options.thins);
        state.report = findings.report(examined).filter(|_| !damaged);
        state.findings = findings;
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
        options: &CompactionOptions,
    ) -> Result<Candidates, CompactionError> {
        let mut found = Candidates { keys: NewestKeys::within(options.memory_bytes), next: None, end: Offset::ZERO };
        let mut at = from;
        while at <= range.last {
            let (entries, bytes) = range.read(&mut at, READ_BYTES).await?;
            let scan = move || entries.iter().try_for_each(|entry| found.add(entry)).map(|()| found);
            found = self.tasks.spawn_blocking(scan).await??;
            let due = Duration::from_secs_f64(bytes as f64 / options.bytes_per_second.max(1) as f64);
            tokio::time::sleep(due).await;
        }
        Ok(found)
    }

    /// The leader and this replica's report for it. `None` on the leader itself, and while either is unknown.
    pub fn tombstone_report(&self) -> Option<(NodeId, TombstoneHorizon)> {
        let leader = self.group.leadership();
        let leader = leader.leader.filter(|_| !leader.is_self)?;
        Some((leader, self.current_state().report.clone()?))
    }

    /// Records another replica's report.
    pub fn record_tombstone_report(&self, node: NodeId, report: &TombstoneHorizon) {
        // Normalize it like an agreed horizon, sorted and within bounds, whatever the peer sent.
        if let Some(report) = TombstoneHorizon::merge([report], 0) {
            let members_at = self.group.members_at();
            self.state.lock().peer_reports.insert(node, (members_at, report));
        }
    }

    /// On the leader, proposes the horizon that holds for all members, if it frees tombstones and the previous horizon
    /// has been fully processed. It is stamped with `stamp_ms`, and the previous one's age is measured at `now_ms`.
    ///
    /// # Errors
    /// The proposal failed.
    pub async fn advance_tombstone_horizon(
        &self,
        options: &CompactionOptions,
        now_ms: i64,
        stamp_ms: i64,
    ) -> Result<(), Refusal> {
        if !self.group.leadership().is_self {
            self.state.lock().peer_reports.clear();
            return Ok(());
        }
        let Some(agreed) = self.restamped(stamp_ms).or_else(|| self.next_horizon(options, now_ms, stamp_ms)) else {
            return Ok(());
        };
        let head = EntryHead::TombstoneHorizon(agreed).encode();
        let head_len = u32::try_from(head.len()).unwrap_or(u32::MAX);
        let proposal = Proposal { mark: self.group.mark(), time_ms: Proposal::NO_TIME, head_len, payload: head };
        let proposed = self.group.propose(proposal).await;
        proposed.map(drop).map_err(|error| Refusal::new(Reason::NotLeader, error.to_string()))
    }

    /// The current horizon with a new time, if its own is in the future and would keep all tombstones until then.
    fn restamped(&self, stamped_ms: i64) -> Option<TombstoneHorizon> {
        let set = self.group.machine().read();
        let machine = set.partition(None);
        let horizon = machine.tombstone_horizon();
        (horizon.stamped_ms.saturating_sub(stamped_ms) > FUTURE_MS)
            .then(|| TombstoneHorizon { stamped_ms, ..horizon.clone() })
    }

    fn next_horizon(&self, options: &CompactionOptions, now_ms: i64, stamp_ms: i64) -> Option<TombstoneHorizon> {
        let (voters, learners) = self.group.members();
        let state = self.current_state();
        let (own, members_at) = (self.group.node(), self.group.members_at());
        let peer_report =
            |node: &NodeId| state.peer_reports.get(node).filter(|(at, _)| *at == members_at).map(|(_, report)| report);
        let report_of = |node: &NodeId| if *node == own { state.report.as_ref() } else { peer_report(node) };
        let reports: Vec<&TombstoneHorizon> = voters.iter().chain(&learners).map(report_of).collect::<Option<_>>()?;
        let agreed = TombstoneHorizon::merge(reports, stamp_ms)?;
        let set = self.group.machine().read();
        let machine = set.partition(None);
        let before = machine.tombstone_horizon();
        let is_progress = state.findings.covers_more(&agreed, before);
        let is_done = before.retention_passed(now_ms, options.delete_retention_ms) && !state.findings.is_pending();
        (is_progress && is_done && agreed.offset >= before.offset && agreed.offset <= machine.next_offset())
            .then_some(agreed)
    }
}

/// Compacts an entry, given its head and its body; `None` if it stays as it is.
fn compact_with(filter: Arc<Mutex<CompactionFilter>>) -> impl Fn(&[u8], &[u8]) -> Option<(EntryHead, Bytes)> {
    move |head, body| {
        let Ok(head) = EntryHead::decode(head) else {
            filter.lock().mark_unknown();
            return None;
        };
        filter.lock().compact(&head, body)
    }
}
