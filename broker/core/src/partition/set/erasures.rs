//! The rules of the erasures whose records a replica hides. The catalog has the rules, and
//! [`crate::cluster::erasures`] passes them on.
//!
//! Invariant: a read of a topic without an erasure only loads a flag.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{
            AtomicBool, AtomicU64,
            Ordering::{Acquire, Release},
        },
    },
};

use busbar_machine::partition::erasure::{Rule, Unwanted};
use busbar_proto::{Offset, PartitionId};
use parking_lot::RwLock;
use tokio::sync::watch;

use super::PartitionSet;

type Rules = BTreeMap<PartitionId, Arc<[Rule]>>;

/// What a set's readers must leave out.
#[derive(Default)]
pub(super) struct HiddenRecords {
    has_rules: AtomicBool,
    rules: RwLock<Rules>,
    /// The value of `changes`, which can be read without a lock.
    change_count: AtomicU64,
    changes: watch::Sender<u64>,
    /// The catalog's count of the topic's erasures. Unlike `changes`, it is the same on every node.
    topic_count: watch::Sender<u64>,
}

impl PartitionSet {
    /// Replaces the rules of all partitions. Watchers are told only of a real change.
    pub(crate) fn set_erasures(&self, rules: BTreeMap<PartitionId, Arc<[Rule]>>) {
        let hidden = &self.erasures;
        let mut current = hidden.rules.write();
        if are_same(&current, &rules) {
            return;
        }

        hidden.has_rules.store(!rules.is_empty(), Release);
        *current = rules;
        let count = hidden.change_count.fetch_add(1, Release) + 1;
        drop(current);
        hidden.changes.send_replace(count);
    }

    /// Sets the count that clients get. Call this after [`Self::set_erasures`], because they then read again.
    pub(crate) fn set_erasure_count(&self, count: u64) {
        self.erasures.topic_count.send_if_modified(|current| std::mem::replace(current, count) != count);
    }

    /// How often an erasure has hidden more records of the topic.
    pub(crate) fn erasure_count(&self) -> u64 {
        *self.erasures.topic_count.borrow()
    }

    /// Follows [`Self::erasure_count`].
    pub(crate) fn erasure_counts(&self) -> watch::Receiver<u64> {
        self.erasures.topic_count.subscribe()
    }

    /// Whether an erasure hides records of any partition.
    pub(crate) fn has_erasures(&self) -> bool {
        self.erasures.has_rules.load(Acquire)
    }

    /// The records that erasures hide in a partition. The result's log start is 0.
    pub(crate) fn unwanted(&self, partition: PartitionId) -> Unwanted {
        let rules = self.erasures.rules.read().get(&partition).cloned().unwrap_or_default();
        Unwanted { log_start: Offset::ZERO, rules }
    }

    /// Follows [`Self::erasure_change_count`].
    pub(crate) fn erasure_changes(&self) -> watch::Receiver<u64> {
        self.erasures.changes.subscribe()
    }

    /// How often the rules have changed.
    pub(crate) fn erasure_change_count(&self) -> u64 {
        self.erasures.change_count.load(Acquire)
    }
}

fn are_same(old: &Rules, new: &Rules) -> bool {
    let is_same =
        |(old, new): (&Rule, &Rule)| old.salt == new.salt && old.partition == new.partition && old.keys == new.keys;
    let mut lists = old.values().zip(new.values());
    old.keys().eq(new.keys())
        && lists.all(|(old, new)| old.len() == new.len() && old.iter().zip(new.iter()).all(is_same))
}
