//! Drops stale replicas, which are left from a node's earlier membership in a Raft group.
//!
//! A node that was down while a partition moved away and back still has its old replica. For a compacted partition,
//! replication must not resume from the end of that log: it holds records whose keys were deleted since, and the
//! tombstones may be gone everywhere. So the leader makes the node drop the replica before it adds the node as a
//! learner.
//!
//! Invariants:
//! - A dropped log counts toward no quorum: it ends at or before the entry that changed the membership, and the node
//!   knows of no later leader. The replica tombstone preserves its earlier promises
//!   ([`crate::raft::recovery::replica_tombstone`]).
//! - A node that would initialize the group if it had no log keeps its log. Otherwise several such nodes could
//!   initialize a second group beside the first.

use std::sync::Arc;

use busbar_machine::catalog::PlacedSet;
use busbar_peer::{DropFormerRequest, LogId};
use busbar_proto::{GroupId, NodeId, Reason, Refusal};
use busbar_storage::{GroupLog, Position};
use tokio::sync::oneshot;

use super::removal::remove_replica;
use crate::cluster::{LocalNode, LocalReplica};

/// Makes `node` drop its stale replica, if that is needed. Returns whether the node may be added as a learner. Runs
/// only on the leader, when the last membership change is committed and the node is not a member.
pub(crate) async fn prepare_learner(local: &LocalNode, replica: &LocalReplica, node: NodeId) -> bool {
    if !matches!(replica, LocalReplica::Set(set) if set.config().may_have_gaps()) {
        return true;
    }
    let group = replica.group();
    if would_initialize(local, group.id(), node) {
        return true;
    }

    let leadership = group.leadership();
    let members_at = group.members_entry();
    let Some(address) = local.addresses.get(node) else { return false };
    if !leadership.is_self {
        return false;
    }

    let request = DropFormerRequest {
        hello: Some(local.identity.hello_to(node)),
        group: group.id().get(),
        term: leadership.term.get(),
        members_at: members_at.map(|at| LogId { term: at.term.get(), index: at.index.get() }),
    };

    let dropped = local.rpc.drop_stale_replica(&address, request).await;
    if let Err(refusal) = &dropped {
        tracing::debug!(group = %group.id(), %node, %refusal, "a node can't be added as a learner yet");
    }
    dropped.is_ok()
}

/// Handles the request of a leader that is about to add this node as a learner.
///
/// # Errors
/// This node knows a later leader, or the replica can't be removed now.
pub(crate) async fn drop_stale_replica(local: Arc<LocalNode>, request: DropFormerRequest) -> Result<(), Refusal> {
    let (done, outcome) = oneshot::channel();
    // A task of its own, so that the removal finishes even if the leader stops waiting.
    local.tasks.clone().spawn("drop stale replica", async move {
        let group = GroupId::new(request.group);
        // Keep the reconciler from opening it meanwhile.
        let is_reserved = local.replicas.reserve(group);
        let dropped = if is_reserved { drop_if_stale(&local, group, &request).await } else { Err(retry_later()) };
        if is_reserved {
            local.replicas.release(group);
        }
        drop(done.send(dropped));
    });
    outcome.await.unwrap_or_else(|_| Err(retry_later()))
}

/// Whether the node would initialize the group if it had no log for it.
fn would_initialize(local: &LocalNode, group: GroupId, node: NodeId) -> bool {
    let initializes = |known: &PlacedSet| known.has_initial_replicas() && known.replicas.contains(&node);
    local.catalog.read(|catalog| catalog.placement().set(group).is_some_and(initializes))
}

async fn drop_if_stale(local: &LocalNode, group: GroupId, request: &DropFormerRequest) -> Result<(), Refusal> {
    let is_stale = match local.engine.find(busbar_storage::GroupId(group.get())) {
        // The request of a deposed leader is refused.
        Some(log) => is_stale(&log, request).ok_or_else(retry_later)?,
        None => false,
    };
    if !is_stale {
        return Ok(());
    }
    if would_initialize(local, group, local.id()) {
        return Err(retry_later()); // this node's catalog is behind the leader's
    }

    tracing::info!(%group, "dropping a stale replica from before the partition moved away; it will be copied again");
    let keep_tombstone = true;
    if remove_replica(local, group, keep_tombstone).await { Ok(()) } else { Err(retry_later()) }
}

/// Whether a log is from before the membership in the request. `None` if this node knows a later leader.
fn is_stale(log: &GroupLog, request: &DropFormerRequest) -> Option<bool> {
    if log.read_vote().is_some_and(|vote| vote.committed && vote.term > request.term) {
        return None;
    }
    let members_at = request.members_at.as_ref().map(|at| Position { term: at.term, index: at.index });
    Some(log.state().last.is_some_and(|last| Some(last) <= members_at))
}

fn retry_later() -> Refusal {
    Refusal::new(Reason::NoLeader, "this node's replica can't be dropped now: try again")
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use busbar_storage::{Entry, LogEngine, LogOptions, Threading, Vote, sim::SimVfs};
    use bytes::Bytes;

    use super::*;

    #[test]
    fn only_a_log_from_before_the_last_membership_change_is_stale() {
        let options = LogOptions { file_bytes: 1 << 20, threading: Threading::Manual, ..LogOptions::default() };
        let (engine, _) = LogEngine::open(Arc::new(SimVfs::new()), Path::new("/log"), options).unwrap();
        let log = engine.group(busbar_storage::GroupId(7)).unwrap();
        let is_stale = |term, (members_term, index)| {
            let members_at = Some(LogId { term: members_term, index });
            is_stale(&log, &DropFormerRequest { hello: None, group: 7, term, members_at })
        };
        assert_eq!(is_stale(3, (3, 9)), Some(false), "there is nothing to drop");
        let entry = |index| Entry { term: 2, index, kind: 0, mark: 0, time_ms: 0, head_len: 0, payload: Bytes::new() };
        log.append((0..=5).map(entry).collect(), Box::new(drop)).unwrap();
        log.save_vote(Vote { term: 4, node: 1, committed: false }, Box::new(drop)).unwrap();
        for (members_at, want, what) in [
            ((3, 9), true, "ends before"),
            ((2, 5), true, "ends with it"),
            ((3, 4), true, "has uncommitted entries there"),
            ((2, 4), false, "continues after it: the node was added again"),
        ] {
            assert_eq!(is_stale(3, members_at), Some(want), "a replica that {what}");
        }
        log.save_vote(Vote { term: 4, node: 1, committed: true }, Box::new(drop)).unwrap();
        assert_eq!(is_stale(3, (3, 9)), None, "the caller is a deposed leader");
        engine.close();
    }
}
