//! Reaches the leader of a queue's shard, or of a partition, from any node. Every call may be repeated.

use std::time::Duration;

use busbar_machine::{
    catalog::FeatureLevel,
    group::{
        PartitionKey,
        queue::{Call, Reply},
    },
};
use busbar_proto::{GroupId, GroupName, NodeId, Reason, Refusal};
use futures::future::BoxFuture;

use super::coordinator;
use crate::{
    cluster::LocalNode,
    controller::transactions::{leader_of, locate},
    groups::shard::no_leader,
};

/// A leader that is cut off never responds.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a call is retried while the shard has no leader.
const ELECTION_WAIT: Duration = Duration::from_secs(4);
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Has node `to`, which may be this one, serve a call. Cancel safe.
pub(super) fn to_node(node: &LocalNode, to: NodeId, call: Call) -> BoxFuture<'_, Result<Reply, Refusal>> {
    Box::pin(async move {
        let served = async {
            if to == node.id() {
                return coordinator::serve(node, call).await;
            }
            node.rpc.call_queue(&node.addresses.get(to).ok_or_else(no_leader)?, &call).await
        };
        let late = |_| Refusal::new(Reason::OutcomeUnknown, format!("node {to} did not respond in time"));
        tokio::time::timeout(CALL_TIMEOUT, served).await.map_err(late)?
    })
}

/// Calls the leader of a Raft group once.
pub(super) async fn to_leader(node: &LocalNode, group: GroupId, call: Call) -> Result<Reply, Refusal> {
    to_node(node, leader_of(node, group).ok_or_else(no_leader)?, call).await
}

/// Calls the leader of the queue's shard, and waits for an election. No error names that leader, because a worker would
/// take it for a partition's.
pub(crate) async fn to_shard(node: &LocalNode, queue: &GroupName, call: Call) -> Result<Reply, Refusal> {
    node.catalog.require_level(FeatureLevel::V7).await?;
    let deadline = node.clock.now() + ELECTION_WAIT;
    loop {
        let attempt = async { to_leader(node, locate(node, queue.as_str())?.1, call.clone()).await };
        match attempt.await {
            Err(refusal) if refusal.reason.is_retryable() && node.clock.now() >= deadline => {
                let message = format!("the coordinator of queue '{queue}' is not available: {refusal}");
                return Err(Refusal::new(Reason::NoLeader, message).retry_after(RETRY_DELAY));
            }
            Err(refusal) if refusal.reason.is_retryable() => tokio::time::sleep(RETRY_DELAY).await,
            done => return done,
        }
    }
}

/// The Raft group of a partition.
pub(crate) fn group_of(node: &LocalNode, key: PartitionKey) -> Option<GroupId> {
    node.catalog.read(|catalog| Some(catalog.set_of(key.topic, key.partition)?.group))
}

pub(crate) async fn to_partition(node: &LocalNode, key: PartitionKey, call: Call) -> Result<Reply, Refusal> {
    let unknown = || crate::cluster::local_node::unknown_topic_id(key.topic);
    to_leader(node, group_of(node, key).ok_or_else(unknown)?, call).await
}

pub(super) fn unexpected(reply: &Reply) -> Refusal {
    Refusal::new(Reason::Internal, format!("unexpected response about a queue: {reply:?}"))
}
