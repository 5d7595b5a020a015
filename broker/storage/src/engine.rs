//! The engine: opens the folder, owns the threads, hands out groups.
//!
//! ```text
//!   GroupLog ── append, vote, cut ──▶ Queue ──▶ Writer (thread 1) ──▶ journal files
//!      │                                            │ retired, freed          ▲
//!      └── read ── memory, journal, segments        ▼                         │ zero-filled spares
//!                                     Upkeep (thread 2) ──▶ segments ── carried entries, segment ends
//! ```
//!
//! Invariants: one engine per folder (an exclusive lock); after the first failed write or sync every call fails and
//! the fatal hook was called once; closing makes everything queued durable before it returns.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::error::OpenError;
use crate::frame::size_of;
use crate::group::Group;
use crate::group::state::GroupState;
use crate::hard_state::Snapshot;
use crate::journal::header::FileHeader;
use crate::journal::queue::{Op, Pending};
use crate::journal::recovery::{RecoveryReport, recover};
use crate::journal::ring::Ring;
use crate::journal::writer::{Step, Writer};
use crate::log::GroupLog;
use crate::maintenance::Maintenance;
use crate::maintenance::spares::{new_file, unpaced};
use crate::options::{LogOptions, Threading};
use crate::replica_tombstone::ReplicaTombstone;
use crate::shared::Core;
use crate::types::{EngineStats, GroupId, RepairSource};
use crate::vfs::{Vfs, VfsLock};

/// With less than this free a disk counts as full, however large the reserve.
const FULL_BELOW: u64 = 64 << 20;

/// Who does the work.
enum Workers {
    Threads(std::thread::JoinHandle<()>, std::thread::JoinHandle<()>),
    Manual(Box<(Writer, Maintenance)>),
    None,
}

/// Ends with the last [`LogEngine`].
struct Owner {
    core: Arc<Core>,
    workers: Mutex<Workers>,
    /// Released last.
    lock: Mutex<Option<Box<dyn VfsLock>>>,
}

/// The log engine of one node. Clones are the same engine; dropping the last one closes it.
#[derive(Clone)]
pub struct LogEngine {
    owner: Arc<Owner>,
}

impl std::fmt::Debug for LogEngine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "LogEngine({})", self.owner.core.dir.display())
    }
}

impl LogEngine {
    /// Opens the folder, creating it when missing, and recovers what is in it. Blocking; reads at most the ring.
    ///
    /// # Errors
    /// [`OpenError::Locked`] when the folder is in use, [`OpenError::Corrupt`] when durable bytes are damaged (nothing
    /// is changed then), and I/O errors.
    pub fn open(vfs: Arc<dyn Vfs>, dir: &Path, options: LogOptions) -> Result<(LogEngine, RecoveryReport), OpenError> {
        options.validate()?;
        let (journal, groups) = (dir.join("journal"), dir.join("groups"));
        for path in [&journal, &groups] {
            vfs.create_dir_all(path).map_err(OpenError::io("create", path))?;
        }
        let lock_path = dir.join("LOCK");
        let lock = vfs.lock(&lock_path).map_err(OpenError::io("lock", &lock_path))?;
        let Some(lock) = lock else { return Err(OpenError::Locked(dir.to_owned())) };
        // A process that was killed may have left names, and the end of a file, in the system's cache only. What is found
        // there is gone on with, and told to others as durable.
        let parent = dir.parent().filter(|parent| !parent.as_os_str().is_empty());
        for path in parent.into_iter().chain([dir, journal.as_path()]) {
            vfs.sync_dir(path).map_err(OpenError::io("sync", path))?;
        }
        let group_dirs = vfs.list(&groups).map_err(OpenError::io("list", &groups))?;
        let mut found = recover(&*vfs, &journal, options.file_bytes, !group_dirs.is_empty())?;
        let full = found.active.as_ref().is_none_or(|active| active.is_full());
        if full && found.spares.is_empty() {
            let spare = new_file(&*vfs, &journal, found.next_slot, options.file_bytes, &mut unpaced);
            found.spares.push_back(spare.map_err(OpenError::io("create a journal file in", &journal))?);
            found.next_slot += 1;
        }
        found.report.orphans = orphans(&groups, &group_dirs, &found.written);
        let ring = Ring::new(found.sealed, found.spares, found.next_slot);
        if let Some(active) = &found.active {
            ring.set_active(Arc::clone(&active.file), active.pos);
        }
        let (drive, opened) = (options.drive, found.opened.saturating_add(1));
        let core = Arc::new(Core::new(vfs, dir, options, ring, &found.written));
        core.restore(found.groups, &found.written);
        let known = (found.written, found.next_superblock);
        let mut writer = Writer::new(Arc::clone(&core), found.active, found.generation, opened, known);
        writer.begin().map_err(OpenError::io("write the journal in", &journal))?;
        let workers = start(&core, writer, drive).map_err(OpenError::io("start threads for", dir))?;
        let owner = Owner { core, workers: Mutex::new(workers), lock: Mutex::new(Some(lock)) };
        Ok((LogEngine { owner: Arc::new(owner) }, found.report))
    }

    pub(crate) fn core(&self) -> &Arc<Core> {
        &self.owner.core
    }

    /// The log of a group, created empty when it is not known. The same log for the same id, every time.
    ///
    /// # Errors
    /// [`OpenError::Removed`] until nothing is left of a removed group, [`OpenError::TooManyGroups`] when the largest
    /// entry would no longer fit into a journal file behind the states of all groups.
    pub fn group(&self, id: GroupId) -> Result<GroupLog, OpenError> {
        let core = self.core();
        if let Some(text) = core.stopped() {
            return Err(OpenError::Stopped(text.to_owned()));
        }
        let mut groups = core.groups.write();
        if let Some(group) = groups.get(&id) {
            return Ok(GroupLog::new(Arc::clone(core), Arc::clone(group)));
        }
        let (removed, tombstones) = (core.removed.lock(), core.tombstones.lock());
        if removed.contains(&id) {
            return Err(OpenError::Removed(id));
        }
        // Groups whose removal is not written yet still take their full room.
        let known = groups.len() + 1 + core.removing.lock().len();
        let states = Snapshot::size_of(known, removed.len(), tombstones.len());
        let largest = size_of(core.options.max_payload_bytes()) + size_of(0);
        if FileHeader::data_start(states) + largest > core.options.file_bytes {
            return Err(OpenError::TooManyGroups { groups: groups.len() + 1 });
        }
        let group = core.make_group(id, GroupState::new(tombstones.get(&id)));
        groups.insert(id, Arc::clone(&group));
        Ok(GroupLog::new(Arc::clone(core), group))
    }

    /// The log of a group that is known already.
    pub fn find(&self, id: GroupId) -> Option<GroupLog> {
        let core = self.core();
        core.groups.read().get(&id).map(|group| GroupLog::new(Arc::clone(core), Arc::clone(group)))
    }

    /// Every group known, in order.
    pub fn groups(&self) -> Vec<GroupId> {
        let mut ids: Vec<GroupId> = self.core().groups.read().keys().copied().collect();
        ids.sort_unstable();
        ids
    }

    /// Groups that have left this node, are not back, and are remembered here; see [`LogEngine::leave_group`].
    pub fn left_groups(&self) -> Vec<GroupId> {
        let groups = self.core().groups.read();
        self.core().tombstones.lock().keys().filter(|id| !groups.contains_key(id)).copied().collect()
    }

    /// What such a group stands for.
    pub fn replica_tombstone_of(&self, id: GroupId) -> Option<ReplicaTombstone> {
        let groups = self.core().groups.read();
        self.core().tombstones.lock().get(&id).filter(|_| !groups.contains_key(&id)).copied()
    }

    /// Forgets a group that is no more anywhere, or will never be here again, and what it stood for if it has left before. Its
    /// files go in the background, and only then can the id be used again, for a new and empty log. Blocks until the removal is
    /// durable. Unknown ids are fine.
    ///
    /// # Errors
    /// The engine has stopped or has no room; [`io::ErrorKind::WouldBlock`], too, when files of a group that has left are not gone yet.
    pub fn remove_group(&self, id: GroupId) -> io::Result<()> {
        self.remove(id, false)
    }

    /// The same for a group that lives on elsewhere and may come back: what it had here is remembered. Its next log begins with its
    /// vote, and tells how far this one reached ([`GroupLog::replica_tombstone`]).
    ///
    /// # Errors
    /// As [`LogEngine::remove_group`].
    pub fn leave_group(&self, id: GroupId) -> io::Result<()> {
        self.remove(id, true)
    }

    fn remove(&self, id: GroupId, keep_tombstone: bool) -> io::Result<()> {
        let core = self.core();
        let Some(group) = self.begin_removal(id, keep_tombstone)? else { return Ok(()) };
        let (sender, receiver) = std::sync::mpsc::channel();
        {
            let mut inner = group.inner.lock();
            core.cache.dropped(inner.clear());
            let done = Box::new(move |result| drop(sender.send(result)));
            let pending = Pending::new(&group, Op::Remove(keep_tombstone), inner.epoch).durable(Some(done));
            if core.queue.push(pending).is_err() {
                return Err(core.stopped_error().unwrap_or_else(|| io::Error::other("the log engine is closed")));
            }
        }
        group.changed.notify_waiters();
        let closed = || io::Error::new(io::ErrorKind::BrokenPipe, "the log engine was closed meanwhile");
        if core.options.drive == Threading::Manual {
            self.drive();
            let full = || io::Error::new(io::ErrorKind::WouldBlock, "queued: the journal has no room now");
            return receiver.try_recv().unwrap_or_else(|_| Err(full()));
        }
        receiver.recv().unwrap_or_else(|_| Err(closed()))
    }

    /// Takes a group out of what is known, so that nobody finds it any more; `None` when there is nothing to remove.
    fn begin_removal(&self, id: GroupId, keep_tombstone: bool) -> io::Result<Option<Arc<Group>>> {
        let core = self.core();
        let mut groups = core.groups.write();
        let (mut removed, mut tombstones) = (core.removed.lock(), core.tombstones.lock());
        let group = match groups.remove(&id) {
            Some(group) => group,
            None if keep_tombstone || !tombstones.contains_key(&id) => return Ok(None),
            None if removed.contains(&id) => {
                let text = format!("files of group {id} are still there: try again");
                return Err(io::Error::new(io::ErrorKind::WouldBlock, text));
            }
            None => core.make_group(id, GroupState::default()), // only what it stands for is left
        };
        let mut inner = group.inner.lock();
        match ReplicaTombstone::of(&inner.hard, inner.replica_tombstone).filter(|_| keep_tombstone) {
            Some(replica_tombstone) => drop(tombstones.insert(id, replica_tombstone)),
            None => drop(tombstones.remove(&id)),
        }
        removed.insert(id);
        // From here on no file with its entries goes before the removal is durable.
        inner.drops += 1;
        drop(inner);
        core.removing.lock().push(Arc::clone(&group));
        Ok(Some(group))
    }

    /// Bytes that can still be written on the folder's file system.
    pub fn free_disk_bytes(&self) -> u64 {
        self.core().vfs.available_bytes(&self.core().dir).unwrap_or(0)
    }

    /// True below the reserve: new data should be refused now, before the disk is full.
    pub fn is_disk_low(&self) -> bool {
        self.free_disk_bytes() < self.core().options.reserve_disk_bytes
    }

    /// True well below the reserve, once the journal runs out of free files, too, and anyway when next to nothing is left: that is for
    /// what is small, and for what gives room back.
    pub fn is_disk_full(&self) -> bool {
        let full_below = (self.core().options.reserve_disk_bytes / 4).min(FULL_BELOW);
        match self.free_disk_bytes() {
            free if free < full_below / 4 => true,
            free => free < full_below && self.core().ring.is_short_of_spares(),
        }
    }

    /// Counters since it was opened.
    pub fn stats(&self) -> EngineStats {
        self.core().stats()
    }

    /// Bytes that wait to be written.
    pub fn queue_bytes(&self) -> usize {
        self.core().queue.bytes()
    }

    /// Whether the background was asked for something that it has not done yet.
    pub fn has_jobs(&self) -> bool {
        self.core().has_jobs()
    }

    /// Sets what is called, once, when a write or sync failed. The process should exit there: what the kernel holds
    /// of this folder can no longer be trusted. Called at once when it already happened. Only the first hook counts.
    pub fn on_fatal(&self, hook: impl Fn(&str) + Send + Sync + 'static) {
        let core = self.core();
        if core.hook.set(Box::new(hook)).is_ok()
            && let (Some(text), Some(hook)) = (core.stopped(), core.hook.get())
        {
            hook(text);
        }
    }

    /// Names where intact copies of damaged entries come from; reads that meet damage ask there from then on. Only the
    /// first one counts.
    pub fn set_repair_source(&self, repair_source: Arc<dyn RepairSource>) {
        let _ = self.core().repair_source.set(repair_source);
    }

    /// With [`Threading::Manual`]: does all work there is, then returns. Otherwise does nothing.
    pub fn drive(&self) {
        self.owner.drive(false);
    }

    /// The same, but what nobody waits for (lazy appends) is left until it is due, as with [`Threading::Threads`].
    pub fn drive_due(&self) {
        self.owner.drive(true);
    }

    /// Makes everything queued durable, stops the threads and gives the folder free. Later calls fail. Idempotent.
    pub fn close(&self) {
        self.owner.close();
    }
}

/// Folders below `groups/` that no group accounts for.
fn orphans(dir: &Path, names: &[String], written: &Snapshot) -> Vec<PathBuf> {
    let known = |name: &String| {
        let id = u64::from_str_radix(name, 16).map(GroupId);
        id.is_ok_and(|id| written.groups.contains_key(&id) || written.removed.contains(&id))
    };
    names.iter().filter(|name| !known(name)).map(|name| dir.join(name)).collect()
}

fn start(core: &Arc<Core>, writer: Writer, drive: Threading) -> io::Result<Workers> {
    let maintenance = Maintenance::new(Arc::clone(core));
    if drive == Threading::Manual {
        return Ok(Workers::Manual(Box::new((writer, maintenance))));
    }
    let journal = std::thread::Builder::new().name("log-journal".to_owned()).spawn(move || writer.run())?;
    let maintenance = std::thread::Builder::new().name("log-upkeep".to_owned()).spawn(move || maintenance.run())?;
    Ok(Workers::Threads(journal, maintenance))
}

impl Owner {
    fn drive(&self, honors_deadlines: bool) {
        let mut workers = self.workers.lock();
        let Workers::Manual(both) = &mut *workers else { return };
        let (writer, maintenance) = &mut **both;
        writer.honors_deadlines = honors_deadlines;
        loop {
            let wrote = match writer.step(false) {
                Ok(Step::Closed) => return,
                Ok(step) => step == Step::Busy,
                Err(error) => {
                    writer.fail(&error);
                    return;
                }
            };
            if !wrote && !maintenance.step(Some(&mut || pump(writer))) {
                return;
            }
        }
    }

    fn close(&self) {
        self.core.queue.close();
        self.drive(false);
        let workers = {
            let mut held = self.workers.lock();
            std::mem::replace(&mut *held, Workers::None)
        };
        match workers {
            Workers::None => return,
            Workers::Manual(both) => {
                let (mut writer, _) = *both;
                pump_until_closed(&mut writer);
            }
            Workers::Threads(journal, maintenance) => {
                // The upkeep goes on until the writer is done: the last writes may need the room it makes.
                if journal.thread().id() != std::thread::current().id() {
                    let _ = journal.join();
                }
                self.core.ring.stop();
                let _ = maintenance.join();
            }
        }
        self.core.rewrites.close();
        let closed = io::Error::new(io::ErrorKind::BrokenPipe, "closed");
        let _ = self.core.stopped.set(("it was closed".to_owned(), closed));
        self.core.cancel_jobs();
        self.core.groups.read().values().for_each(|group| group.changed.notify_waiters());
        self.lock.lock().take();
    }
}

/// Runs the writer once for an upkeep that waits; false when there is nothing more it can do.
fn pump(writer: &mut Writer) -> bool {
    match writer.step(false) {
        Ok(step) => step == Step::Busy,
        Err(error) => {
            writer.fail(&error);
            false
        }
    }
}

fn pump_until_closed(writer: &mut Writer) {
    loop {
        match writer.step(false) {
            Ok(Step::Closed) => {
                return writer.shut_down(&io::Error::new(io::ErrorKind::BrokenPipe, "the log engine is closed"));
            }
            Ok(Step::NoSpace) => {
                return writer.shut_down(&io::Error::new(io::ErrorKind::StorageFull, "the journal has no room"));
            }
            Ok(_) => {}
            Err(error) => return writer.fail(&error),
        }
    }
}

impl Drop for Owner {
    fn drop(&mut self) {
        self.close();
    }
}
