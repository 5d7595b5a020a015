//! Keeps a replayed job apart from the other jobs of its key, in a queue with key order.
//!
//! A partition of the queue's replay topic and its twin in the original topic have the same keys, but may have
//! different leaders. So they take turns: only one of them has leases at a time.
//!
//! ```text
//!  1  commit the leases    2  ask the coordinator whether the twin has committed leases    3  send them, or release them
//! ```
//! Each side commits before it asks, so at least one sees the other, also across elections. A partition that is refused
//! leases nothing until the coordinator agrees. The original partition is also refused while its twin asks for the turn,
//! or a busy topic would keep its replays waiting for ever.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use busbar_machine::{
    catalog::{Catalog, Topic},
    group::{
        PartitionKey,
        queue::{Call, Reply},
    },
};
use busbar_proto::{GroupName, NodeId, Offset, PartitionId, Refusal, TopicId, derived::ReplayTopic};
use futures::future::try_join_all;

use super::calls;
use crate::{
    cluster::{LocalNode, shards::leader_of},
    queue::{Handle, LocalQueue, settings::Settings},
};

const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Waits until the leaders of `origin` know the queue's replay topic, if the queue has key order. A leader that does
/// not know it would not ask for its turn. A later leader catches up when it opens its partition.
pub(in crate::service) async fn announce(
    node: &LocalNode,
    queue: &GroupName,
    origin: &Topic,
    replays: TopicId,
) -> Result<(), Refusal> {
    let settings =
        node.catalog.read(|all| Settings::of(all.entity_configs(), queue).of_partition(origin.name.as_str()));
    if !settings.by_key {
        return Ok(());
    }

    let key = PartitionKey { topic: replays, partition: PartitionId::new(0) };
    let call = Call::Status { group: queue.clone(), partitions: vec![(key, Offset::ZERO)] };
    let leaders: BTreeSet<NodeId> = origin.groups().filter_map(|group| leader_of(node, group)).collect();
    let responses: Vec<_> = leaders.into_iter().map(|leader| calls::to_node(node, leader, call.clone())).collect();
    try_join_all(responses).await.map(drop)
}

/// Whether a partition may send the leases that it has committed. Cancel safe.
pub(super) async fn take(node: &LocalNode, queue: &LocalQueue, handle: &Arc<Handle>) -> Result<bool, Refusal> {
    let by_key = queue.state.lock().partition(handle).is_none_or(|partition| partition.backlog.settings.by_key);
    let call = if by_key { node.catalog.read(|catalog| request(catalog, &queue.name, handle.key)) } else { None };
    let has_turn = match call {
        Some(call) => calls::to_shard(node, &queue.name, call).await? == Reply::Turn(true),
        None => true,
    };

    if let Some(partition) = queue.state.lock().partition(handle)
        && partition.has_turn != has_turn
    {
        partition.has_turn = has_turn;
        handle.wake.notify_one();
    }
    Ok(has_turn)
}

/// Asks once more for a partition that was refused. Cancel safe.
pub(super) async fn retry(node: &LocalNode, queue: &LocalQueue, handle: &Arc<Handle>) {
    tokio::time::sleep(RETRY_DELAY).await;
    if let Err(refusal) = take(node, queue, handle).await {
        tracing::debug!(group = %queue.name, %refusal, "a queue's partition still waits for its turn");
    }
}

/// The request for the turn; `None` if the partition has no twin.
fn request(catalog: &Catalog, group: &GroupName, key: PartitionKey) -> Option<Call> {
    let topics = catalog.topics();
    let name = topics.by_id(key.topic)?.name.as_str();
    let origin = ReplayTopic::origin_for(name, group.as_str());
    let twin = match origin {
        Some(origin) => topics.by_name(origin)?,
        None => topics.by_name(ReplayTopic { origin: name, group: group.as_str() }.name().ok()?.as_str())?,
    };

    let twin = PartitionKey { topic: twin.id, ..key };
    Some(Call::TakeTurn { group: group.clone(), key, twin, is_replay: origin.is_some() })
}
