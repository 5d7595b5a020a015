//! Workarounds for faults and missing features of openraft 0.10.0-alpha.37. Each function states the behavior that it
//! works around. Review all of them when openraft is upgraded; docs/internals/decisions/0024 lists what changes in
//! 0.10.2.
//!
//! Other workarounds are part of a trait implementation or have state of their own:
//!
//! | openraft's behavior | handled in |
//! |---|---|
//! | An append stream has no deadline. The default pre-vote grants without asking the peer. | `network/client.rs` |
//! | A failed log read is fatal for the group. | `adapter/log_store.rs` |
//! | A checkpoint beyond the end of the log makes it purge the whole log at startup. | `adapter/checkpoint.rs` |
//! | It sleeps for 1 µs after a log write, which tokio rounds up to 1 ms or more. | `adapter/runtime.rs` |
//! | Each pass of its core rebuilds all metrics. | `adapter/flush_gate.rs`, `adapter/wake_delay.rs` |
//! | It counts the time that a group was asleep as time without a quorum. | `failover/heartbeat_suppression.rs` |
//! | The metrics of a failed core still show it as the leader. | `recovery/fatal.rs` |
//! | It assumes that committed entries are the same on all replicas. | `recovery/divergence.rs`, `recovery/conflict` |
//! | It does not initialize a group that has a vote. | `recovery/rebuild.rs` |
//! | It logs an error for each call that a stopping core drops. | `guarded_raft.rs` |

use std::time::Duration;

use busbar_env::Tasks;
use busbar_peer as wire;
use busbar_proto::{GroupId, NodeId};
use openraft::{
    ChangeMembers, Instant as _,
    async_runtime::watch::WatchReceiver as _,
    impls::EmptyNode,
    raft::{AppendEntriesRequest, Precondition, TransferLeaderRequest, VoteRequest},
    vote::RaftLeaderId as _,
};
use tokio_util::sync::CancellationToken;

use super::{
    adapter::convert,
    core_handle::{CoreHandle, RaftHandle},
    guarded_raft::GuardedRaft,
    leadership::Leadership,
    types::{LogId, RaftVote, TypeConfig},
};

/// Longest wait of a transfer target for the entries that it lacks. The leader keeps sending them and accepts no new
/// ones. Also the longest wait for the core in [`step_down`] and [`raise_term`].
const TRANSFER_STEP_TIMEOUT: Duration = Duration::from_millis(300);

/// The candidate of a vote that only raises the term. No node has this id. An openraft leader that learns of a higher
/// vote for itself does not step down.
const NO_CANDIDATE: u64 = 0;

/// Waits until a new core has published its stored state.
///
/// `Raft::new` returns before the core's task has run, and until then the metrics show no vote, no log and no voters. A
/// restored replica would take itself for the only one. The core handles requests only after it has published them.
pub(super) async fn wait_for_metrics(raft: &RaftHandle) -> Result<(), String> {
    raft.with_raft_state(|_| ()).await.map_err(|fatal| fatal.to_string())
}

/// Ends the lease of the leader of `vote` on this replica. Does nothing if the leader has changed.
///
/// openraft's voters refuse all candidates while the lease lasts, and only a leader transfer ends a lease early. So
/// this fakes a transfer to a node other than this one, which has no other local effect.
pub(super) async fn revoke_lease(core: &CoreHandle, vote: RaftVote) {
    let (id, leader) = (core.id(), *vote.leader_id().node_id());
    let target = if leader == id { id.wrapping_add(1) } else { leader };
    let _ = core.raft().handle_transfer_leader(TransferLeaderRequest::new(vote, target, None)).await;
}

/// The time since this replica last accepted a request from its leader.
///
/// openraft does not renew a revoked lease for the rest of the term, but it still updates the vote's timestamp. The
/// caller uses that to enforce the lease itself.
pub(super) async fn time_since_leader_request(core: &CoreHandle) -> Option<Duration> {
    let modified = core.raft().with_raft_state(|state| state.vote_last_modified()).await.ok().flatten();
    modified.map(|at| at.elapsed())
}

/// Campaigns as if the leader of `vote` had named this node as its transfer target. Does nothing if the leader has
/// changed.
///
/// openraft can't cancel or redirect a transfer whose target does not take over. The vote request of a transfer target
/// bypasses the lease. Voters still refuse a candidate whose log is behind theirs.
pub(super) async fn campaign_as_transfer_target(core: &CoreHandle, vote: RaftVote) {
    let _ = core.raft().handle_transfer_leader(TransferLeaderRequest::new(vote, core.id(), None)).await;
}

/// Makes a leader step down after a transfer whose target did not take over.
///
/// After it has named a target, openraft's leader accepts no proposals, sends nothing, and can't resume. It may be the
/// only replica with the whole log, so that no other can win. So it votes for an invented candidate in the next term.
/// That makes it a follower, which can campaign. The unused vote is harmless.
pub(super) async fn step_down(core: &CoreHandle) {
    let invented = RaftVote::new(core.vote().leader_id().term() + 1, NO_CANDIDATE);
    let request =
        VoteRequest::<TypeConfig> { vote: invented, last_log_id: core.last_log_id(), leadership_transfer: true };
    // The core refuses if the log has grown or the leader has changed. The next failover scan then decides again.
    let _ = tokio::time::timeout(TRANSFER_STEP_TIMEOUT, core.raft().vote(request)).await;
}

/// Raises this replica's term to `term`, in which it then grants no vote. Returns whether it has that term.
///
/// openraft learns terms only from elections and leaders. So the replica votes for an invented candidate.
pub(super) async fn raise_term(core: &CoreHandle, term: u64) -> bool {
    if core.vote().leader_id().term() >= term {
        return true;
    }
    let vote = RaftVote::new(term, NO_CANDIDATE);
    let request = VoteRequest::<TypeConfig> { vote, last_log_id: core.last_log_id(), leadership_transfer: true };
    let response = tokio::time::timeout(TRANSFER_STEP_TIMEOUT, core.raft().vote(request)).await;
    matches!(response, Ok(Ok(response)) if response.vote.leader_id().term() >= term)
}

/// The higher vote that a follower has returned to the leader `node`, in a form that makes that leader step down.
///
/// openraft's leader would continue in the higher term if the vote is for itself, as one from before a restore can be.
pub(super) fn deposing(vote: RaftVote, node: u64) -> RaftVote {
    if *vote.leader_id().node_id() == node { RaftVote::new(vote.leader_id().term(), NO_CANDIDATE) } else { vote }
}

/// Waits briefly until the log of a transfer target reaches `last`.
///
/// openraft's target does not wait for entries in flight. If its log is behind, it ignores the transfer.
pub(super) async fn catch_up_for_transfer(core: &CoreHandle, last: Option<&LogId>) {
    let mut metrics = core.raft().data_metrics();
    let reached = async {
        while metrics.borrow_watched().last_log.as_ref() < last {
            if metrics.changed().await.is_err() {
                return;
            }
        }
    };
    let _ = tokio::time::timeout(TRANSFER_STEP_TIMEOUT, reached).await;
}

/// The message with which `node`, a leader whose core has failed, makes the other voters elect at once.
///
/// openraft has no message for a resignation. So the leader fakes a transfer to itself, a target that never takes over.
pub(super) fn resignation(vote: &RaftVote, node: NodeId) -> wire::TransferLeader {
    wire::TransferLeader { from: Some(convert::vote_to_wire(vote)), to: node.get(), last: None }
}

/// The message with which the follower `node` wakes its sleeping leader.
///
/// openraft has no request from a follower to its leader. So the follower sends a pre-vote that the leader must refuse:
/// it is for the current term and has an empty log.
pub(super) fn leader_probe(vote: &RaftVote, node: NodeId) -> wire::Vote {
    let vote = RaftVote::new(vote.leader_id().term(), node.get());
    wire::Vote { vote: Some(convert::vote_to_wire(&vote)), last: None, pre_vote: true, transfer: false }
}

/// Marks the log as committed up to the checkpoint at `at`, if the log has that entry and later ones.
///
/// A leader sends such a checkpoint when it missed the acknowledgements of its entries. openraft treats an installed
/// checkpoint as the end of the written log, and would apply none of the later entries until a new one arrives. It
/// ignores a checkpoint that covers only entries it knows to be committed.
pub(super) async fn commit_before_install(raft: &GuardedRaft, vote: RaftVote, at: LogId) -> Result<(), String> {
    let has_later_entries = raft
        .with_raft_state(move |state| state.log_ids.get(at.index()) == Some(at) && state.log_ids.last() > Some(&at));
    if has_later_entries.await.map_err(|fatal| fatal.to_string())? {
        // If the sender has lost leadership, the response to its checkpoint says so.
        let heartbeat =
            AppendEntriesRequest { vote, prev_log_id: Some(at), entries: Vec::new(), leader_commit: Some(at) };
        let appended = raft.call(raft.append_entries(heartbeat)).await.map_err(|fatal| fatal.to_string())?;
        appended.map_err(|error| error.to_string())?;
    }
    Ok(())
}

/// The last committed entry, if this node is the leader and the entry is of its term.
pub(super) fn committed_in_own_term(raft: &RaftHandle, leadership: Leadership) -> Option<LogId> {
    let committed = raft.data_metrics().borrow_watched().local_committed;
    committed.filter(|at| leadership.is_self && convert::log_position(at).term == leadership.term)
}

/// Changes the membership, but only if this node has committed an entry in the term in which it leads.
///
/// openraft does not check this. Until such an entry is committed, an earlier leader may return with a change that no
/// other node has seen. From the joint configuration `[old, new]` that leader may have moved on to `new` while this one
/// returns to `old`. The result would be two quorums without a common node.
pub(super) async fn change_membership(
    raft: &RaftHandle,
    leadership: Leadership,
    change: ChangeMembers<u64, EmptyNode>,
    retain_removed: bool,
) -> Result<(), String> {
    let committed =
        committed_in_own_term(raft, leadership).ok_or("this node has not committed an entry as the leader")?;
    // This node may lead in a later term by the time the core handles the change.
    let same_term = Precondition::CommittedLeaderId { committed_leader_id: *committed.committed_leader_id() };
    let changed = raft.change_membership_if(change, retain_removed, [same_term]).await;
    changed.map(drop).map_err(|error| error.to_string())
}

/// Stops the core in a task that is never cancelled. The returned token is cancelled once the core has stopped.
///
/// `Raft::shutdown` is not cancel safe. After a cancelled call, the next one returns while the core still writes, and
/// any later call panics.
pub(super) fn spawn_shutdown(raft: RaftHandle, group: GroupId, tasks: &Tasks) -> CancellationToken {
    let stopped = CancellationToken::new();
    let done = stopped.clone();
    tasks.spawn_until_done(async move {
        if let Err(error) = raft.shutdown().await {
            tracing::warn!(%group, %error, "the group's Raft core did not stop cleanly");
        }
        done.cancel();
    });
    stopped
}
