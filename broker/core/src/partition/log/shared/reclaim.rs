//! Removes deleted sections from a shared group's segments. Such a log is purged only up to the oldest record that any
//! of its partitions retains, so one quiet partition would keep the deleted records of all others on the disk.
//!
//! A section is *deleted* if it lies wholly below its partition's log start. A rewrite leaves its placeholders. Each
//! replica decides on its own, and scans a segment at most once to learn what it holds.
//!
//! Invariant: a log start is used only once this replica can't lose it. Its entry is then durable or, in a group that
//! acknowledges from memory, in a segment: a quorum can lose a later entry, and this replica would truncate it.
//!
//! The placeholders take about 100 bytes for each deleted batch, until all of the group's partitions have passed it.

mod usage;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
};

use busbar_machine::partition::{Section, SetHead, SetMachine, Slot};
use busbar_proto::{LogIndex, Offset, PartitionId};
use busbar_storage::{Entry, NewPayload, ReadError, RewriteError, SegmentInfo, SegmentsVersion};
use parking_lot::Mutex;

use self::usage::{LogStarts, SegmentUsage};
use crate::{
    env::clock::timer_now,
    raft::{Group, adapter::convert},
};

/// Bytes per read in a scan.
const READ_BYTES: usize = 1 << 20;
/// A log may have this many segments beyond twice its retained bytes. When all partitions expire together, the purge
/// lags by less, so nothing is rewritten.
const SLACK_SEGMENTS: u64 = 2;

/// The log starts at one applied entry.
#[derive(Clone, Debug, Default)]
struct Snapshot {
    at: u64,
    /// The local starts of a shared group.
    starts: LogStarts,
    /// The log starts that clients see, in either layout.
    deleted_below: BTreeMap<Slot, Offset>,
}

/// All that a refresh depends on, besides the snapshots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct LogVersion {
    segments: SegmentsVersion,
    applied: LogIndex,
    durable: Option<u64>,
    copied: u64,
}

/// What a replica has learned. It is not persisted.
#[derive(Debug, Default)]
struct State {
    /// The newest log starts that can't be lost.
    safe: Snapshot,
    /// The oldest and the newest of the snapshots that can still be lost.
    pending: Vec<Snapshot>,
    /// How many times a repair had replaced entries with copies, which may have their deleted sections again.
    copied: u64,
    /// The scanned segments, by first index.
    usages: BTreeMap<u64, SegmentUsage>,
    /// `safe.at` in the last complete pass, and how much of the log up to there was sealed.
    checked: Option<(u64, u64)>,
    /// The [`progress`] at the last observation, so that an idle log's segments are not listed again.
    observed: Option<(LogVersion, (u64, u64))>,
}

impl State {
    /// Until a partition's log start has moved, no section is deleted.
    fn has_log_starts(&self) -> bool {
        !self.newest().starts.is_empty()
    }

    fn newest(&self) -> &Snapshot {
        self.pending.last().unwrap_or(&self.safe)
    }
}

/// What the caller knows about the log.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Retained {
    /// The bytes of all retained records.
    pub(crate) bytes: u64,
    /// The last entry that a purge is about to remove.
    pub(crate) purge_end: Option<LogIndex>,
}

/// Reclaims the space of one replica's deleted sections. A log that is not shared has none.
pub(crate) struct Reclaimer {
    group: Arc<Group<SetMachine>>,
    is_fsynced: bool,
    /// Locked for the duration of a pass.
    state: tokio::sync::Mutex<State>,
}

impl Reclaimer {
    pub(in crate::partition) fn new(group: Arc<Group<SetMachine>>, is_fsynced: bool) -> Self {
        Self { group, is_fsynced, state: tokio::sync::Mutex::default() }
    }

    /// Notes the current log starts. Returns whether [`Self::reclaim`] may find work, which takes no scan.
    pub(crate) async fn observe(&self) -> bool {
        let mut state = self.state.lock().await;
        let current = self.snapshot();
        if current.starts != state.newest().starts || current.deleted_below != state.newest().deleted_below {
            // The oldest snapshot stays, so that one becomes safe even if the log starts keep moving.
            state.pending.truncate(1);
            state.pending.push(current);
            state.observed = None;
        }

        let is_large = state.has_log_starts() && self.group.log().size_bytes() > self.size_limit(0);
        if !is_large && state.pending.is_empty() {
            return false;
        }

        let version = self.log_version();
        if state.observed.is_none_or(|(observed, _)| observed != version) {
            let segments = self.refresh(&mut state).await;
            let reached = progress(&state, &segments);
            state.observed = Some((version, reached));
        }
        is_large && state.checked != state.observed.map(|(_, reached)| reached)
    }

    fn log_version(&self) -> LogVersion {
        let log = self.group.log();
        let applied = self.group.machine().applied().at.index;
        LogVersion { segments: log.segments_version(), applied, durable: log.durable_index(), copied: log.copied() }
    }

    fn snapshot(&self) -> Snapshot {
        let machine = self.group.machine().read();
        let starts = machine.partitions().filter_map(|(slot, partition)| Some((slot?, partition.local_start())));
        let starts = starts.filter(|(_, start)| *start > Offset::ZERO).collect();
        let deleted_below = machine.partitions().map(|(slot, partition)| (slot, partition.log_start()));
        let deleted_below = deleted_below.filter(|(_, start)| *start > Offset::ZERO).collect();
        Snapshot { at: machine.applied().map_or(0, |at| at.index.get()), starts, deleted_below }
    }

    /// The newest observed log starts that this replica can't lose, for the partitions that have deleted records.
    pub(in crate::partition) async fn safe_log_starts(&self) -> BTreeMap<Slot, Offset> {
        let mut state = self.state.lock().await;
        if !state.pending.is_empty() {
            self.refresh(&mut state).await;
        }
        state.safe.deleted_below.clone()
    }

    /// Adopts the log starts that have become safe, and drops outdated scans. Returns the applied segments.
    async fn refresh(&self, state: &mut State) -> Vec<SegmentInfo> {
        let log = self.group.log();
        let mut segments = log.segments().await;

        // A snapshot is safe once its entry is stored for good, or even purged.
        let last_stored = if self.is_fsynced { log.durable_index() } else { segments.last().map(|it| it.last_index) };
        let last_purged = log.state().purged.map(|at| at.index);
        if let Some(last_safe) = last_stored.max(last_purged) {
            let safe_count = state.pending.partition_point(|snapshot| snapshot.at <= last_safe);
            if let Some(newest) = state.pending.drain(..safe_count).next_back() {
                state.safe = newest;
            }
        }

        // A repair may have brought deleted sections back, which makes all scans outdated.
        let copied = log.copied();
        if state.copied != copied {
            state.copied = copied;
            state.usages.clear();
            state.checked = None;
        }

        // Forget the scans of segments that no longer exist.
        state.usages.retain(|first, _| segments.binary_search_by_key(first, |segment| segment.first_index).is_ok());
        let applied = self.group.machine().applied().at.index.get();
        segments.retain(|segment| segment.last_index <= applied);
        segments
    }

    fn size_limit(&self, retained_bytes: u64) -> u64 {
        retained_bytes.saturating_mul(2).saturating_add(SLACK_SEGMENTS * self.group.log().segment_bytes())
    }

    /// While the log is too large, rewrites the sealed segments that are at least half deleted, oldest first.
    /// Returns the bytes freed. Cancel safe.
    ///
    /// # Errors
    /// The first failure, such as a full disk or a damaged segment. The other segments are rewritten nevertheless.
    pub(crate) async fn reclaim(&self, retained: Retained) -> io::Result<u64> {
        let mut state = self.state.lock().await;
        let _pause = self.group.log().pause_merges().await;
        let segments = self.refresh(&mut state).await;

        // The segments that a purge is about to remove need no rewrite, and don't count toward the size.
        let is_purged = |segment: &&SegmentInfo| retained.purge_end.is_some_and(|end| segment.last_index <= end.get());
        let purged_bytes: u64 = segments.iter().take_while(is_purged).map(|segment| segment.bytes).sum();
        let mut excess = self.group.log().read_size_bytes().await.saturating_sub(purged_bytes);
        excess = excess.saturating_sub(self.size_limit(retained.bytes));

        let mut freed = 0;
        let mut result = Ok(());
        for segment in segments.iter().skip_while(is_purged).filter(|segment| segment.sealed) {
            if freed >= excess || state.safe.starts.is_empty() || self.group.is_stopped() {
                break;
            }

            match self.clean(&mut state, segment, segment.bytes.div_ceil(2)).await {
                Ok(bytes) => freed += bytes,
                Err(error) => result = result.and(Err(error)),
            }
        }

        result?;
        state.checked = Some(progress(&state, &segments));
        Ok(freed)
    }

    /// Removes every deleted section from the sealed segments. Returns the end of the last segment that has or had one,
    /// because other files may still hold the entries up to there, and the first failure. Cancel safe.
    pub(crate) async fn erase(&self) -> (Option<LogIndex>, io::Result<()>) {
        let mut state = self.state.lock().await;
        if !state.has_log_starts() {
            return (None, Ok(()));
        }

        let _pause = self.group.log().pause_merges().await;
        let segments = self.refresh(&mut state).await;

        // The partitions whose log start is not reached yet. Once there is none, later segments have nothing deleted.
        let mut ahead = self.starts_in_log(&state.safe.starts);
        let mut last = None;
        let mut result = Ok(());
        for segment in &segments {
            if ahead.is_empty() || self.group.is_stopped() {
                break;
            }

            result = result.and(self.clean(&mut state, segment, 1).await.map(drop));
            if let Some(usage) = state.usages.get(&segment.first_index) {
                ahead.retain(|partition, start| usage.next_offset(*partition) < *start);
            }
            last = Some(LogIndex::new(segment.last_index));
        }
        (last, result)
    }

    /// The log starts that lie after the purged entries. All of them, if the checkpoint there can't be read.
    fn starts_in_log(&self, starts: &LogStarts) -> LogStarts {
        let mut starts = starts.clone();
        if !starts.is_empty() {
            let machine = self.state_at_last_purged().unwrap_or_default();
            starts.retain(|partition, start| machine.partition(Some(*partition)).next_offset() < *start);
        }
        starts
    }

    /// The state at exactly the last purged entry; `None` without a readable checkpoint there.
    fn state_at_last_purged(&self) -> Option<SetMachine> {
        let purged = self.group.log().state().purged?;
        let checkpoint = self.group.checkpoint_from(LogIndex::new(purged.index)).ok()??;
        if checkpoint.last?.index != purged.index {
            return None;
        }
        SetMachine::decode(&checkpoint.data).ok()
    }

    /// Scans the segment unless that was done, and rewrites it if it is sealed and about `least_bytes` of it are
    /// deleted. Returns the bytes freed.
    async fn clean(&self, state: &mut State, segment: &SegmentInfo, least_bytes: u64) -> io::Result<u64> {
        // The usage is taken out of `state`, because a cancelled rewrite may still complete and make the usage wrong.
        let usage = match state.usages.remove(&segment.first_index) {
            Some(usage) if usage.last_index() == segment.last_index => usage,
            _ => self.scan(segment).await?,
        };

        let (usage, freed) = if segment.sealed && usage.deleted_bytes(&state.safe.starts) >= least_bytes {
            self.rewrite(segment, state.safe.starts.clone()).await?
        } else {
            (usage, 0)
        };

        state.usages.insert(segment.first_index, usage);
        Ok(freed)
    }

    /// The sections of a segment that were rejected, and so have no offsets.
    fn rejected(&self, segment: &SegmentInfo) -> BTreeSet<(PartitionId, LogIndex)> {
        let machine = self.group.machine().read();
        let partitions = machine.partitions().filter_map(|(slot, partition)| Some((slot?, partition)));
        let all = partitions.flat_map(|(id, partition)| partition.rejected_entries().map(move |index| (id, index)));
        all.filter(|(_, index)| (segment.first_index..=segment.last_index).contains(&index.get())).collect()
    }

    /// Reads the segment, pausing for half of the time. A fixed rate could be lower than that of the publishes.
    async fn scan(&self, segment: &SegmentInfo) -> Result<SegmentUsage, ReadError> {
        let mut usage = SegmentUsage::new(segment.last_index, self.rejected(segment));
        let mut at = LogIndex::new(segment.first_index);
        let end = LogIndex::new(segment.last_index).next();
        while at < end {
            let began = timer_now();
            let (entries, next) = match self.group.read_records_to(at, end, READ_BYTES).await {
                Err(ReadError::Purged { first }) => (Vec::new(), LogIndex::new(first)),
                read => read?,
            };

            for entry in entries {
                if let Ok(head) = SetHead::decode(&entry.head) {
                    usage.add(entry.index, &head, |_| false);
                }
            }

            at = next.max(at.next());
            tokio::time::sleep(timer_now() - began).await;
        }
        Ok(usage)
    }

    /// Returns what the new segment holds, and the bytes freed.
    async fn rewrite(&self, segment: &SegmentInfo, starts: LogStarts) -> io::Result<(SegmentUsage, u64)> {
        let usage = Arc::new(Mutex::new(SegmentUsage::new(segment.last_index, self.rejected(segment))));
        let left = usage.clone();
        let decide = move |entry: &Entry| {
            let (head, body) = entry.payload.split_at_checked(entry.head_len as usize)?;
            let head = SetHead::decode(head).ok().filter(|_| convert::is_normal(entry.kind))?;
            let is_deleted = |section: &Section| usage::is_deleted(section, &starts);
            left.lock().add(LogIndex::new(entry.index), &head, is_deleted);
            head.without(body, is_deleted).map(|new| NewPayload { head_len: new.head_len, payload: new.bytes })
        };

        match self.group.log().rewrite_segment(segment.first_index, Box::new(decide)).await {
            Ok(done) => Ok((std::mem::take(&mut *usage.lock()), done.bytes_before.saturating_sub(done.bytes_after))),
            // Retention has deleted the segment.
            Err(RewriteError::Missing { .. }) => Ok((SegmentUsage::default(), segment.bytes)),
            // The next scan repairs a damaged segment.
            Err(error) => Err(io::Error::other(error)),
        }
    }
}

/// A pass is due when this changes: a log start has moved, or more of the entries before it are sealed.
fn progress(state: &State, segments: &[SegmentInfo]) -> (u64, u64) {
    let sealed_to = segments.iter().rfind(|segment| segment.sealed).map_or(0, |segment| segment.last_index);
    (state.safe.at, sealed_to.min(state.safe.at))
}
