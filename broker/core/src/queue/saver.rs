//! Turns a partition's jobs into commits, and says how many jobs the committed state has room for. Pure.
//!
//! A commit has an offset, and a *state* that describes the records beyond the offset for the next leader.
//!
//! A commit usually appends its changes to the last one.
//!
//! Invariants: at most one snapshot is in flight. A snapshot appends only to one that is known to be committed.

use busbar_delivery::{
    delayed_ranges::DelayedRange,
    queue_state::{JOBS_MAX, Removed, SavedJob, SavedQueue},
    ranges::Ranges,
    window::Clock,
};
use busbar_machine::group::Committed;
use busbar_proto::{Offset, limits::QUEUE_STATE_BYTES_MAX};
use bytes::Bytes;
use tokio::time::Instant;

use super::{job::Job, jobs::Jobs};

/// From this size on no job is added, so that the state has room for every outcome of the existing jobs.
const GROWTH_BYTES_MAX: usize = QUEUE_STATE_BYTES_MAX / 2;
/// The state is rewritten once a quarter of its size, and at least this much, is appended.
const APPENDED_BYTES_MIN: usize = 4 << 10;
/// The state is also rewritten once the wall clock has stepped by this much, because the saved times count by it.
const CLOCK_STEP_MS: u64 = 500;

/// Counts the snapshots.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Version(u64);

/// The content of one commit.
#[derive(Debug)]
pub(crate) struct Snapshot {
    pub(crate) committed: Committed,
    /// The state has only changes, and is appended to the state of the last snapshot.
    pub(crate) is_appended: bool,
    pub(crate) version: Version,
}

/// All that is saved.
#[derive(Clone, Copy)]
pub(super) struct Source<'a> {
    pub(super) jobs: &'a Jobs,
    pub(super) delayed: &'a [DelayedRange],
    pub(super) removed: &'a Removed,
}

impl Source<'_> {
    /// Every record below this offset is done.
    pub(super) fn offset(self) -> Offset {
        let first = self.jobs.done().first_missing(Offset::ZERO);
        self.delayed.first().map_or(first, |range| range.start.min(first))
    }

    /// The state of these offsets, apart from their jobs.
    fn state(self, offsets: &Ranges, clock: &Clock) -> SavedQueue {
        let first = self.offset();
        let mut done = Ranges::default();
        for (start, end) in offsets.iter().flat_map(|(start, end)| self.jobs.done().within(start.max(first), end)) {
            done.insert(start, end);
        }

        let delayed = self.delayed.to_vec();
        SavedQueue { saved_ms: clock.unix_ms, done, delayed, removed: self.removed.clone(), ..SavedQueue::default() }
    }

    /// Lists the jobs without a history too, because a delayed record that is due has counted as done.
    fn encode_changes(self, offsets: &Ranges, has_tables: bool, clock: &Clock) -> Bytes {
        let jobs = offsets.iter().flat_map(|(start, end)| self.jobs.within(start..end));
        self.state(offsets, clock).encode_changes(save(jobs, clock), has_tables)
    }
}

/// A duplicate is left out, and so is saved as done.
fn save<'a>(jobs: impl Iterator<Item = (Offset, &'a Job)>, clock: &Clock) -> impl Iterator<Item = (Offset, SavedJob)> {
    jobs.filter(|(_, job)| !job.is_duplicate).map(|(offset, job)| (offset, job.save(clock)))
}

/// The last whole state, to which commits append.
#[derive(Debug)]
struct Base {
    bytes: usize,
    jobs: usize,
    at: Instant,
    unix_ms: i64,
}

#[derive(Debug, Default)]
pub(super) struct Saver {
    sent: Version,
    durable: Version,
    /// `None` if the next snapshot must be whole.
    base: Option<Base>,
    /// The size of the state as of the last snapshot.
    bytes: usize,
    /// A whole snapshot is due, even if no job has changed.
    must_rewrite: bool,
}

impl Saver {
    pub(super) fn new(bytes: usize) -> Self {
        Self { bytes, ..Self::default() }
    }

    pub(super) fn must_rewrite(&self) -> bool {
        self.must_rewrite
    }

    pub(super) fn durable(&self) -> Version {
        self.durable
    }

    /// The snapshot that has all changes so far.
    pub(super) fn version(&self, is_dirty: bool) -> Version {
        Version(self.sent.0 + u64::from(is_dirty))
    }

    /// How many jobs may be added.
    pub(super) fn room(&self, jobs: &Jobs) -> usize {
        if self.bytes < GROWTH_BYTES_MAX { JOBS_MAX.saturating_sub(jobs.len()) } else { 0 }
    }

    /// Whether the state has room for one more lease. `is_new` says that the job was never leased.
    pub(super) fn has_room_for_lease(&self, jobs: &Jobs, is_new: bool) -> bool {
        !is_new || self.bytes < GROWTH_BYTES_MAX || jobs.index().tried == 0
    }

    /// `changed` has the offsets that differ from the last snapshot, and `has_tables` says that the delayed or removed
    /// ranges do.
    pub(super) fn snapshot(
        &mut self,
        source: Source<'_>,
        changed: &Ranges,
        has_tables: bool,
        clock: &Clock,
    ) -> Snapshot {
        let offset = source.offset();
        let is_appended = self.may_append(source.jobs, clock);
        let state =
            if is_appended { source.encode_changes(changed, has_tables, clock) } else { self.rewrite(source, clock) };

        self.bytes = state.len() + if is_appended { self.bytes } else { 0 };
        self.sent = Version(self.sent.0 + 1);
        self.must_rewrite = false;
        let committed = Committed { offset, state, record_time_ms: source.jobs.newest_ms };
        Snapshot { committed, is_appended, version: self.sent }
    }

    fn may_append(&self, jobs: &Jobs, clock: &Clock) -> bool {
        let Some(base) = &self.base else { return false };
        let elapsed_ms = clock.now.saturating_duration_since(base.at).as_millis() as i64;
        let has_stepped = clock.unix_ms.abs_diff(base.unix_ms.saturating_add(elapsed_ms)) >= CLOCK_STEP_MS;
        let is_long = self.bytes - base.bytes > (base.bytes / 4).max(APPENDED_BYTES_MIN);
        let has_shrunk = jobs.len() <= base.jobs / 2;
        !has_stepped && !is_long && !has_shrunk
    }

    /// Encodes the whole state. Only the queue's own format sets a `base` to which later commits can append.
    fn rewrite(&mut self, source: Source<'_>, clock: &Clock) -> Bytes {
        let offset = source.offset();
        let mut all = Ranges::default();
        all.insert(Offset::ZERO, Offset::new(u64::MAX));
        let saved = source.state(&all, clock);
        let mut jobs =
            save(source.jobs.with_history(), clock).filter(|(_, job)| *job != SavedJob::default()).peekable();
        self.base = None;

        // Prefer a consumer group's format where it loses nothing. The state then stays small, as nothing is appended.
        if jobs.peek().is_none() && saved.removed == Removed::default() {
            let state = saved.to_state(offset).encode(offset);
            if state.len() <= APPENDED_BYTES_MIN {
                return state;
            }
        }

        let state = saved.encode_with(jobs);
        self.base = Some(Base { bytes: state.len(), jobs: source.jobs.len(), at: clock.now, unix_ms: clock.unix_ms });
        state
    }

    pub(super) fn committed(&mut self, version: Version) {
        self.durable = self.durable.max(version);
    }

    /// Makes a snapshot due that replaces the committed state, with all that was appended to it.
    pub(super) fn request_rewrite(&mut self) {
        self.base = None;
        self.must_rewrite = true;
    }
}
