//! What this node keeps in memory about the trash. `service/trash` acts on it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::{AtomicBool, Ordering::Relaxed},
};

use busbar_proto::TopicId;
use parking_lot::Mutex;

/// Why a topic leaves the trash without a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PurgeCause {
    Expiry,
    Disk,
    Limit,
    Drain,
    Transaction,
}

impl PurgeCause {
    pub(crate) const ALL: [Self; 5] = [Self::Expiry, Self::Disk, Self::Limit, Self::Drain, Self::Transaction];

    /// The value of a metric's label.
    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::Expiry => "expiry",
            Self::Disk => "disk",
            Self::Limit => "limit",
            Self::Drain => "drain",
            Self::Transaction => "transaction",
        }
    }

    pub(crate) fn text(self) -> &'static str {
        match self {
            Self::Expiry => "its time is over",
            Self::Disk => "a disk is filling up",
            Self::Limit => "other topics or their groups need its room",
            Self::Drain => "it holds up the drain of a node",
            Self::Transaction => "it holds up the end of a transaction",
        }
    }
}

/// The demands on the trash, and the purges so far.
#[derive(Default)]
pub(crate) struct TrashState {
    awaited: Mutex<BTreeSet<TopicId>>,
    has_removals: AtomicBool,
    purges: Mutex<BTreeMap<PurgeCause, u64>>,
}

impl TrashState {
    /// Records that a transaction's end has long waited for a topic. That matters only if the topic is in the trash.
    pub(crate) fn note_awaited(&self, topic: TopicId) {
        self.awaited.lock().insert(topic);
    }

    /// The topics of [`Self::note_awaited`] since the last call.
    pub(crate) fn take_awaited(&self) -> BTreeSet<TopicId> {
        std::mem::take(&mut self.awaited.lock())
    }

    /// Records that this node has removed a replica of a purged topic. Files that it shared may still have its records.
    pub(crate) fn note_removal(&self) {
        self.has_removals.store(true, Relaxed);
    }

    /// Whether [`Self::note_removal`] was called since the last call.
    pub(crate) fn take_removals(&self) -> bool {
        self.has_removals.swap(false, Relaxed)
    }

    pub(crate) fn count_purge(&self, cause: PurgeCause) {
        *self.purges.lock().entry(cause).or_default() += 1;
    }

    /// How many deletions this node has purged for a cause.
    pub(crate) fn purges(&self, cause: PurgeCause) -> u64 {
        self.purges.lock().get(&cause).copied().unwrap_or(0)
    }
}
