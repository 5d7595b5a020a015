//! Initialization of new Raft groups: how many start at once, and which node initializes each. Only
//! [`super::reconcile`] opens replicas.
//!
//! ```text
//!   unopened ──▶ gets a permit, opens ──▶ the preferred leader initializes ──▶ has a leader: permit released
//!                                         (the others, after a grace period)
//! ```
//! A group without a leader uses CPU for campaigns. With ten thousand at once no election finishes in time,
//! and then all members initialize and compete. So a node has few permits, and a replica that waits for one costs
//! nothing.
//!
//! Every node hands out permits in the order of group ids, so the nodes mostly work on the same groups without
//! coordination.
//!
//! Invariant: an open replica holds its permit for at most [`PERMIT_HOLD_MAX`], whatever the other nodes do.

use std::{sync::Arc, time::Duration};

use busbar_proto::NodeId;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::{cluster::LocalNode, raft::GroupHandle};

/// The maximum number of new, leaderless replicas on a node. This many elections take well under [`GRACE`].
pub const PERMITS: usize = 384;
/// How long the other replicas wait for the preferred leader to initialize a new group.
const GRACE: Duration = Duration::from_secs(2);
/// How long a group without a leader keeps its permit.
const PERMIT_HOLD_MAX: Duration = Duration::from_secs(4);
/// How long a replica waits for the group's first entry after it has voted for a node that it can reach.
const FIRST_ENTRY_TIMEOUT: Duration = Duration::from_secs(15);
/// How often a replica checks for the group's first entry.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A node's permits for new replicas. Clones share them.
#[derive(Clone)]
pub struct InitPermits(Arc<Semaphore>);

/// One permit, released on drop.
pub(crate) type InitPermit = OwnedSemaphorePermit;

impl InitPermits {
    pub(crate) fn new() -> Self {
        Self(Arc::new(Semaphore::new(PERMITS)))
    }

    /// Waits for a permit, in FIFO order. Cancel safe.
    pub async fn acquire(&self) -> InitPermit {
        let Ok(permit) = self.0.clone().acquire_owned().await else { unreachable!("the semaphore is never closed") };
        permit
    }
}

/// Initializes a new group: at once on the preferred leader (the first of `voters`), after a grace period on the
/// others. All write the same first entry, so it is safe if several do.
///
/// Returns false if this replica voted for another node and then received nothing from it. The group can then be
/// initialized when it is reopened; see `StoredGroup::write_initial_entry`.
pub(crate) async fn initialize(
    node: &LocalNode,
    group: &GroupHandle,
    voters: Vec<NodeId>,
    permit: Option<InitPermit>,
) -> bool {
    let release_permit = async {
        wait_for_leader(group, PERMIT_HOLD_MAX).await;
        drop(permit);
    };

    let get_first_entry = async {
        if voters.first() != Some(&group.node()) {
            wait_for_leader(group, GRACE).await;
        }
        // A tombstone shows that this node had a replica before, so the group is not new.
        if group.is_stopped() || group.has_replica_tombstone() {
            return true;
        }

        if !group.is_initialized().await
            && let Err(error) = group.initialize(voters).await
        {
            tracing::error!(%error, "a new partition could not be initialized");
        }

        // openraft does not initialize a replica that has voted. Such a replica depends on the candidate for its first
        // entry, and would be stuck if the candidate failed. Reopening writes the entry directly to the log.
        let is_unreachable = |peer| !node.links.is_up(peer) || node.liveness.is_suspect(peer, node.clock.now());
        let is_candidate_lost = || {
            let candidate = group.log().read_vote().map(|vote| NodeId::new(vote.node));
            candidate.is_some_and(|candidate| candidate != node.id() && is_unreachable(candidate))
        };
        wait_for_first_entry(|| group.members_entry().is_some() || group.is_stopped(), is_candidate_lost).await
    };

    let ((), is_settled) = tokio::join!(release_permit, get_first_entry);
    is_settled
}

/// Waits for the group's first entry, and returns whether it has arrived. A busy candidate gets much time, because
/// reopening adds to the load. The wait ends early if the candidate is lost in two checks in a row.
async fn wait_for_first_entry(has_arrived: impl Fn() -> bool, is_candidate_lost: impl Fn() -> bool) -> bool {
    let arrives = async {
        let mut was_lost = false;
        while !has_arrived() {
            let is_lost = is_candidate_lost();
            if was_lost && is_lost {
                return false;
            }
            was_lost = is_lost;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        true
    };
    tokio::time::timeout(FIRST_ENTRY_TIMEOUT, arrives).await.unwrap_or(false)
}

/// Waits at most `limit` until the replica knows a leader or has stopped.
async fn wait_for_leader(group: &GroupHandle, limit: Duration) {
    let mut leadership = group.watch_leadership();
    let led = async { while leadership.current().leader.is_none() && leadership.changed().await {} };
    let _ = tokio::time::timeout(limit, led).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_reachable_candidate_is_awaited_for_long() {
        for (arrival, lost, want) in [(12, 3..4, (true, 12)), (99, 3..4, (false, 15)), (99, 3..99, (false, 4))] {
            let start = tokio::time::Instant::now();
            let second = || start.elapsed().as_secs();
            let has_arrived = wait_for_first_entry(|| second() >= arrival, || lost.contains(&second())).await;
            assert_eq!((has_arrived, second()), want);
        }
    }
}
