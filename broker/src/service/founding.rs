//! New groups: how many are begun at a time, and who founds each. Never opens a replica itself ([`super::reconcile`]).
//!
//! ```text
//!   waits, unopened ──▶ has a place: opened ──▶ the preferred leader founds it ──▶ somebody leads: the place is the next one's
//!                                               (the others, when that one has not in time)
//! ```
//! A group without a leader costs by the second: its cores tick, its members stand. Ten thousand of them at once leave no time for
//! any to be elected, and then all their members found them, one against the other. So a node has few places, and a replica that
//! waits for one costs nothing.
//!
//! A topic's replicas get their places in the order of their groups' ids on every node, so the nodes mostly work on the same groups
//! without telling each other.
//!
//! Invariant: no place is held for longer than [`HELD_MAX`] once its replica is open, whatever the others do.

use std::{sync::Arc, time::Duration};

use busbar_proto::NodeId;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::raft::GroupHandle;

/// New replicas on one node that have no leader yet. Elections of so many take well under [`GRACE`].
pub(super) const PLACES: usize = 384;
/// How long the preferred leader has to found a new group before the others do.
const GRACE: Duration = Duration::from_secs(2);
/// How long a group that gets no leader keeps others waiting.
const HELD_MAX: Duration = Duration::from_secs(4);
/// How long a founder that others have voted for has to send the group's first entry.
const FOUNDED_WITHIN: Duration = Duration::from_secs(15);
/// How often that entry is looked for.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// A node's places for new replicas.
pub(super) struct Places(Arc<Semaphore>);

/// One of them, free again when it is dropped.
pub(super) type Place = OwnedSemaphorePermit;

impl Places {
    pub(super) fn new() -> Self {
        Self(Arc::new(Semaphore::new(PLACES)))
    }

    /// Waits for one, behind those who asked before. Cancel safe.
    pub(super) async fn take(&self) -> Place {
        let Ok(place) = self.0.clone().acquire_owned().await else { unreachable!("places are never closed") };
        place
    }
}

/// Founds a new group: the preferred leader, the first of `voters`, at once, the others when it has not done so in time. All of them
/// write the same first entry, so it does not matter who was first or whether several were.
///
/// `false` when this replica has voted for another founder and has not heard of it since. Then the group can be founded when it is
/// opened: see [`Stored::found`](crate::raft::recovery::rebuild::Stored::found).
pub(super) async fn found(group: &GroupHandle, voters: Vec<NodeId>, place: Option<Place>) -> bool {
    let holds = async {
        until_led(group, HELD_MAX).await;
        drop(place);
    };
    let founds = async {
        if voters.first() != Some(&group.node()) {
            until_led(group, GRACE).await;
        }
        if group.is_stopped() || group.has_replica_tombstone() {
            return true;
        }
        if !group.is_initialized().await
            && let Err(error) = group.initialize(voters).await
        {
            tracing::error!(%error, "a new partition could not be founded");
        }
        let founded = async {
            while group.members_entry().is_none() && !group.is_stopped() {
                tokio::time::sleep(LOOK_EVERY).await;
            }
        };
        tokio::time::timeout(FOUNDED_WITHIN, founded).await.is_ok()
    };
    tokio::join!(holds, founds).1
}

/// Waits until the replica knows of a leader or has stopped, for so long at most.
async fn until_led(group: &GroupHandle, longest: Duration) {
    let mut leadership = group.watch_leadership();
    let led = async { while leadership.current().leader.is_none() && leadership.changed().await {} };
    let _ = tokio::time::timeout(longest, led).await;
}

#[cfg(test)]
mod tests {
    use busbar_proto::TopicId;
    use futures::future::join_all;

    use super::*;
    use crate::{
        env::state::MemoryState,
        service::tests::{ANY, TOPIC, TestDisk, WITHIN, create, publish, start, until},
    };

    const DELETED: TopicId = TopicId::from_bytes([2; 16]);
    const NEXT: TopicId = TopicId::from_bytes([3; 16]);

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn new_replicas_wait_unopened_for_a_place_and_hand_it_on() {
        let node = start(&TestDisk::new(Arc::new(MemoryState::default())), ANY, None).await;
        let broker = node.broker();
        assert!(broker.cluster().applied(WITHIN, |catalog| catalog.nodes().next().is_some()).await);
        let mut places = join_all((0..PLACES).map(|_| broker.places.take())).await;
        let logs = || broker.parts.engine.groups().len();
        let before = logs();
        for topic in [TOPIC, DELETED, NEXT] {
            create(broker, topic).await;
        }
        until("all three wait", || broker.opening.lock().len() == 3).await;
        broker.delete_topic(DELETED.to_string()).await.unwrap();
        assert!(broker.cluster().applied(WITHIN, |catalog| catalog.topic_by_id(DELETED).is_none()).await);
        assert_eq!(logs(), before);

        places.pop();
        for topic in [TOPIC, NEXT] {
            tokio::time::timeout(WITHIN, publish(&[broker], topic, b"x")).await.expect("one place does for all");
        }
        until("nobody waits", || broker.opening.lock().is_empty()).await;
        assert_eq!(logs(), before + 2, "what was deleted meanwhile is never opened");
        node.shutdown().await;
    }
}
