//! ShareGroupHeartbeat and ShareGroupDescribe. Every member is assigned every partition of its topics.

use busbar_broker::service::queues::Heartbeat;
use busbar_kafka::{
    Uuid,
    messages::{
        ShareGroupDescribeRequest, ShareGroupDescribeResponse, ShareGroupHeartbeatRequest, ShareGroupHeartbeatResponse,
        share_group_describe::{self as described, DescribedGroup, Member},
        share_group_heartbeat::{Assignment, TopicPartitions},
    },
};
use busbar_machine::{
    catalog::Access,
    group::{kafka::GroupState, queue::Worker},
};
use busbar_proto::Reason;

use super::{Call, Failure, millis, open};
use crate::kafka::groups::{authorized_operations, distinct};

const JOIN: i32 = 0;
const LEAVE: i32 = -1;
/// The name of Kafka's only assignor for share groups.
const ASSIGNOR: &str = "simple";

pub(in crate::kafka) async fn heartbeat(
    call: &Call,
    request: ShareGroupHeartbeatRequest,
) -> ShareGroupHeartbeatResponse {
    try_heartbeat(call, request).await.unwrap_or_else(|Failure { code, message }| ShareGroupHeartbeatResponse {
        error_code: code,
        error_message: message,
        ..Default::default()
    })
}

/// No lease depends on a member's epoch, so an old one is not fenced.
async fn try_heartbeat(
    call: &Call,
    request: ShareGroupHeartbeatRequest,
) -> Result<ShareGroupHeartbeatResponse, Failure> {
    let ShareGroupHeartbeatRequest { group_id, member_id, member_epoch, rack_id, subscribed_topic_names } = request;
    let group = open(call, &group_id, |name| Access::Group(name)).await?;
    if member_id.trim().is_empty() || member_epoch < LEAVE {
        return Err(Failure::invalid("a member needs an id, and an epoch of at least -1"));
    }
    if member_epoch == JOIN && subscribed_topic_names.as_ref().is_none_or(Vec::is_empty) {
        return Err(Failure::invalid("a member that joins must send its topics"));
    }

    let response =
        ShareGroupHeartbeatResponse { member_id: Some(member_id.clone()), member_epoch, ..Default::default() };
    if member_epoch == LEAVE {
        return match call.broker.queue_admin.leave(&call.context, &group, &member_id).await {
            Err(refusal) if refusal.reason != Reason::UnknownGroup => Err(Failure::of_group(refusal)),
            _ => Ok(response),
        };
    }

    let heartbeat = Heartbeat {
        matched: None,
        id: member_id,
        name: call.client_id.clone(),
        rack: rack_id.unwrap_or_default(),
        // No topic will ever have an invalid name.
        topics: subscribed_topic_names.map(|names| names.iter().filter_map(|name| name.parse().ok()).collect()),
    };
    let joined =
        call.broker.queue_admin.heartbeat(&call.context, &group, heartbeat).await.map_err(Failure::of_creation)?;

    let topics = joined.assignment.iter().map(|(topic, count)| TopicPartitions {
        topic_id: Uuid(*topic.as_bytes()),
        partitions: (0..count.cast_signed()).collect(),
    });
    Ok(ShareGroupHeartbeatResponse {
        member_epoch: joined.epoch,
        heartbeat_interval_ms: millis(joined.heartbeat_interval),
        // The assignment is sent each time, because no node remembers what the member has.
        assignment: Some(Assignment { topic_partitions: topics.collect() }),
        ..response
    })
}

pub(in crate::kafka) async fn describe(call: &Call, request: ShareGroupDescribeRequest) -> ShareGroupDescribeResponse {
    let mut groups = Vec::new();
    for group_id in distinct(request.group_ids, |name| name) {
        let mut group = describe_one(call, &group_id).await.unwrap_or_else(|Failure { code, message }| {
            DescribedGroup { error_code: code, error_message: message, ..Default::default() }
        });
        let is_wanted = request.include_authorized_operations && group.error_code.is_ok();
        group.authorized_operations = authorized_operations(call, &group_id, is_wanted);
        groups.push(DescribedGroup { group_id, ..group });
    }
    ShareGroupDescribeResponse { throttle_time_ms: 0, groups }
}

async fn describe_one(call: &Call, name: &str) -> Result<DescribedGroup, Failure> {
    let group = open(call, name, |name| Access::DescribeGroup(name)).await?;
    let queue = call.broker.queue_admin.describe(&call.context, &group).await.map_err(Failure::of_group)?.queue;
    let state = if queue.workers().is_empty() { GroupState::Empty } else { GroupState::Stable };
    Ok(DescribedGroup {
        group_state: state.name().to_owned(),
        group_epoch: queue.epoch(),
        assignment_epoch: queue.epoch(),
        assignor_name: ASSIGNOR.to_owned(),
        members: queue.workers().iter().map(|(id, (epoch, worker))| member(call, id, *epoch, worker)).collect(),
        ..Default::default()
    })
}

fn member(call: &Call, id: &str, member_epoch: i32, worker: &Worker) -> Member {
    let names = worker.topics.iter().map(ToString::to_string);
    let names: Vec<String> = names.filter(|name| call.broker.queue_admin.is_visible(&call.context, name)).collect();
    let topic_partitions = call.broker.catalog().read(|catalog| {
        let topics = names.iter().filter_map(|name| catalog.topics().by_name(name));
        let assigned = topics.map(|topic| described::TopicPartitions {
            topic_id: Uuid(*topic.id.as_bytes()),
            topic_name: topic.name.to_string(),
            partitions: (0..topic.partition_count().cast_signed()).collect(),
        });
        assigned.collect()
    });
    Member {
        member_id: id.to_owned(),
        rack_id: Some(worker.rack.clone()).filter(|rack| !rack.is_empty()),
        member_epoch,
        client_id: worker.client.id.clone(),
        client_host: format!("/{}", worker.client.host.trim_matches(['[', ']'])),
        subscribed_topic_names: names,
        assignment: described::Assignment { topic_partitions },
    }
}
