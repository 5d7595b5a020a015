//! The key index of a Raft group: the offsets of each key's records.
//!
//! ```text
//!   applied entries ─▶ builder ─▶ tail, in memory ─▶ rows and a manifest, in the node's index store
//! ```
//! The index is derived from the log, and each replica has its own. An index that is lost or damaged, or that the log
//! does not confirm, is built again.
//!
//! Invariants: only records that were committed and stored are indexed, and no retained record is left out. Compaction
//! does not pass the stored manifest, or a resumed index could miss a tombstone.

mod builder;
mod lookup;
mod place;
mod rows;
mod store;
mod sweep;
mod tail;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use busbar_machine::partition::SetMachine;
use busbar_planted::bound;
use busbar_proto::{LogIndex, LogPosition, Reason, Refusal};
use parking_lot::RwLock;
use tokio::sync::{Notify, watch};

pub(crate) use self::place::SingleRecord;
use self::{builder::Builder, tail::Tail};
pub use self::{
    lookup::{LastValue, Lookup, PartitionKeys},
    place::{Located, Place},
    store::KeyIndexStore,
};
pub(super) use self::{
    place::read as read_places,
    rows::{DELETED, DUE_ROW, HAS_DUE_INDEX, group_key},
    store::OpenStore,
};
use super::{BatchOpener, log::PartitionLog};
use crate::{admission::disk_space::DiskSpace, env::Tasks, raft::Group};

/// How long a caller waits for the builder.
const WAIT_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_AFTER: Duration = Duration::from_millis(250);
/// Publishers wait while the builder is behind by more records or entries than this.
const LAG_RECORDS_MAX: u64 = 64 << 10;
const LAG_ENTRIES_MAX: u64 = 512;
/// The longest wait of one publish, which delays the other partitions of its stream too.
const PUBLISH_DELAY_MAX: Duration = Duration::from_secs(1);

/// How far the builder is. Never ahead of the tail.
#[derive(Clone, Debug, Default)]
struct Progress {
    /// All entries below this one are indexed.
    next: LogIndex,
    /// All entries below this one are in the store.
    stored: LogIndex,
    /// The number of records that the group had at `next`.
    mark: u64,
    /// Whether the builder has reached the end of the log since it began, or since it fell far behind.
    has_caught_up: bool,
    /// Why the builder does not get further.
    failure: Option<String>,
    /// Why the tail can't be stored.
    store_failure: Option<String>,
}

impl Progress {
    fn any_failure(&self) -> Option<&str> {
        self.failure.as_deref().or(self.store_failure.as_deref())
    }

    fn is_running(&self) -> bool {
        self.has_caught_up && self.any_failure().is_none()
    }
}

/// The parts of a [`KeyIndex`].
pub(super) struct IndexOptions {
    pub(super) group: Arc<Group<SetMachine>>,
    pub(super) logs: Arc<[PartitionLog]>,
    pub(super) store: Arc<KeyIndexStore>,
    pub(super) opener: BatchOpener,
    pub(super) disk: Arc<DiskSpace>,
    pub(super) is_compacted: bool,
}

/// The key index of one replica.
pub(crate) struct KeyIndex {
    group: Arc<Group<SetMachine>>,
    /// The group's partitions. Rows name a partition by its position here.
    logs: Arc<[PartitionLog]>,
    store: Arc<KeyIndexStore>,
    /// The topic's setting. A compacted topic has other rows, so a change starts a rebuild.
    is_compacted: watch::Sender<bool>,
    tail: RwLock<Tail>,
    progress: watch::Sender<Progress>,
    /// Whether the store says that the group needs a due index, because a record of a compacted topic has a time.
    has_timed_record: watch::Sender<bool>,
    /// Tells the builder to store the tail.
    store_wanted: Notify,
    /// Whether an erasure waits for a sweep.
    is_sweep_owed: AtomicBool,
    /// The last measured size of the rows.
    size_bytes: AtomicU64,
}

impl KeyIndex {
    /// Loads the index in the background, and keeps it up to date until `tasks` is cancelled.
    pub(super) fn start(options: IndexOptions, tasks: &Tasks) -> Arc<Self> {
        let IndexOptions { group, logs, store, opener, disk, is_compacted } = options;
        // Without each entry's position in its segment, a read at a record's place would read the whole entry.
        group.log().index_every_entry();
        let index = Arc::new(Self {
            tail: RwLock::new(Tail::new(store.tail_rows())),
            group,
            logs,
            store,
            is_compacted: watch::Sender::new(is_compacted),
            progress: watch::Sender::default(),
            has_timed_record: watch::Sender::new(false),
            store_wanted: Notify::new(),
            is_sweep_owed: AtomicBool::new(false),
            size_bytes: AtomicU64::new(0),
        });
        tasks.spawn("index keys", Builder::new(index.clone(), opener, disk).run());
        index
    }

    pub(super) fn set_compacted(&self, is_compacted: bool) {
        self.is_compacted.send_if_modified(|known| std::mem::replace(known, is_compacted) != is_compacted);
    }

    /// Whether the index follows the log: it is neither being built nor stuck.
    pub(crate) fn is_running(&self) -> bool {
        self.progress.borrow().is_running()
    }

    /// The applied records that are not indexed yet.
    pub(crate) fn lag_records(&self) -> u64 {
        let indexed = self.progress.borrow().mark;
        self.group.machine().applied().mark.saturating_sub(indexed)
    }

    /// The size of the rows at the last [`Self::maintain`].
    pub(crate) fn size_bytes(&self) -> u64 {
        self.size_bytes.load(Relaxed)
    }

    /// Waits until a record of a compacted topic is scheduled, or its key expires. Cancel safe.
    pub(super) async fn wait_for_timed_record(&self) {
        // The sender lives as long as `self`.
        let _ = self.has_timed_record.subscribe().wait_for(|has_record| *has_record).await.map(drop);
    }

    /// The first entry that is not in the store.
    pub(super) fn stored_end(&self) -> LogIndex {
        self.progress.borrow().stored
    }

    /// Stores the rows of everything that is applied now. Cancel safe.
    pub(super) async fn store_applied(&self) -> Result<(), Refusal> {
        let end = applied_end(&self.group.machine().read());
        self.wait_until_indexed(end).await?;
        self.store_wanted.notify_one();
        self.wait_until(|progress| progress.stored >= end, Progress::any_failure).await
    }

    /// Whether a running builder is so far behind that publishers must wait.
    pub(super) fn is_lagging(&self) -> bool {
        self.lags_at(&self.progress.borrow())
    }

    /// Waits for a limited time while [`Self::is_lagging`]. Cancel safe.
    pub(super) async fn wait_while_lagging(&self) {
        let mut progress = self.progress.subscribe();
        let caught_up = async { drop(progress.wait_for(|progress| !self.lags_at(progress)).await) };
        let _ = tokio::time::timeout(PUBLISH_DELAY_MAX, caught_up).await;
    }

    fn lags_at(&self, progress: &Progress) -> bool {
        let applied = self.group.machine().applied();
        let records = applied.mark.saturating_sub(progress.mark);
        let entries = applied.at.index.get().saturating_sub(progress.next.get());
        progress.is_running() && (records > bound(LAG_RECORDS_MAX, 16) || entries > LAG_ENTRIES_MAX)
    }

    /// A store that can't be written ends no wait, because the tail may have room.
    async fn wait_until_indexed(&self, end: LogIndex) -> Result<(), Refusal> {
        self.wait_until(|progress| progress.next >= end, |progress| progress.failure.as_deref()).await
    }

    async fn wait_until(
        &self,
        is_reached: impl Fn(&Progress) -> bool,
        failure: fn(&Progress) -> Option<&str>,
    ) -> Result<(), Refusal> {
        if is_reached(&self.progress.borrow()) {
            return Ok(());
        }

        let mut receiver = self.progress.subscribe();
        let ended = async { drop(receiver.wait_for(|it| is_reached(it) || failure(it).is_some()).await) };
        let _ = tokio::time::timeout(WAIT_TIMEOUT, ended).await;

        let progress = self.progress.borrow();
        if is_reached(&progress) {
            return Ok(());
        }
        let otherwise = if progress.has_caught_up { "it is behind the log" } else { "it is being built" };
        Err(unavailable(progress.any_failure().unwrap_or(otherwise)))
    }
}

/// Whether the log has this entry, and has applied it. After a crash an index may name an entry that is stored but not
/// applied again yet. This waits for that entry, because a rebuild takes much longer.
pub(super) async fn is_in_log(group: &Group<SetMachine>, at: LogPosition) -> bool {
    let mut applied = group.machine().watch();
    loop {
        applied.mark_unchanged();
        let is_applied = applied_end(&group.machine().read()) > at.index;
        if !group.log().term_of(at.index.get()).await.is_ok_and(|term| term == at.term.get()) {
            return false;
        }
        if is_applied {
            return true;
        }
        if applied.changed().await.is_err() {
            return false;
        }
    }
}

/// The index after the last applied entry.
fn applied_end(machine: &SetMachine) -> LogIndex {
    machine.applied().map_or_else(LogIndex::default, |at| at.index.next())
}

fn unavailable(why: impl std::fmt::Display) -> Refusal {
    Refusal::new(Reason::KeyIndexUnavailable, format!("the key index is not available: {why}")).retry_after(RETRY_AFTER)
}
