//! Detects a replica whose committed entries differ from its leader's. This can happen only in a group that
//! acknowledges from memory. When a quorum loses power, it can lose entries that it has just acknowledged, and the next
//! leader writes other entries at those indexes. A replica that kept running still has the old entries as committed.
//!
//! openraft assumes that committed entries are the same on all replicas. Such a replica would acknowledge the leader's
//! entries without comparing them, keep its own, and count towards a quorum that does not exist.
//!
//! So every request from a leader is compared with the local committed entries. If they differ, the replica accepts
//! nothing more and is restarted ([`super::fatal`]). After the restart only the entries in segments count as committed,
//! and Raft replaces the rest.
//!
//! Segments are never truncated. A replica with divergent entries in segments is removed and copied again. That happens
//! only after the leader has committed an entry of its own term, which shows that the group can do without it.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use busbar_storage::GroupLog;
use openraft::{async_runtime::watch::WatchReceiver as _, raft::AppendEntriesRequest};

use crate::{
    adapter::convert,
    core_handle::CoreHandle,
    types::{LogId, TypeConfig},
};

/// The failure reason of a replica that has diverged.
pub(crate) const REASON: &str = "the leader's log differs from entries that are committed here: a quorum of the \
                                 replicas lost entries that it held in memory. Entries that only this replica has are \
                                 discarded";

/// Compares the requests of leaders with one replica's committed entries, and remembers a mismatch.
pub(crate) struct Divergence {
    core: Arc<CoreHandle>,
    /// `None` if committed entries can't be lost. Nothing is compared then.
    log: Option<GroupLog>,
    detected: AtomicBool,
    needs_rebuild: AtomicBool,
}

/// An entry of the leader at an index that is committed here.
struct LeaderEntry {
    id: LogId,
    /// Whether the leader has committed an entry of its own term.
    leader_has_committed: bool,
}

impl Divergence {
    pub(crate) fn new(core: Arc<CoreHandle>, log: Option<GroupLog>) -> Self {
        Self { core, log, detected: AtomicBool::new(false), needs_rebuild: AtomicBool::new(false) }
    }

    /// Whether a leader's log differs from the entries that are committed here.
    pub(crate) fn is_detected(&self) -> bool {
        self.detected.load(Ordering::Acquire)
    }

    /// Whether the divergent entries are in segments, and the group can do without this replica.
    pub(crate) fn needs_rebuild(&self) -> bool {
        self.needs_rebuild.load(Ordering::Acquire)
    }

    /// Returns whether `request` is consistent with the committed entries. Records the divergence if it is not.
    pub(crate) async fn check_append(&self, request: &AppendEntriesRequest<TypeConfig>) -> bool {
        let (Some(entry), Some(log)) = (self.last_committed_in(request), &self.log) else { return true };
        // An entry that is purged or unreadable is so old that no replica has lost it.
        let own_term = Box::pin(log.term_of(entry.id.index())).await;
        let matches = own_term.map_or(true, |term| term == convert::position(&entry.id).term);
        if !matches {
            self.record(&entry);
        }
        matches
    }

    /// Returns whether a leader's checkpoint is consistent with the committed entries. Records the divergence if it has
    /// a later term at an index that is committed here, a case that openraft considers impossible.
    pub(crate) fn check_checkpoint(&self, checkpoint: &LogId) -> bool {
        let conflicts = |committed: LogId| checkpoint.index() <= committed.index() && *checkpoint > committed;
        let diverges = self.volatile_commit().is_some_and(conflicts);
        if diverges {
            self.record(&LeaderEntry { id: *checkpoint, leader_has_committed: true });
        }
        !diverges
    }

    /// The last committed entry, if the other replicas can lose committed entries.
    fn volatile_commit(&self) -> Option<LogId> {
        self.log.as_ref()?;
        self.core.raft().data_metrics().borrow_watched().local_committed
    }

    /// The last entry that `request` names at an index that is committed here. If it matches, all earlier ones do.
    fn last_committed_in(&self, request: &AppendEntriesRequest<TypeConfig>) -> Option<LeaderEntry> {
        let committed = self.volatile_commit()?;
        let leader_term = convert::vote_to_log(&request.vote).term;
        // A leader of an earlier term may have other entries. openraft responds with the higher vote.
        if leader_term < convert::position(&committed).term {
            return None;
        }

        let ids = request.prev_log_id.into_iter().chain(request.entries.iter().map(|entry| entry.log_id));
        let id = ids.take_while(|id| id.index() <= committed.index()).last()?;
        let leader_has_committed = request.leader_commit.is_some_and(|at| convert::position(&at).term == leader_term);
        Some(LeaderEntry { id, leader_has_committed })
    }

    /// Records that `entry` differs from the local entry at its index.
    fn record(&self, entry: &LeaderEntry) {
        let immutable_to = self.log.as_ref().and_then(GroupLog::read_committed).map(|at| at.index);
        let needs_rebuild = entry.leader_has_committed && immutable_to >= Some(entry.id.index());
        self.needs_rebuild.store(needs_rebuild, Ordering::Release);
        self.detected.store(true, Ordering::Release);
    }
}
