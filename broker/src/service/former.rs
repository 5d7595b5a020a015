//! Replicas of an earlier membership. A node that was down while a partition was moved away from it and back still has its
//! old one. Of a compacted partition that must not be fed from where it ends: it has records whose keys were deleted
//! meanwhile, and the tombstones may be gone everywhere. So its leader has such a replica dropped before it takes the node in.
//!
//! Invariants: what is dropped counts for no majority: the log ends at or before an entry that made others the members, and no
//! later leader has been heard of here. What it had counted for before that, the replica goes on standing for
//! ([`crate::raft::recovery::replica_tombstone`]). And who founds a group when it finds no log of it keeps the one that it has: several
//! that had dropped theirs would found a second group beside the first.

use std::sync::Arc;

use busbar_machine::catalog::Partition;
use busbar_proto::{
    GroupId, NodeId, Reason, Refusal,
    peer::{DropFormerRequest, LogId},
};
use busbar_storage::{GroupLog, Position};
use tokio::sync::oneshot;

use super::{broker::Broker, hosted::Hosted};

impl Broker {
    /// Whether a node that is to be taken in begins anew, if it has to. Only on the leader, while the last change of members is
    /// committed and the node is none of them.
    pub(super) async fn begins_anew(&self, replica: &Hosted, node: NodeId) -> bool {
        if !matches!(replica, Hosted::Partition(partition) if partition.config().cleanup.compacts()) {
            return true;
        }
        let group = replica.group();
        if self.would_found(group.id(), node) {
            return true;
        }
        let (leadership, members_at) = (group.leadership(), group.members_entry());
        let (Some(address), true) = (self.parts.addresses.get(node), leadership.is_self) else { return false };
        let request = DropFormerRequest {
            hello: Some(self.identity().hello()),
            group: group.id().get(),
            term: leadership.term.get(),
            members_at: members_at.map(|at| LogId { term: at.term.get(), index: at.index.get() }),
        };
        let dropped = self.parts.calls.drop_stale_replica(&address, request).await;
        if let Err(refusal) = &dropped {
            tracing::debug!(group = %group.id(), %node, %refusal, "a node is not taken in yet");
        }
        dropped.is_ok()
    }

    /// A leader is about to take this node in.
    ///
    /// # Errors
    /// A later leader is known here, or the replica can't be removed now.
    pub(super) async fn drop_stale_replica(self: Arc<Self>, request: DropFormerRequest) -> Result<(), Refusal> {
        let (done, outcome) = oneshot::channel();
        // Not given up half-way when the leader does not wait for it.
        self.tasks().clone().spawn("drop former replica", async move {
            let group = GroupId::new(request.group);
            // Nobody opens it meanwhile.
            let is_free = self.opening.lock().insert(group);
            let dropped = if is_free { self.drop_if_former(group, &request).await } else { Err(not_now()) };
            if is_free {
                self.opening.lock().remove(&group);
            }
            drop(done.send(dropped));
        });
        outcome.await.unwrap_or_else(|_| Err(not_now()))
    }

    /// Whether a node without a log of the group would found it.
    fn would_found(&self, group: GroupId, node: NodeId) -> bool {
        let founds = |known: &Partition| known.has_founders() && known.replicas.contains(&node);
        self.cluster().read(|catalog| catalog.partition(group).is_some_and(founds))
    }

    async fn drop_if_former(&self, group: GroupId, request: &DropFormerRequest) -> Result<(), Refusal> {
        let log = self.parts.engine.find(busbar_storage::GroupId(group.get()));
        let Some(is_former) = log.map_or(Some(false), |log| is_former(&log, request)) else { return Err(not_now()) };
        if !is_former {
            return Ok(());
        }
        if self.would_found(group, self.node()) {
            return Err(not_now()); // the leader knows better: the catalog here is behind
        }
        tracing::info!(%group, "dropping a replica of before the partition was moved away: it is copied anew");
        if self.remove_replica(group, true).await { Ok(()) } else { Err(not_now()) }
    }
}

/// Whether a log is of an earlier membership than a leader names; `None` when a later leader has been heard of.
fn is_former(log: &GroupLog, request: &DropFormerRequest) -> Option<bool> {
    if log.read_vote().is_some_and(|vote| vote.committed && vote.term > request.term) {
        return None;
    }
    let members_at = request.members_at.as_ref().map(|at| Position { term: at.term, index: at.index });
    Some(log.state().last.is_some_and(|last| Some(last) <= members_at))
}

fn not_now() -> Refusal {
    Refusal::new(Reason::NoLeader, "the replica here can't be dropped now: try again")
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use busbar_storage::{Entry, LogEngine, LogOptions, Threading, Vote, sim::SimVfs};
    use bytes::Bytes;

    use super::*;

    #[test]
    fn only_a_log_of_before_the_last_change_of_members_is_dropped() {
        let options = LogOptions { file_bytes: 1 << 20, drive: Threading::Manual, ..LogOptions::default() };
        let (engine, _) = LogEngine::open(Arc::new(SimVfs::new()), Path::new("/log"), options).unwrap();
        let log = engine.group(busbar_storage::GroupId(7)).unwrap();
        let is_former = |term, (members_term, index)| {
            let members_at = Some(LogId { term: members_term, index });
            is_former(&log, &DropFormerRequest { hello: None, group: 7, term, members_at })
        };
        assert_eq!(is_former(3, (3, 9)), Some(false), "there is nothing to drop");
        let entry = |index| Entry { term: 2, index, kind: 0, mark: 0, time_ms: 0, head_len: 0, payload: Bytes::new() };
        log.append((0..=5).map(entry).collect(), Box::new(drop)).unwrap();
        log.save_vote(Vote { term: 4, node: 1, committed: false }, Box::new(drop)).unwrap();
        for (members_at, want, what) in [
            ((3, 9), true, "ends before"),
            ((2, 5), true, "ends with it"),
            ((3, 4), true, "has entries there that never counted"),
            ((2, 4), false, "goes on behind it: the node was taken in again"),
        ] {
            assert_eq!(is_former(3, members_at), Some(want), "one that {what}");
        }
        log.save_vote(Vote { term: 4, node: 1, committed: true }, Box::new(drop)).unwrap();
        assert_eq!(is_former(3, (3, 9)), None, "who asks does not lead any more");
        engine.close();
    }
}
