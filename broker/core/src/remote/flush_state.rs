//! What a node keeps in memory so that any node can flush the cluster to the bucket (`cluster/flush`).

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::{Arc, atomic::AtomicU64},
};

use busbar_proto::{GroupId, TopicId};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// A deletion asks for the final marks within seconds, so only the newest are needed.
const FINAL_MARKS_MAX: usize = 16_384;

#[derive(Default)]
pub(crate) struct FlushState {
    backups: Mutex<BTreeMap<GroupId, Arc<BackupRounds>>>,
    /// Where the logs of deleted topics ended on this node, oldest first.
    final_marks: Mutex<VecDeque<(TopicId, GroupId, u64)>>,
    /// How many flushes from this node have ended without confirming everything.
    pub(crate) incomplete: AtomicU64,
}

impl FlushState {
    /// The backups that this node makes of the catalog or of a shard.
    pub(crate) fn backup_rounds(&self, group: GroupId) -> Arc<BackupRounds> {
        self.backups.lock().entry(group).or_default().clone()
    }

    /// Records the mark of the last entry of a replica that has stopped because the topic is deleted.
    ///
    /// A mark is the log's running count of records. The deletion compares the final marks with its flush, to confirm
    /// that no record was acknowledged after the last upload.
    pub(crate) fn note_final_mark(&self, topic: TopicId, group: GroupId, mark: u64) {
        let mut marks = self.final_marks.lock();
        if marks.len() == FINAL_MARKS_MAX {
            marks.pop_front();
        }
        marks.push_back((topic, group, mark));
    }

    pub(crate) fn final_marks(&self, deleted: TopicId) -> Vec<(GroupId, u64)> {
        let marks = self.final_marks.lock();
        marks.iter().filter(|(topic, ..)| *topic == deleted).map(|&(_, group, mark)| (group, mark)).collect()
    }
}

/// In each round, a leader copies the state, and stores the copy unless the bucket has an equal one.
#[derive(Default)]
pub(crate) struct BackupRounds {
    progress: Mutex<BackupProgress>,
    requested: Notify,
    /// The deleted topics whose final offsets are in a backup that this node has stored. Each has the catalog's version
    /// at its deletion, because a topic may be undeleted and deleted again.
    pub(crate) saved_topics: Mutex<BTreeSet<(TopicId, u64)>>,
}

#[derive(Clone, Default)]
pub(crate) struct BackupProgress {
    /// The number of the last round that has begun.
    pub(crate) begun: u64,
    /// The number of the last round that has left a usable backup.
    pub(crate) stored: u64,
    /// The number of the earliest round that satisfies all flushes.
    wanted: u64,
    /// Why the last round has failed.
    pub(crate) failure: Option<String>,
}

impl BackupRounds {
    /// Makes the next round due at once, unless a round after `after_round` has succeeded.
    pub(crate) fn hurry(&self, after_round: u64) {
        let mut progress = self.progress.lock();
        // The number may come from an earlier leader, which has counted further.
        progress.wanted = progress.wanted.max(after_round.min(progress.begun) + 1);
        self.requested.notify_one();
    }

    /// Waits until a flush needs another round. A needless round could overlap the node's stop, and then store a
    /// backup without the ends of the stopped partitions. Cancel safe.
    pub(crate) async fn hurried(&self) {
        loop {
            self.requested.notified().await;
            let progress = self.progress();
            if progress.stored < progress.wanted {
                return;
            }
        }
    }

    /// Returns the round's number. Call this before the state is copied.
    pub(crate) fn begin(&self) -> u64 {
        let mut progress = self.progress.lock();
        progress.begun += 1;
        progress.begun
    }

    pub(crate) fn succeed(&self, round: u64) {
        let mut progress = self.progress.lock();
        progress.stored = progress.stored.max(round);
        progress.failure = None;
    }

    pub(crate) fn fail(&self, cause: String) {
        self.progress.lock().failure = Some(cause);
    }

    pub(crate) fn progress(&self) -> BackupProgress {
        self.progress.lock().clone()
    }
}
