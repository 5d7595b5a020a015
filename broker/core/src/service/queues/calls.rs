//! Reaches the leader of a queue's shard, or of a partition, from any node. Every call may be repeated.

use std::time::Duration;

use busbar_machine::group::{
    PartitionKey,
    queue::{Call, Reply},
};
use busbar_macros::boxed;
use busbar_proto::{GroupId, GroupName, NodeId, Reason, Refusal};
use bytes::Bytes;
use futures::future::BoxFuture;

use super::coordinator;
use crate::{
    cluster::{
        LocalNode,
        local_node::unknown_topic_id,
        shards::{self, leader_of, locate},
    },
    groups::shard::no_leader,
};

/// How long a call is retried while its Raft group has no leader.
const ELECTION_WAIT: Duration = Duration::from_secs(4);

/// Has node `to`, which may be this one, serve a call. Cancel safe.
pub(super) fn to_node(node: &LocalNode, to: NodeId, call: Call) -> BoxFuture<'_, Result<Reply, Refusal>> {
    Box::pin(async move {
        if to == node.id() {
            return shards::within_call_time(to, coordinator::serve(node, call)).await;
        }

        // A queue's state and a dead letter can be large, so only the time without progress is limited.
        let address = node.addresses.get(to).ok_or_else(no_leader)?;
        node.rpc.call_queue(&address, &call, shards::CALL_TIMEOUT).await
    })
}

/// Calls the leader of a Raft group once.
pub(super) async fn to_leader(node: &LocalNode, group: GroupId, call: Call) -> Result<Reply, Refusal> {
    to_node(node, leader_of(node, group).ok_or_else(no_leader)?, call).await
}

/// Calls the leader of the queue's shard, and waits for an election.
#[boxed]
pub(crate) async fn to_shard(node: &LocalNode, queue: &GroupName, call: Call) -> Result<Reply, Refusal> {
    let is_transient = |refusal: &Refusal| refusal.reason.is_retryable();
    let attempt = || async { to_leader(node, locate(node, queue.as_str())?.1, call.clone()).await };
    match shards::retry(node, ELECTION_WAIT, is_transient, attempt).await {
        Err(cause) if is_transient(&cause) => {
            Err(shards::unavailable(&format!("the coordinator of queue '{queue}'"), &cause))
        }
        done => done,
    }
}

/// The Raft group of a partition.
pub(crate) fn group_of(node: &LocalNode, key: PartitionKey) -> Option<GroupId> {
    node.catalog.read(|catalog| Some(catalog.set_of(key.topic, key.partition)?.group))
}

pub(crate) async fn to_partition(node: &LocalNode, key: PartitionKey, call: Call) -> Result<Reply, Refusal> {
    let unknown = || unknown_topic_id(key.topic);
    to_leader(node, group_of(node, key).ok_or_else(unknown)?, call).await
}

/// Stores a dead letter. The call waits for the leader of a new topic, and repeats nothing that may have been stored.
pub(super) async fn publish(node: &LocalNode, key: PartitionKey, batch: Bytes) -> Result<(), Refusal> {
    let is_transient = |it: &Refusal| matches!(it.reason, Reason::NoLeader | Reason::NotLeader | Reason::UnknownTopic);
    let attempt = || to_partition(node, key, Call::Publish { key, batch: batch.clone() });
    shards::retry(node, ELECTION_WAIT, is_transient, attempt).await.map(drop)
}

pub(super) fn unexpected(reply: &Reply) -> Refusal {
    Refusal::new(Reason::Internal, format!("unexpected response about a queue: {reply:?}"))
}
