//! Erasure: removes the bytes of deleted entries from every file. A purge alone deletes only whole segments.
//!
//! | where the bytes are | what a run does |
//! |---|---|
//! | journal files, in use or recycled | retires them and overwrites them with zeros |
//! | promoted journal files, of any group | copies their segments out, which deletes the file |
//! | a segment that also holds newer entries | closes it, and rewrites it without the purged payloads |
//! | saved torn tails | deletes those that the previous run saw |
//!
//! A **promoted** file is a former journal file that is hard-linked as a segment of one or more groups.
//!
//! Invariant: a payload is dropped only after its purge is durable, so no read ever returns such an entry.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use bytes::Bytes;
use tokio::sync::oneshot;

pub use self::haste::Haste;
use self::promoted::{Contents, contents};
use crate::engine::LogEngine;
use crate::error::{ReadError, RewriteError};
use crate::group::Group;
use crate::jobs::{Job, RewriteRequest};
use crate::log::GroupLog;
use crate::options::Threading;
use crate::segment::directory;
use crate::segment::file::Segment;
use crate::segment::origin::Origin;
use crate::shared::Core;
use crate::types::{Entry, GroupId, NewPayload};

mod haste;
mod promoted;

/// After reading a promoted file, an erasure pauses for this multiple of the time that the read took.
const PAUSE_FACTOR: u32 = 3;

/// How a group's payloads are deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Removal {
    /// Payloads are deleted by purges only.
    Purges,
    /// Payloads are also deleted by [`GroupLog::rewrite_segment`]. An erasure leaves all committed entries in sealed
    /// segments and nowhere else, so that the next rewrite removes the only copy.
    Rewrites,
    /// Like `Rewrites` for the entries up to this index, and like `Purges` for later ones.
    RewritesTo(u64),
}

impl Removal {
    /// Whether a rewrite may remove payloads of the entry at `index`.
    fn rewrites(self, index: u64) -> bool {
        match self {
            Removal::Purges => false,
            Removal::Rewrites => true,
            Removal::RewritesTo(last) => index <= last,
        }
    }
}

/// A promoted file's slot and generation.
type PromotedFile = (u32, u64);
/// The segments in one promoted file.
type Shares = Vec<(Arc<Group>, Arc<Segment>)>;

/// The state that decides whether erasing the journal again would remove anything.
#[derive(PartialEq, Eq)]
struct JournalState {
    entry_bytes: u64,
    /// For each group, the committed index and `movable`: how far its entries may move to segments. An erasure leaves
    /// later entries in the journal.
    movable: BTreeMap<GroupId, (Option<u64>, u64)>,
}

impl JournalState {
    fn of(core: &Core) -> JournalState {
        let groups: Vec<Arc<Group>> = core.groups.read().values().cloned().collect();
        let movable = groups.iter().map(|group| {
            let inner = group.inner.lock();
            (group.id, (inner.hard.committed.map(|at| at.index), inner.movable))
        });
        JournalState { entry_bytes: core.stats.entry_bytes.load(Relaxed), movable: movable.collect() }
    }
}

/// Erases the deleted entries of one engine. An `Eraser` remembers its work, so a run costs little if nothing has
/// changed.
pub struct Eraser {
    core: Arc<Core>,
    /// The state before the journal was last erased.
    journal_erased_at: Option<JournalState>,
    torn_tails: BTreeSet<String>,
    promoted: BTreeMap<PromotedFile, Contents>,
    /// For each group, the index below which its segments hold no payload.
    erased_below: BTreeMap<GroupId, u64>,
}

impl Eraser {
    /// An eraser that knows of no earlier run.
    pub fn new(engine: &LogEngine) -> Eraser {
        let (torn_tails, promoted, erased_below) = Default::default();
        Eraser { core: Arc::clone(engine.core()), journal_erased_at: None, torn_tails, promoted, erased_below }
    }

    /// Moves all live entries out of the journal's files and erases the rest. Cancel safe.
    ///
    /// # Errors
    /// The disk is full, or the engine has stopped.
    pub async fn erase_journal(&mut self) -> io::Result<()> {
        let state = Some(JournalState::of(&self.core));
        if self.journal_erased_at != state {
            self.run_job(Job::EraseJournal).await?;
            self.journal_erased_at = state;
        }
        Ok(())
    }

    /// Deletes the saved torn tails that the previous call saw. An operator has the time between two calls to inspect
    /// them. Cancel safe.
    ///
    /// # Errors
    /// A file can't be listed or deleted.
    pub async fn erase_torn_tails(&mut self) -> io::Result<()> {
        let seen = self.torn_tails.clone();
        self.torn_tails = self.run_blocking(move |core| remove_torn_tails(core, &seen)).await?;
        Ok(())
    }

    /// Erases the deleted entries of `groups`, and of removed groups, from all segment files. Call it after
    /// [`Eraser::erase_journal`]. Cancel safe.
    ///
    /// `hard.segment` is the journal's record of a group's newest segment, which is open for appends unless marked
    /// `promoted`. `hard.first` is the first index that is not purged.
    ///
    /// # Errors
    /// The first failure, such as a full disk or a damaged segment. The other files are erased nevertheless.
    pub async fn erase_segments(&mut self, groups: &BTreeMap<GroupId, Removal>) -> io::Result<()> {
        let logs: Vec<GroupLog> = groups.keys().filter_map(|id| self.log(*id)).collect();
        let mut result = self.close_segments(groups).await;

        let files = self.run_blocking(promoted_files).await?;
        self.promoted.retain(|file, _| files.contains_key(file));
        for (file, shares) in files {
            let erased = self.erase_promoted(file, shares, groups).await;
            result = result.and(erased);
        }

        self.erased_below.retain(|id, _| self.core.groups.read().contains_key(id));
        for log in &logs {
            let erased = self.erase_purged(log).await;
            result = result.and(erased);
        }
        result
    }

    /// The first step of [`Eraser::erase_segments`]: closes the open segments that hold purged or rewritable entries,
    /// because only a closed segment can be rewritten. A rewrite between the two calls saves the copy out of a promoted
    /// file. Cancel safe.
    ///
    /// # Errors
    /// The disk is full, or the engine has stopped.
    pub async fn close_segments(&self, groups: &BTreeMap<GroupId, Removal>) -> io::Result<()> {
        let must_close = |log: &GroupLog| {
            let inner = log.group.inner.lock();
            let is_rewritten = |first| groups.get(&log.id()).is_some_and(|removal| removal.rewrites(first));
            let open_segment = inner.hard.segment.filter(|end| !end.promoted);
            open_segment.is_some_and(|end| is_rewritten(end.first) || end.first < inner.hard.first)
        };
        let logs = groups.keys().filter_map(|id| self.log(*id));
        let open = logs.filter(must_close).map(|log| Arc::clone(&log.group)).collect();
        self.run_job(|done| Job::CloseSegments(open, done)).await
    }

    /// Copies the segments out of a promoted file if it holds a deleted entry.
    async fn erase_promoted(
        &mut self,
        file: PromotedFile,
        shares: Shares,
        groups: &BTreeMap<GroupId, Removal>,
    ) -> io::Result<()> {
        let Some(segment) = shares.first().map(|(_, segment)| Arc::clone(segment)) else { return Ok(()) };
        if !self.promoted.contains_key(&file) {
            match self.run_blocking(move |core| paced_contents(core, &segment)).await {
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()), // deleted meanwhile
                found => drop(self.promoted.insert(file, found?)),
            }
        }

        if self.holds_only_live_entries(file, groups) {
            return Ok(());
        }

        let mut result = Ok(());
        for (group, segment) in shares {
            let log = GroupLog::new(Arc::clone(&self.core), Arc::clone(&group));
            let copied = log.run_rewrite(RewriteRequest::copy_out(group, segment.first)).await;
            result = result.and(unless_deleted(copied));
        }
        result
    }

    /// Whether the promoted `file` is known to hold nothing that this run must erase. Deletions affect a log's oldest
    /// entries first, so each group's lowest index in the file decides.
    fn holds_only_live_entries(&self, file: PromotedFile, groups: &BTreeMap<GroupId, Removal>) -> bool {
        // Without a list of its contents, the file may hold anything.
        let Some(Some(lowest_indexes)) = self.promoted.get(&file) else { return false };
        for (id, lowest) in lowest_indexes {
            let Some(log) = self.log(*id) else { return false }; // the group was removed
            let Some(removal) = groups.get(id) else { continue }; // the group needs no erasure
            if removal.rewrites(*lowest) || *lowest < log.group.inner.lock().hard.first {
                return false;
            }
        }
        true
    }

    /// Rewrites the segment in which the log starts, without the payloads of the purged entries.
    async fn erase_purged(&mut self, log: &GroupLog) -> io::Result<()> {
        let first = log.group.inner.lock().first_durable;
        if self.erased_below.get(&log.id()).copied().unwrap_or(0) >= first {
            return Ok(());
        }

        let _pause = log.pause_merges().await;
        let segments = log.segments().await;
        if let Some(segment) = segments.first().filter(|segment| segment.first_index < first) {
            let decide = move |entry: &Entry| {
                let is_purged = entry.index < first && !entry.payload.is_empty();
                is_purged.then(|| NewPayload { head_len: 0, payload: Bytes::new() })
            };
            match log.rewrite_segment(segment.first_index, Box::new(decide)).await {
                Ok(_) => {}
                failed => return unless_deleted(failed),
            }
        }

        self.erased_below.insert(log.id(), first);
        Ok(())
    }

    fn log(&self, id: GroupId) -> Option<GroupLog> {
        self.core.groups.read().get(&id).map(|group| GroupLog::new(Arc::clone(&self.core), Arc::clone(group)))
    }

    /// Queues a job for the maintenance thread, and waits until the job is done.
    async fn run_job(&self, job: impl FnOnce(oneshot::Sender<()>) -> Job) -> io::Result<()> {
        let (done, finished) = oneshot::channel();
        self.core.add_job(job(done));
        // A stopped engine would never run the job. Dropping the job ends the wait below.
        if self.core.stopped().is_some() {
            self.core.cancel_jobs();
        }
        finished.await.map_err(|_| self.core.stopped_error().unwrap_or_else(|| io::ErrorKind::StorageFull.into()))
    }

    async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Core) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let core = Arc::clone(&self.core);
        let log = GroupLog::new(Arc::clone(&core), Arc::clone(&core.node));
        log.run_blocking(move || Ok::<_, ReadError>(work(&core))).await?
    }
}

/// A rewrite that finds its segment or group deleted has nothing left to erase.
fn unless_deleted<T>(result: Result<T, RewriteError>) -> io::Result<()> {
    match result {
        Ok(_) | Err(RewriteError::Missing { .. } | RewriteError::Gone(_)) => Ok(()),
        Err(error) => Err(io::Error::other(error)),
    }
}

/// The promoted segments of all groups, by file.
fn promoted_files(core: &Core) -> io::Result<BTreeMap<PromotedFile, Shares>> {
    let mut groups: Vec<Arc<Group>> = core.groups.read().values().cloned().collect();
    groups.sort_unstable_by_key(|group| group.id);

    let mut files = BTreeMap::<PromotedFile, Shares>::new();
    for group in groups {
        for segment in directory::list(core, &group)?.iter() {
            if let Origin::Journal { slot, generation, .. } = segment.origin {
                files.entry((slot, generation)).or_default().push((Arc::clone(&group), Arc::clone(segment)));
            }
        }
    }
    Ok(files)
}

fn paced_contents(core: &Core, segment: &Segment) -> io::Result<Contents> {
    let began = Instant::now();
    let found = contents(&*core.vfs, segment);
    if core.options.threading == Threading::Threads {
        let took = began.elapsed();
        let is_in_haste = core.haste_count.load(Relaxed) > 0;
        core.ring.sleep(if is_in_haste { core.delay_in_haste(took) } else { took * PAUSE_FACTOR });
    }
    found
}

/// The files with saved torn tails, which may hold parts of any entry. Blocks.
///
/// # Errors
/// The journal's directory can't be listed.
pub fn saved_torn_tails(engine: &LogEngine) -> io::Result<Vec<PathBuf>> {
    let dir = engine.core().journal_dir();
    Ok(torn_tail_names(engine.core())?.iter().map(|name| dir.join(name)).collect())
}

fn torn_tail_names(core: &Core) -> io::Result<BTreeSet<String>> {
    Ok(core.vfs.list(&core.journal_dir())?.into_iter().filter(|name| name.starts_with("torn-")).collect())
}

/// Deletes the saved torn tails that were `seen` before, and returns the others.
fn remove_torn_tails(core: &Core, seen: &BTreeSet<String>) -> io::Result<BTreeSet<String>> {
    let dir = core.journal_dir();
    let saved = torn_tail_names(core)?;
    saved.intersection(seen).try_for_each(|name| core.vfs.remove_file(&dir.join(name)))?;
    Ok(&saved - seen)
}
