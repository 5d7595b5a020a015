//! The requests by which members of Kafka's two protocols share a group.

use std::collections::BTreeSet;

use busbar_machine::group::{
    Group, GroupShard,
    kafka::{Change, ClassicJoin, ConsumerGroup, Heartbeat, KafkaError, Reply, embedded},
};
use busbar_proto::TopicName;

use super::{
    GroupError,
    classic::{SyncRequest, Synced},
    led_group::LedGroup,
};
use crate::service::authorization::topics::is_visible;

/// Whether a classic member would join members of the consumer protocol.
pub(super) fn is_mixed(led: &LedGroup<'_>) -> bool {
    Group::consumer(led.shard.read().group(&led.name)).is_ok_and(|group| !group.members.is_empty())
}

/// Adds the first member of the consumer protocol to a classic group.
///
/// From then on the shard, the Raft group that stores the group, assigns the partitions instead of a leading member.
/// The shard can't read the cluster's metadata, so the command brings every topic that a member subscribes to or holds.
pub(super) async fn upgrade(led: &LedGroup<'_>, heartbeat: &Heartbeat) -> Result<Reply, GroupError> {
    let mut names: BTreeSet<TopicName> = heartbeat.topics.iter().chain(&heartbeat.matched).flatten().cloned().collect();
    // The shard need not know a classic group's topics.
    led.read(|group, shard| {
        for member in group.and_then(Group::kafka).into_iter().flat_map(|kafka| kafka.members(shard.topics())) {
            names.extend(member.topics.into_iter().chain(member.partitions.into_keys()));
        }
        Ok(())
    })?;

    let reply = led.propose_with_topics(Change::Upgrade(heartbeat.clone()), &names).await?;
    tracing::info!(group = led.name.as_str(), "a classic Kafka group has changed to the consumer protocol");
    Ok(reply)
}

/// A classic member's join of a consumer group.
pub(super) async fn join(
    led: &LedGroup<'_>,
    protocol_type: &str,
    join: &ClassicJoin,
    is_new: bool,
) -> Result<Reply, GroupError> {
    let names = join.topics().ok_or(KafkaError::InconsistentGroupProtocol)?;
    led.require_visible(&names).await?;

    let change = Change::MixedJoin { protocol_type: protocol_type.to_owned(), join: join.clone(), is_new };
    let reply = led.propose_with_topics(change, &names).await?;
    // A classic member may need several joins to give up its partitions, and each gets the whole rebalance timeout.
    led.shard.kafka_timers().lock().rejoined(&led.name, join, led.groups.node.clock.now());
    Ok(reply)
}

/// A classic member's sync in a consumer group, which waits for nobody.
pub(super) fn sync(
    led: &LedGroup<'_>,
    group: &ConsumerGroup,
    shard: &GroupShard,
    request: &SyncRequest,
) -> Result<Synced, KafkaError> {
    let (number, join) = group.classic_member(&request.identity, request.generation)?;
    let protocol = request.check_protocol(embedded::CONSUMER, join)?;

    let name_of = |id| {
        let name = shard.topics().get(&id)?.name.as_str();
        is_visible(&led.groups.authorizer, led.context, name).then_some(name)
    };
    let assignment = group.classic_assignment(number, name_of);
    Ok(Synced { protocol_type: embedded::CONSUMER.to_owned(), protocol, assignment })
}
