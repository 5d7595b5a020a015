//! The state that all parts of one engine share: the groups, the queue, the ring, the counters and the stop reason.
//!
//! Invariants: a stopped engine stays stopped and reports the first reason. The fatal hook is called at most once. This
//! module never reads or writes a file.
//!
//! *Maintenance* is the thread that moves entries from the ring into segments, and runs the queued jobs.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use tokio::sync::Semaphore;

use crate::cache::TailCache;
use crate::cold::ReadAheadBudget;
use crate::error::advice_after_stop;
use crate::file_systems::FileSystems;
use crate::group::Group;
use crate::group::state::GroupState;
use crate::hard_state::Snapshot;
use crate::jobs::{Job, RewriteQueue};
use crate::journal::queue::{Queue, clone_error};
use crate::journal::ring::Ring;
use crate::options::{LogOptions, Threading};
use crate::page_cache::PageCache;
use crate::replica_tombstone::ReplicaTombstones;
use crate::segment::file::Segment;
use crate::segment::origin::Origin;
use crate::segment::shared_files::SharedFiles;
use crate::segment::store::SegmentStore;
use crate::types::{EngineStats, GroupId, RepairSource};
use crate::vfs::Vfs;
use crate::vfs::buffers::BufferPool;

/// Longest delay between two maintenance steps.
const DELAY_MAX: Duration = Duration::from_millis(500);
/// Minimum rate of paced maintenance writes.
const QUIET_BYTES_PER_SECOND: u64 = 8 << 20;
/// The most memory in idle read buffers: enough for the largest response. A node with a small tail cache keeps less.
const IDLE_BUFFER_BYTES_MAX: usize = 16 << 20;

/// Receives a fatal error. Called once, from an engine thread.
pub type FatalHook = Box<dyn Fn(&str) + Send + Sync>;

/// Counters behind [`EngineStats`].
#[derive(Debug, Default)]
pub(crate) struct Stats {
    pub(crate) syncs: AtomicU64,
    pub(crate) direct_writes: AtomicU64,
    pub(crate) direct_read_bytes: AtomicU64,
    pub(crate) journal_bytes: AtomicU64,
    pub(crate) entry_bytes: AtomicU64,
    pub(crate) frames: AtomicU64,
    pub(crate) retired_bytes: AtomicU64,
    pub(crate) promoted_bytes: AtomicU64,
    pub(crate) rewritten_bytes: AtomicU64,
    pub(crate) relocated_bytes: AtomicU64,
    pub(crate) sync_us_max: AtomicU64,
    pub(crate) sync_us_total: AtomicU64,
    pub(crate) syncs_by_duration: [AtomicU64; 32],
    pub(crate) stalls: AtomicU64,
    pub(crate) short_batches: AtomicU64,
    pub(crate) repaired: AtomicU64,
}

impl Stats {
    pub(crate) fn note_sync(&self, took: Duration) {
        let us = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        self.syncs.fetch_add(1, Relaxed);
        self.sync_us_total.fetch_add(us, Relaxed);
        let bucket = us.clamp(1, 1 << 31).next_power_of_two().ilog2() as usize;
        self.syncs_by_duration[bucket].fetch_add(1, Relaxed);
        self.sync_us_max.fetch_max(us, Relaxed);
    }
}

/// The shared state of one engine.
pub(crate) struct Core {
    pub(crate) vfs: Arc<dyn Vfs>,
    pub(crate) dir: PathBuf,
    pub(crate) options: LogOptions,
    pub(crate) file_systems: FileSystems,
    pub(crate) queue: Queue,
    /// See [`crate::GroupLog::is_beside_backlog`].
    pub(crate) is_overtaking: AtomicBool,
    pub(crate) ring: Ring,
    pub(crate) cache: TailCache,
    pub(crate) page_cache: PageCache,
    pub(crate) buffers: BufferPool,
    pub(crate) read_ahead: ReadAheadBudget,
    /// The pipes that may still be opened.
    pub(crate) pipes: Arc<Semaphore>,
    /// Whether the system has refused a pipe. Only the first refusal is a warning.
    pub(crate) was_pipe_refused: AtomicBool,
    pub(crate) store: SegmentStore,
    pub(crate) shared_files: SharedFiles,
    pub(crate) stats: Stats,
    pub(crate) groups: RwLock<HashMap<GroupId, Arc<Group>>>,
    /// Removed groups whose files may still exist. Lock order: `groups`, then `removed`.
    pub(crate) removed: Mutex<BTreeSet<GroupId>>,
    /// The tombstones of groups that left this node. A group that returned stays listed, to reserve its space in the
    /// snapshot, but tracks its tombstone in its own state. Lock order: `removed`, then `tombstones`.
    pub(crate) tombstones: Mutex<ReplicaTombstones>,
    /// Removed groups whose removal is not yet durable.
    pub(crate) removing: Mutex<Vec<Arc<Group>>>,
    jobs: Mutex<VecDeque<Job>>,
    /// Queued segment rewrites, which run when maintenance is otherwise idle.
    pub(crate) rewrites: RewriteQueue,
    /// How many [`crate::Haste`] guards exist.
    pub(crate) haste_count: AtomicUsize,
    /// The appended bytes at the last [`Core::delay_in_haste`].
    paced_entry_bytes: AtomicU64,
    pub(crate) stopped: OnceLock<(String, io::Error)>,
    pub(crate) hook: OnceLock<FatalHook>,
    is_hook_called: AtomicBool,
    /// Where intact copies of damaged entries come from.
    pub(crate) repair_source: OnceLock<Arc<dyn RepairSource>>,
    /// A placeholder group for operations that belong to no group.
    pub(crate) node: Arc<Group>,
}

impl Core {
    /// Whether the disk has space for a journal file of `bytes`. An enlarged file may take at most a quarter of the
    /// free space.
    pub(crate) fn has_space_for(&self, bytes: u64) -> bool {
        let times = if bytes > self.options.file_bytes { 4 } else { 1 };
        self.vfs.available_bytes(&self.journal_dir()).is_ok_and(|free| free / times >= bytes)
    }

    /// A running engine without groups.
    pub(crate) fn new(vfs: Arc<dyn Vfs>, dir: &Path, options: LogOptions, ring: Ring, written: &Snapshot) -> Core {
        Core {
            queue: Queue::new(options.queue_bytes),
            is_overtaking: AtomicBool::new(false),
            ring,
            cache: TailCache::new(options.tail_cache_bytes),
            page_cache: PageCache::new(options.page_cache_bytes),
            buffers: BufferPool::new(IDLE_BUFFER_BYTES_MAX.min(options.tail_cache_bytes / 4)),
            read_ahead: ReadAheadBudget::new(options.read_ahead_bytes),
            pipes: Arc::new(Semaphore::new(options.pipes_max)),
            was_pipe_refused: AtomicBool::new(false),
            store: SegmentStore::new(Arc::clone(&vfs), options.clone()),
            shared_files: SharedFiles::new(options.file_bytes),
            file_systems: FileSystems::default(),
            stats: Stats::default(),
            groups: RwLock::default(),
            removed: Mutex::new(written.removed.clone()),
            tombstones: Mutex::new(written.tombstones.clone()),
            removing: Mutex::default(),
            jobs: Mutex::default(),
            rewrites: RewriteQueue::default(),
            haste_count: AtomicUsize::new(0),
            paced_entry_bytes: AtomicU64::new(0),
            stopped: OnceLock::new(),
            hook: OnceLock::new(),
            is_hook_called: AtomicBool::new(false),
            repair_source: OnceLock::new(),
            node: Group::new(dir, GroupId(u64::MAX), GroupState::default()),
            dir: dir.to_owned(),
            options,
            vfs,
        }
    }

    /// Registers the recovered groups and queues the unfinished removals.
    pub(crate) fn restore(&self, found: BTreeMap<GroupId, GroupState>, written: &Snapshot) {
        let mut groups = self.groups.write();
        for (id, mut inner) in found {
            inner.replica_tombstone = written.tombstones.get(&id).and_then(|tombstone| tombstone.last);
            groups.insert(id, self.make_group(id, inner));
        }

        for id in &written.removed {
            let mut gone = GroupState::default();
            gone.removed = true;
            self.add_job(Job::Remove(self.make_group(*id, gone)));
        }
    }

    /// Sleeps after a maintenance step that wrote `bytes` in `took`, to leave the disk to the journal. The delay keeps
    /// maintenance at about twice the journal's fill rate. There is no delay if the ring is short of files or other
    /// jobs are waiting.
    pub(crate) fn pace_after(&self, took: Duration, bytes: u64) {
        let can_wait = |job: &Job| matches!(job, Job::ReclaimSharedFiles);
        let urgent = self.ring.is_stopping() || self.ring.is_urgent() || !self.jobs.lock().iter().all(can_wait);
        if urgent || self.options.threading == Threading::Manual {
            return;
        }

        self.ring.sleep(self.delay_after(took, bytes));
    }

    /// The delay of [`Core::pace_after`].
    pub(crate) fn delay_after(&self, took: Duration, bytes: u64) -> Duration {
        if self.haste_count.load(Relaxed) > 0 {
            return self.delay_in_haste(took);
        }

        // Two limits apply, and the longer delay wins: a rate of bytes, and a share of the time.
        let bytes_per_second = QUIET_BYTES_PER_SECOND.max(2 * self.ring.fill_rate());
        let delay_for_pace = Duration::from_secs_f64(bytes as f64 / bytes_per_second as f64).saturating_sub(took);
        self.delay_for_duty(took).max(delay_for_pace).min(DELAY_MAX)
    }

    /// No delay unless entries were appended since the last call.
    pub(crate) fn delay_in_haste(&self, took: Duration) -> Duration {
        let appended = self.stats.entry_bytes.load(Relaxed);
        let is_idle = self.paced_entry_bytes.swap(appended, Relaxed) == appended;
        if is_idle { Duration::ZERO } else { self.delay_for_duty(took).min(DELAY_MAX) }
    }

    fn delay_for_duty(&self, took: Duration) -> Duration {
        let busy_percent = self.options.retire_duty_percent;
        took * (100 - busy_percent) / busy_percent
    }

    /// Counters since the engine was opened.
    pub(crate) fn stats(&self) -> EngineStats {
        let stats = &self.stats;
        EngineStats {
            syncs: stats.syncs.load(Relaxed),
            direct_writes: stats.direct_writes.load(Relaxed),
            direct_read_bytes: stats.direct_read_bytes.load(Relaxed),
            journal_bytes: stats.journal_bytes.load(Relaxed),
            entry_bytes: stats.entry_bytes.load(Relaxed),
            frames: stats.frames.load(Relaxed),
            files: self.ring.len() as u64,
            retired_bytes: stats.retired_bytes.load(Relaxed),
            promoted_bytes: stats.promoted_bytes.load(Relaxed),
            rewritten_bytes: stats.rewritten_bytes.load(Relaxed),
            relocated_bytes: stats.relocated_bytes.load(Relaxed),
            cache_bytes: self.cache.bytes() as u64,
            queue_bytes: self.queue.bytes() as u64,
            sync_us_max: stats.sync_us_max.load(Relaxed),
            sync_us_total: stats.sync_us_total.load(Relaxed),
            syncs_by_duration: stats.syncs_by_duration.each_ref().map(|count| count.load(Relaxed)),
            stalls: stats.stalls.load(Relaxed),
            short_batches: stats.short_batches.load(Relaxed),
            repaired: stats.repaired.load(Relaxed),
        }
    }

    pub(crate) fn journal_dir(&self) -> PathBuf {
        self.dir.join("journal")
    }

    pub(crate) fn groups_dir(&self) -> PathBuf {
        self.dir.join("groups")
    }

    pub(crate) fn make_group(&self, id: GroupId, inner: GroupState) -> Arc<Group> {
        Group::new(&self.dir, id, inner)
    }

    /// Why the engine stopped, if it has.
    pub(crate) fn stopped(&self) -> Option<&str> {
        self.stopped.get().map(|(text, _)| text.as_str())
    }

    /// The error that a stopped engine returns to callers.
    pub(crate) fn stopped_error(&self) -> Option<io::Error> {
        self.stopped.get().map(|(text, error)| io::Error::new(error.kind(), text.clone()))
    }

    /// Stops the engine after a failed write or sync. The state of the affected pages is unknown, so nothing is
    /// retried.
    pub(crate) fn poison(&self, action: &str, error: &io::Error) {
        let text = format!("cannot {action} in {}: {error}{}", self.dir.display(), advice_after_stop(error));
        if self.stopped.set((text, clone_error(error))).is_err() {
            return;
        }

        let text = self.stopped().unwrap_or_default();
        tracing::error!(error = text, "the log engine has stopped permanently; restart the process");

        self.queue.close();
        self.rewrites.close();
        self.cancel_jobs();
        self.ring.wake();
        self.groups.read().values().for_each(|group| group.changed.notify_waiters());

        self.call_fatal_hook();
    }

    /// Calls the fatal hook if the engine has stopped. The thread that sets the hook and the thread that stops the
    /// engine may both get here, and only the first calls the hook.
    pub(crate) fn call_fatal_hook(&self) {
        if let Some(text) = self.stopped()
            && let Some(hook) = self.hook.get()
            && !self.is_hook_called.swap(true, Relaxed)
        {
            hook(text);
        }
    }

    pub(crate) fn add_job(&self, job: Job) {
        self.jobs.lock().push_back(job);
        self.ring.wake();
    }

    /// Drops all queued jobs, which fails the callers that wait for them.
    pub(crate) fn cancel_jobs(&self) {
        self.jobs.lock().clear();
    }

    pub(crate) fn next_job(&self) -> Option<Job> {
        self.jobs.lock().pop_front()
    }

    pub(crate) fn has_jobs(&self) -> bool {
        !self.jobs.lock().is_empty() || !self.rewrites.is_empty()
    }

    /// Registers a segment that may be part of a shared file.
    pub(crate) fn track_share(&self, segment: &Segment) {
        self.shared_files.insert(segment, || self.add_job(Job::ReclaimSharedFiles));
    }

    /// Unregisters a group's part of a shared file.
    pub(crate) fn untrack_share(&self, group: GroupId, origin: Origin) {
        self.shared_files.remove(group, origin, || self.add_job(Job::ReclaimSharedFiles));
    }
}
