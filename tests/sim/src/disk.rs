//! A node's disk: files that forget what was not synced, and a store of its state. The log engine's work is done by the
//! world between two steps ([`NodeDisk::work`]), as long after it was asked for as this disk takes.

use std::{ops::RangeInclusive, path::Path, sync::Arc, time::Duration};

use busbar_broker::env::{
    Disk, StateError, StateStore,
    state::{MemoryState, Pair},
};
use busbar_storage::{
    LogEngine, LogOptions, OpenError, RecoveryReport, Threading,
    sim::{Loss, SimVfs},
    vfs::Vfs,
};
use parking_lot::Mutex;

use crate::{dice::Dice, os, trace::Trace};

/// Files small enough that a short run goes round the ring, closes segments and takes checkpoints.
const JOURNAL_FILE_BYTES: u64 = 256 << 10;
const JOURNAL_FILES_MAX: usize = 4;
const SEGMENT_BYTES: u64 = 64 << 10;
/// Of nodes on which journal files may become segments as they are.
const LONG_SEGMENT_BYTES: u64 = JOURNAL_FILE_BYTES;
/// What is older is read from the disk, where it may not be as it was.
pub(crate) const TAIL_CACHE_BYTES: usize = 128 << 10;
/// Below this much free disk publishes are refused.
const RESERVE_BYTES: u64 = 512 << 10;
/// So many more recorded changes, and those are forgotten that are durable.
const SETTLE_EVERY: usize = 64;
/// What the engine does without being asked, such as emptying journal files, is looked after this often; ever more rarely,
/// up to the second, when there was nothing to do.
const UPKEEP_EVERY: Duration = Duration::from_millis(20);
const UPKEEP_RARELY: Duration = Duration::from_secs(1);

/// See the module. Survives the node's crashes.
pub struct NodeDisk(Mutex<State>);

struct State {
    segment_bytes: u64,
    files: SimVfs,
    state: Arc<Shelf>,
    engine: Option<LogEngine>,
    dice: Dice,
    trace: Trace,
    /// What a sync takes, in milliseconds.
    sync_ms: (u64, u64),
    busy_until: Duration,
    worked_at: Duration,
    /// From then until it looks for more.
    rest: Duration,
    /// Recorded changes when those that are durable are forgotten next.
    settle_from: usize,
    /// What the trace was told of the engine last: bytes written, syncs, bytes moved.
    told: [u64; 3],
}

/// The state store: what it takes is durable at once, whatever the log has got of it.
#[derive(Default)]
struct Shelf {
    kept: MemoryState,
    /// When it was given something last.
    stored_at: Mutex<Option<Duration>>,
}

impl NodeDisk {
    /// An empty disk; with long segments or short ones.
    pub fn new(dice: Dice, trace: Trace, is_long: bool) -> Arc<Self> {
        Arc::new(Self(Mutex::new(State {
            segment_bytes: if is_long { LONG_SEGMENT_BYTES } else { SEGMENT_BYTES },
            files: recorded(SimVfs::new()),
            state: Arc::default(),
            engine: None,
            dice,
            trace,
            sync_ms: (0, 2),
            busy_until: Duration::ZERO,
            worked_at: Duration::ZERO,
            rest: UPKEEP_EVERY,
            settle_from: SETTLE_EVERY,
            told: [0; 3],
        })))
    }

    /// Its files, to do harm to them.
    pub fn sim_files(&self) -> SimVfs {
        self.0.lock().files.clone()
    }

    /// What a sync takes from now on: milliseconds, from and below.
    pub fn set_sync_ms(&self, sync_ms: (u64, u64)) {
        self.0.lock().sync_ms = sync_ms;
    }

    /// Leaves this much room on the disk, or as much as anybody wants.
    pub fn set_room(&self, bytes: Option<u64>) {
        let files = self.sim_files();
        files.set_capacity(bytes.map(|bytes| files.used_bytes() + bytes));
    }

    /// The log engine that runs on it. Gone with the node's process.
    pub fn engine(&self) -> Option<LogEngine> {
        self.0.lock().engine.clone()
    }

    /// Does the log engine's work if it is due. Call inside the node's runtime.
    pub fn work(&self) {
        let now = os::elapsed();
        let engine = {
            let state = &mut *self.0.lock();
            if state.next_work().is_none_or(|at| at > now) {
                return;
            }
            state.busy_until = now + state.dice.ms(state.sync_ms.0..state.sync_ms.1);
            state.worked_at = now;
            state.engine.clone()
        };
        let Some(engine) = engine else { return };
        engine.drive_due();
        let stats = engine.stats();
        let state = &mut *self.0.lock();
        if state.files.trace_len() >= state.settle_from {
            state.files.settle();
            state.settle_from = state.files.trace_len() + SETTLE_EVERY;
        }
        let told = [stats.journal_bytes, stats.syncs, stats.retired_bytes];
        let has_worked = std::mem::replace(&mut state.told, told) != told;
        state.rest = if has_worked { UPKEEP_EVERY } else { (state.rest * 2).min(UPKEEP_RARELY) };
        if has_worked {
            state.trace.note(&[2, told[0], told[1], told[2]]);
        }
    }

    /// When [`NodeDisk::work`] has something to do next. `None` = never, as nothing runs on it.
    pub fn next_work(&self) -> Option<Duration> {
        self.0.lock().next_work()
    }

    /// What is found after the node has ended now: `loss` says what became of bytes that were not synced. What was queued
    /// for the disk may have got there, or a part of it, and nobody has heard of it. Call inside the node's runtime.
    pub fn crash(&self, loss: Loss) {
        let engine = self.engine();
        let before = self.sim_files().trace_len();
        engine.iter().for_each(LogEngine::drive_due);
        let state = &mut *self.0.lock();
        let changes = state.dice.within(before as u64..state.files.trace_len() as u64 + 1) as usize;
        state.files = recorded(state.files.crashed_at(changes, loss));
        state.engine = None;
        state.busy_until = Duration::ZERO;
        state.settle_from = SETTLE_EVERY;
    }

    /// When something was put into the state store last: a checkpoint, as a rule.
    pub fn stored_at(&self) -> Option<Duration> {
        *self.0.lock().state.stored_at.lock()
    }

    /// The state store is lost with all that is in it.
    pub fn lose_state(&self) {
        self.0.lock().state = Arc::default();
    }

    /// Everything is lost: another disk, an empty one, is in its place.
    pub fn lose_all(&self) {
        let state = &mut *self.0.lock();
        (state.files, state.state) = (recorded(SimVfs::new()), Arc::default());
    }
}

impl State {
    fn next_work(&self) -> Option<Duration> {
        let engine = self.engine.as_ref()?;
        if engine.queue_bytes() > 0 {
            return Some(self.busy_until);
        }
        let rest = if self.rest > UPKEEP_EVERY && engine.has_jobs() { UPKEEP_EVERY } else { self.rest };
        Some(self.busy_until.max(self.worked_at + rest))
    }
}

fn recorded(files: SimVfs) -> SimVfs {
    files.record();
    files
}

impl Disk for NodeDisk {
    fn files(&self) -> Arc<dyn Vfs> {
        Arc::new(self.sim_files())
    }

    fn open_log(&self, folder: &Path, options: LogOptions) -> Result<(LogEngine, RecoveryReport), OpenError> {
        let options = LogOptions {
            file_bytes: JOURNAL_FILE_BYTES,
            files_min: 2,
            files_max: JOURNAL_FILES_MAX,
            segment_bytes: self.0.lock().segment_bytes,
            tail_cache_bytes: TAIL_CACHE_BYTES,
            reserve_disk_bytes: RESERVE_BYTES,
            drive: Threading::Manual,
            ..options
        };
        let (engine, report) = LogEngine::open(self.files(), folder, options)?;
        let state = &mut *self.0.lock();
        (state.engine, state.rest) = (Some(engine.clone()), UPKEEP_EVERY);
        Ok((engine, report))
    }

    fn open_state(&self, _: &Path) -> Result<Arc<dyn StateStore>, StateError> {
        Ok(self.0.lock().state.clone())
    }
}

impl StateStore for Shelf {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StateError> {
        self.kept.get(key)
    }

    fn put(&self, key: &[u8], value: &[u8]) -> Result<(), StateError> {
        *self.stored_at.lock() = Some(os::elapsed());
        self.kept.put(key, value)
    }

    fn delete_range(&self, range: RangeInclusive<Vec<u8>>) -> Result<(), StateError> {
        self.kept.delete_range(range)
    }

    fn scan(&self, range: RangeInclusive<Vec<u8>>) -> Result<Vec<Pair>, StateError> {
        self.kept.scan(range)
    }
}
