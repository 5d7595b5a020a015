//! Initialization of new Raft groups: how many start at once, and which node initializes each. Only
//! [`super::reconcile`] opens replicas.
//!
//! ```text
//!   unopened ──▶ gets a permit, opens ──▶ the preferred leader initializes ──▶ has a leader: permit released
//!                                         (the others, after a grace period)
//! ```
//! A group without a leader uses CPU for ticks and campaigns. With ten thousand at once no election finishes in time,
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

use crate::raft::GroupHandle;

/// The maximum number of new, leaderless replicas on a node. This many elections take well under [`GRACE`].
pub const PERMITS: usize = 384;
/// How long the other replicas wait for the preferred leader to initialize a new group.
const GRACE: Duration = Duration::from_secs(2);
/// How long a group without a leader keeps its permit.
const PERMIT_HOLD_MAX: Duration = Duration::from_secs(4);
/// How long a replica waits for the group's first entry after it has voted for another node.
const FIRST_ENTRY_TIMEOUT: Duration = Duration::from_secs(15);
/// How often it checks for that entry.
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
/// initialized when it is reopened; see [`StoredGroup::found`](crate::raft::recovery::rebuild::StoredGroup::found).
pub(crate) async fn initialize(group: &GroupHandle, voters: Vec<NodeId>, permit: Option<InitPermit>) -> bool {
    let holds = async {
        wait_for_leader(group, PERMIT_HOLD_MAX).await;
        drop(permit);
    };
    let initializes = async {
        if voters.first() != Some(&group.node()) {
            wait_for_leader(group, GRACE).await;
        }
        if group.is_stopped() || group.has_replica_tombstone() {
            return true;
        }
        if !group.is_initialized().await
            && let Err(error) = group.initialize(voters).await
        {
            tracing::error!(%error, "a new partition could not be initialized");
        }
        let initialized = async {
            while group.members_entry().is_none() && !group.is_stopped() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        tokio::time::timeout(FIRST_ENTRY_TIMEOUT, initialized).await.is_ok()
    };
    tokio::join!(holds, initializes).1
}

/// Waits at most `limit` until the replica knows a leader or has stopped.
async fn wait_for_leader(group: &GroupHandle, limit: Duration) {
    let mut leadership = group.watch_leadership();
    let led = async { while leadership.current().leader.is_none() && leadership.changed().await {} };
    let _ = tokio::time::timeout(limit, led).await;
}
