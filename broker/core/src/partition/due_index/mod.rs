//! The due index of a partition: its scheduled records by due time, and its keys by expiry time. Decision 0064 has the
//! reasons.
//!
//! ```text
//!   committed records, also from the bucket ─▶ builder ─▶ rows and a manifest, in the store of the key indexes
//! ```
//! The index is derived from the log, and starts with its first query. An index that is lost or damaged, or that the log
//! does not confirm, is built again.
//!
//! Invariant: a missing row never means a lost record. The manifest states which offsets the rows cover, and no result
//! says anything about others.

mod builder;
mod counts;
mod query;
mod records;
mod rows;
mod survey;

use std::{
    ops::Range,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use busbar_delivery::ranges::Ranges;
use busbar_proto::{Offset, Reason, Refusal};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot, watch};

pub(super) use self::builder::has_time;
use self::{
    builder::Builder,
    rows::{Manifest, Rows},
};
pub use self::{
    query::{DuePage, DuePosition, DueQuery, DueRange, DueRow, ExpiryPage, Remaining},
    survey::Survey,
};
use super::{KeyIndexStore, PartitionSet, Replica};
use crate::{
    admission::disk_space::DiskSpace,
    env::{Clock, clock::deadline_after},
};

/// How long a query waits for the builder.
const WAIT_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_AFTER: Duration = Duration::from_millis(250);

/// The due indexes of a Raft group's partitions.
pub(super) struct DueIndexes {
    store: Arc<KeyIndexStore>,
    disk: Arc<DiskSpace>,
    clock: Arc<dyn Clock>,
    /// Counts the writes that have added or deleted rows.
    changes: watch::Sender<u64>,
    /// By the partition's position in its group.
    indexes: Box<[OnceLock<Box<DueIndex>>]>,
}

impl DueIndexes {
    pub(super) fn new(store: Arc<KeyIndexStore>, disk: Arc<DiskSpace>, clock: Arc<dyn Clock>, count: usize) -> Self {
        Self {
            store,
            disk,
            clock,
            changes: watch::Sender::new(0),
            indexes: (0..count).map(|_| OnceLock::new()).collect(),
        }
    }

    /// The size of the rows at each index's last [`PartitionSchedule::maintain`].
    pub(super) fn size_bytes(&self) -> u64 {
        self.indexes.iter().filter_map(OnceLock::get).map(|index| index.size_bytes.load(Relaxed)).sum()
    }
}

impl PartitionSet {
    /// How many of the due indexes are being built, or are stuck.
    pub(crate) fn unavailable_due_indexes(&self) -> usize {
        self.due_indexes.indexes.iter().filter_map(OnceLock::get).filter(|index| index.is_unavailable()).count()
    }
}

/// What a partition's builder and its queries share.
#[derive(Default)]
struct DueIndex {
    is_started: AtomicBool,
    state: watch::Sender<State>,
    /// Tells the builder that a query waits for it.
    wanted: Notify,
    /// The lowest offset that a query has needed, until the index covers it.
    wanted_start: Mutex<Option<Offset>>,
    /// Whether rows were deleted since the last erasure.
    has_deletions: AtomicBool,
    /// Whether compaction has changed the log since the last review began.
    is_review_wanted: AtomicBool,
    /// The review that a requested erasure waits for, until the builder takes it.
    awaited_review: Mutex<Option<AwaitedReview>>,
    /// Whether an erasure waits for the builder.
    is_sweep_owed: AtomicBool,
    size_bytes: AtomicU64,
    /// Until the index starts: offsets that are known to have no waiting record.
    probed: Mutex<Ranges>,
}

impl DueIndex {
    /// Whether the index has started, and is being built or is stuck.
    fn is_unavailable(&self) -> bool {
        let state = self.state.borrow();
        let has_caught_up = state.loaded.as_ref().is_some_and(|loaded| loaded.manifest.has_caught_up);
        self.is_started.load(Relaxed) && (state.failure.is_some() || !has_caught_up)
    }
}

/// A comparison of the rows with the log, whose caller learns the result.
struct AwaitedReview {
    offsets: Range<Offset>,
    done: oneshot::Sender<Result<(), Refusal>>,
}

#[derive(Default)]
struct State {
    /// `None` until the index is loaded.
    loaded: Option<Snapshot>,
    /// Why the builder does not get further.
    failure: Option<String>,
}

/// The rows of one build, and what they cover at least.
#[derive(Clone)]
struct Snapshot {
    rows: Rows,
    manifest: Manifest,
}

/// The due index of one partition on this node.
#[derive(Clone, Copy)]
pub struct PartitionSchedule<'a> {
    replica: &'a Replica,
    /// The partition's position in its set.
    position: usize,
}

impl<'a> PartitionSchedule<'a> {
    pub(super) fn new(replica: &'a Replica, position: usize) -> Self {
        Self { replica, position }
    }

    /// Changes whenever rows were added or deleted in any partition of the Raft group. It does not start the index.
    pub fn changes(self) -> watch::Receiver<u64> {
        self.shared().changes.subscribe()
    }

    /// Waits until the Raft group's key index, in a compacted topic, has met a scheduled record or a key that expires. Cancel safe.
    pub async fn wait_until_needed(self) {
        match self.replica.set().key_index() {
            Some(index) => index.wait_for_timed_record().await,
            None => std::future::pending().await,
        }
    }

    pub(crate) fn is_started(self) -> bool {
        self.shared().indexes[self.position].get().is_some_and(|index| index.is_started.load(Relaxed))
    }

    /// Loads the index in the background, and keeps it up to date until the replica stops.
    pub(crate) fn start(self) {
        if !self.index().is_started.swap(true, Relaxed) {
            // Without each entry's position in its segment, a read at a record's place would read the whole entry.
            self.replica.group().log().index_every_entry();
            let builder = Builder::new(self.owned_replica());
            self.replica.set().tasks().spawn("index due times", builder.run());
        }
    }

    /// Starts the index, measures its rows, and repeats a sweep that has failed. Cancel safe.
    pub(crate) async fn maintain(self) -> Result<(), Refusal> {
        self.start();
        let index = self.index();
        let loaded = index.state.borrow().loaded.clone();
        let Some(Snapshot { rows, .. }) = loaded else { return Ok(()) };
        index.size_bytes.store(rows.size_bytes().await.map_err(unavailable)?, Relaxed);
        if index.is_sweep_owed.load(Relaxed) && !index.is_unavailable() { self.sweep().await } else { Ok(()) }
    }

    /// Waits until the rows of all deleted and replaced records are deleted. They leave the disk with
    /// [`KeyIndexStore::erase_deleted`]. Cancel safe.
    pub(crate) async fn sweep(self) -> Result<(), Refusal> {
        let index = self.index();
        index.is_sweep_owed.store(true, Relaxed);
        let Snapshot { rows, .. } = self.caught_up().await?;
        if index.has_deletions.swap(false, Relaxed) {
            let noted = rows.note_deletion().await;
            index.has_deletions.fetch_or(noted.is_err(), Relaxed);
            noted.map_err(unavailable)?;
        }
        index.is_sweep_owed.store(false, Relaxed);
        Ok(())
    }

    /// Has a running builder compare its rows with the log, in which compaction has removed and moved records.
    pub(crate) fn note_compaction(self) {
        if self.is_started() {
            self.index().is_review_wanted.store(true, Relaxed);
            self.index().wanted.notify_one();
        }
    }

    /// Waits until the rows of the records within `offsets` that an erasure hides or has removed are deleted. A row may
    /// lack its record's key, so the builder reads those offsets, unless there are no rows. Cancel safe.
    pub(in crate::partition) async fn review(self, offsets: Range<Offset>) -> Result<(), Refusal> {
        self.caught_up().await?;
        let index = self.index();
        let (done, result) = oneshot::channel();
        *index.awaited_review.lock() = Some(AwaitedReview { offsets, done });
        index.wanted.notify_one();

        let mut state = index.state.subscribe();
        let failed = async { drop(state.wait_for(|state| state.failure.is_some()).await) };
        tokio::select! {
            biased;
            result = result => result.unwrap_or_else(|_| Err(self.why_behind())),
            () = failed => Err(self.why_behind()),
        }
    }

    /// The index, once it covers no deleted offset, and reaches those that are stable now.
    async fn caught_up(self) -> Result<Snapshot, Refusal> {
        let (log_start, last_stable, _) = self.replica.log().stable_bounds();
        let is_reached = move |covered: &Range<Offset>| covered.start >= log_start && covered.end >= last_stable;
        let snapshot = self.wait_until(is_reached).await?;
        if is_reached(&snapshot.manifest.covered) { Ok(snapshot) } else { Err(self.why_behind()) }
    }

    /// The index, once it `is_reached`, or as it is after a limited time.
    async fn wait_until(self, is_reached: impl Fn(&Range<Offset>) -> bool + Send) -> Result<Snapshot, Refusal> {
        self.start();
        let index = self.index();
        let deadline = deadline_after(WAIT_TIMEOUT);
        let mut receiver = index.state.subscribe();
        let mut is_late = false;
        loop {
            let (loaded, has_failed) = {
                let state = receiver.borrow_and_update();
                (state.loaded.clone(), state.failure.is_some())
            };
            let gives_up = is_late || has_failed;
            match loaded.filter(|loaded| loaded.manifest.fits(self.replica)) {
                Some(snapshot) if gives_up || is_reached(&snapshot.manifest.covered) => return Ok(snapshot),
                None if gives_up => return Err(self.why_behind()),
                _ => index.wanted.notify_one(),
            }
            is_late = tokio::time::timeout_at(deadline, receiver.changed()).await.is_err();
        }
    }

    /// Fails if a rebuild may have deleted rows while they were read.
    fn confirm(self, snapshot: &Snapshot) -> Result<(), Refusal> {
        let is_same = self.index().state.borrow().loaded.as_ref().is_some_and(|now| now.rows.is_same(&snapshot.rows));
        if is_same && snapshot.manifest.fits(self.replica) {
            Ok(())
        } else {
            Err(unavailable("it is being built again"))
        }
    }

    fn why_behind(self) -> Refusal {
        unavailable(self.index().state.borrow().failure.as_deref().unwrap_or("it is being built"))
    }

    fn shared(self) -> &'a DueIndexes {
        &self.replica.set().due_indexes
    }

    fn index(self) -> &'a DueIndex {
        self.shared().indexes[self.position].get_or_init(Box::default)
    }

    fn owned_replica(self) -> Arc<Replica> {
        Replica::new(self.replica.set().clone(), self.position)
    }
}

/// Whether a key's later record replaces its timer or its expiry.
fn has_timers(replica: &Replica) -> bool {
    let config = replica.config();
    config.key_index && config.cleanup.compacts()
}

fn unavailable(why: impl std::fmt::Display) -> Refusal {
    let message = format!("the index of due times is not available: {why}");
    Refusal::new(Reason::KeyIndexUnavailable, message).retry_after(RETRY_AFTER)
}
