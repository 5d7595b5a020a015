//! Workarounds for what openraft lacks. Each function states the behavior that it works around. Review all of them, and
//! docs/internals/decisions/0024, when openraft is upgraded.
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
//! | It computes a node's role for each question. | `adapter/members.rs` |
//! | It builds a request for each new commit index. | `network/request_source.rs` |
//! | A follower's server metrics change with each append. | `leadership.rs` |
//! | Setting a timer's switch wakes the core, and an overdue timer fires at once. | `timers.rs`, `hibernation` |
//! | A restarted follower gives its former leader a full lease. | `failover/lease.rs` |
//! | A lease also refuses the pre-votes of its own leader. | `failover/lease.rs` |
//! | It counts the time that a group was asleep as time without a quorum. | `failover/heartbeat_suppression.rs` |
//! | The metrics of a failed core still show it as the leader. | `recovery/fatal.rs` |
//! | It assumes that committed entries are the same on all replicas. | `recovery/divergence.rs`, `recovery/conflict` |
//! | It does not initialize a group that has a vote. | `recovery/rebuild.rs` |
//! | It logs an error for each call that a stopping core drops. | `guarded_raft.rs` |
//!
//! # Assumptions about snapshots and purges
//!
//! - Apply can run ahead of the local fsync. So a checkpoint is stored only when the log is durable up to it, and only
//!   an installed one may lie beyond the log.
//! - A start replays up to the saved commit index, and fails if entries are missing. So that index is capped at the
//!   log's durable end.
//! - A missing snapshot is fatal, and one below the purged index is sent forever. So a checkpoint is kept at the log
//!   start, with the membership at its index.
//! - `install_snapshot` must validate a snapshot, make it durable, and only then publish it. So the checkpoint is
//!   decoded into a second machine and stored before that machine replaces the live one.
//! - A purge waits for replication streams, so a stream fails when its oldest request times out.
//! - A purge is local to a replica, so a replicated command sets the log start.
//! - A refused proposal can be followed by an accepted one, so apply verifies offsets.
//!
//! # Assumptions about storage and replication
//!
//! - The core awaits each storage call inline. So `append` returns once the entries are readable, and reports the fsync
//!   by callback.
//! - Nothing limits uncommitted proposals, and `max_payload_entries` does not count bytes. So admission, log reads and
//!   replication streams limit bytes.
//! - A start holds 64 whole entries of each group. So `try_get_log_entries` returns only heads, and replication must
//!   never use it.
//! - Any storage error stops the group permanently, and a panic of the apply task looks like a regular stop. So reads
//!   wait for repairs, and a failed replica is restarted.
//! - A follower with a stalled disk still responds to heartbeats. So a follower counts as in sync only while it keeps
//!   up with the commit index.
//! - A follower whose log has shrunk is an error without `allow_log_reversion`. Every group sets that option, because a
//!   log shrinks in a restore from an older disk, and with `durability = replicated` in a power loss. The option only
//!   resets the leader's progress: `recovery/rollback` makes the loss safe.
//! - A reference to the metrics blocks the core. So each is held briefly, and never two at once.
//! - An idle replication stream is woken separately for a commit, an entry and its end. Busbar counts these wake-ups,
//!   and delays only the one for a commit.
//!
//! # Assumptions about elections
//!
//! - A leader that was just elected or woken refuses writes until a quorum has responded, so proposals wait.
//! - Voters refuse all candidates during the lease, and only a leader transfer ends it early. So failover fakes a
//!   transfer to revoke a suspected leader's lease.
//! - A transfer bypasses only the lease of the leader that its vote request names, so the request carries that leader's
//!   vote.
//! - A leader that has named a transfer target waits for a whole election timeout. So another voter campaigns sooner,
//!   or the leader steps down.
//! - A restarted leader resumes its term unless `enable_leader_restore` is off. Repairs rely on it being off.
//! - A learner counts as caught up within 5,000 entries, so Busbar checks its progress itself.
//!
//! # Costs of an entry that only openraft can remove
//!
//! - Each pass of the core rebuilds the metrics, with two maps of a leader's members. Metrics on demand would be
//!   cheaper.
//! - Each pass runs the command loop about four times, mostly without a command, and builds its large future each time.
//!   A check for commands could come first.
//! - A follower's completed write needs a pass before the response, which the write's callback could send. Each append
//!   also wakes the watchers of the server metrics.
//! - A replication stream rebuilds its wait on five watches, and moves its whole state, for each request. One signal
//!   would do.
//! - A leader reads each new entry back from the log, once for each follower and once for apply.
//! - Apply has three stages with channels between them, and each wake-up polls all three.
//! - Each group has its own core, and the engine is private, so one pass can't serve many groups.

use std::time::Duration;

use busbar_peer as wire;
use busbar_proto::NodeId;
use openraft::{
    Instant as _,
    raft::{TransferLeaderRequest, VoteRequest},
    vote::RaftLeaderId as _,
};

use super::{
    adapter::convert,
    core_handle::{CoreHandle, RaftHandle},
    types::{RaftVote, TypeConfig},
};

/// The longest wait for the core to store an invented vote.
const VOTE_TIMEOUT: Duration = Duration::from_millis(300);

/// The candidate of a vote that only raises the term. No node has this id. An openraft leader that learns of a higher
/// vote for itself does not step down.
const NO_CANDIDATE: u64 = 0;

/// Waits until a new core has published its stored state.
///
/// `Raft::new` returns before the core's task has run, and until then the metrics show no vote, no log and no voters. A
/// restored replica would take itself for the only voter. The core handles requests only after publishing the metrics,
/// so any response proves that they are current.
pub(super) async fn wait_for_metrics(raft: &RaftHandle) -> Result<(), String> {
    raft.with_raft_state(|_| ()).await.map_err(|fatal| fatal.to_string())
}

/// Ends the lease of the leader of `vote` on this replica. Does nothing if the leader has changed.
///
/// openraft's voters refuse all candidates while the lease lasts, and only a leader transfer ends a lease early. So
/// this fakes a transfer to a node other than this one, which has no other local effect.
pub(super) async fn revoke_lease(core: &CoreHandle, vote: RaftVote) {
    let id = core.id();
    let leader = *vote.leader_id().node_id();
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
/// After naming a target, openraft's leader accepts no proposals and sends nothing for a group's election timeout,
/// which is seconds. The leader may be the only replica with the whole log, so that no other replica can win. So the
/// leader votes for an invented candidate in the next term, and becomes a follower that can campaign. The unused vote
/// is harmless.
pub(super) async fn step_down(core: &CoreHandle) {
    // The core refuses if the log has grown or the leader has changed. The next failover scan then decides again.
    raise_term(core, core.vote().leader_id().term() + 1).await;
}

/// Raises this replica's term to `term`, in which it then grants no vote. Returns whether it has that term.
///
/// openraft learns terms only from elections and leaders. So the replica votes for an invented candidate.
pub(super) async fn raise_term(core: &CoreHandle, term: u64) -> bool {
    let own = core.vote();
    if own.leader_id().term() >= term {
        return true;
    }

    let request = VoteRequest::<TypeConfig> {
        vote: RaftVote::new(term, NO_CANDIDATE),
        last_log_id: core.last_log_id(),
        // Only the request of a transfer target bypasses the leader's lease.
        leadership_transfer_from: Some(own),
    };
    let response = tokio::time::timeout(VOTE_TIMEOUT, core.raft().vote(request)).await;
    matches!(response, Ok(Ok(response)) if response.vote.leader_id().term() >= term)
}

/// The higher vote that a follower has returned to the leader `node`, in a form that makes that leader step down.
///
/// A follower may hold a higher vote for `node` itself, from before `node` was restored. openraft's leader would
/// continue in that higher term, so the candidate is replaced with [`NO_CANDIDATE`].
pub(super) fn deposing(vote: RaftVote, node: u64) -> RaftVote {
    if *vote.leader_id().node_id() == node { RaftVote::new(vote.leader_id().term(), NO_CANDIDATE) } else { vote }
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
    wire::Vote { vote: Some(convert::vote_to_wire(&vote)), pre_vote: true, ..wire::Vote::default() }
}
