//! DescribeShareGroupOffsets, AlterShareGroupOffsets and DeleteShareGroupOffsets.

use std::collections::BTreeMap;

use busbar_broker::service::{groups::admin::ResetOffsets, topic_lookup::TopicKey};
use busbar_kafka::{
    ErrorCode, Uuid,
    messages::{
        alter_share_group_offsets::{self as alter, AlterShareGroupOffsetsRequest, AlterShareGroupOffsetsResponse},
        delete_share_group_offsets::{self as delete, DeleteShareGroupOffsetsRequest, DeleteShareGroupOffsetsResponse},
        describe_share_group_offsets::*,
    },
};
use busbar_machine::{
    catalog::{Access, Operation},
    group::{PartitionKey, ResetEntry, queue::PartitionStatus},
};
use busbar_proto::{Offset, Reason, Refusal};

use super::{Call, Failure, open};
use crate::kafka::{
    errors::{self, Resource},
    groups::distinct,
    topics::{self, NO_EPOCH},
};

fn of_topic(refusal: &Refusal) -> Failure {
    Failure::new(errors::code(refusal, Resource::Topic), refusal.message.clone())
}

pub(in crate::kafka) async fn describe(
    call: &Call,
    request: DescribeShareGroupOffsetsRequest,
) -> DescribeShareGroupOffsetsResponse {
    let mut groups = Vec::new();
    for RequestGroup { group_id, topics } in distinct(request.groups, |group| &group.group_id) {
        groups.push(match describe_one(call, &group_id, topics).await {
            Ok(topics) => ResponseGroup { group_id, topics, ..Default::default() },
            Err(Failure { code, message }) => {
                ResponseGroup { group_id, topics: Vec::new(), error_code: code, error_message: message }
            }
        });
    }
    DescribeShareGroupOffsetsResponse { throttle_time_ms: 0, groups }
}

/// As in Kafka, an unknown group or topic has no offsets, and that is no error.
async fn describe_one(
    call: &Call,
    name: &str,
    wanted: Option<Vec<RequestTopic>>,
) -> Result<Vec<ResponseTopic>, Failure> {
    let group = open(call, name, |name| Access::DescribeGroup(name)).await?;
    let statuses = match call.broker.queue_admin.describe(&call.context, &group).await {
        Err(refusal) if refusal.reason == Reason::UnknownGroup => Vec::new(),
        described => described.map_err(Failure::of_group)?.partitions,
    };

    let Some(wanted) = wanted else {
        let topics = statuses.chunk_by(|a, b| a.key.topic == b.key.topic).map(|all| ResponseTopic {
            topic_name: all[0].topic.to_string(),
            topic_id: Uuid(*all[0].key.topic.as_bytes()),
            partitions: all.iter().map(|it| partition(it.key.partition.get().cast_signed(), Some(it))).collect(),
        });
        return Ok(topics.collect());
    };

    let statuses: BTreeMap<PartitionKey, &PartitionStatus> = statuses.iter().map(|it| (it.key, it)).collect();
    let mut lookup = call.broker.metadata.lookup(&call.context, |it| Access::DescribeTopic(it));
    let mut topics = Vec::new();
    for RequestTopic { topic_name, partitions } in wanted {
        let topic = lookup.find(&TopicKey::Name(topic_name.as_str().into())).await;
        let describe = |number: i32| match &topic {
            Ok(topic) => {
                let key = topic.partition(number).ok().map(|partition| PartitionKey { topic: topic.id(), partition });
                partition(number, key.and_then(|key| statuses.get(&key).copied()))
            }
            Err(refusal) if refusal.reason == Reason::UnknownTopic => partition(number, None),
            Err(refusal) => ResponsePartition { error_code: of_topic(refusal).code, ..partition(number, None) },
        };
        let topic_id = topic.as_ref().map_or(Uuid::ZERO, |topic| Uuid(*topic.id().as_bytes()));
        topics.push(ResponseTopic { topic_name, topic_id, partitions: partitions.into_iter().map(describe).collect() });
    }
    Ok(topics)
}

fn partition(partition_index: i32, status: Option<&PartitionStatus>) -> ResponsePartition {
    // `unfinished` is known only if the partition's leader has responded. Otherwise its 0 would read as no lag.
    let lag = status.filter(|status| status.leader.is_some()).and_then(|status| status.unfinished.try_into().ok());
    ResponsePartition {
        partition_index,
        start_offset: status.map_or(-1, |status| topics::offset(status.offset)),
        leader_epoch: NO_EPOCH,
        lag: lag.unwrap_or(-1),
        ..Default::default()
    }
}

pub(in crate::kafka) async fn alter(
    call: &Call,
    request: AlterShareGroupOffsetsRequest,
) -> AlterShareGroupOffsetsResponse {
    match try_alter(call, request).await {
        Ok(responses) => AlterShareGroupOffsetsResponse { responses, ..Default::default() },
        Err(Failure { code, message }) => {
            AlterShareGroupOffsetsResponse { error_code: code, error_message: message, ..Default::default() }
        }
    }
}

/// Sets the valid offsets, all or none.
async fn try_alter(call: &Call, request: AlterShareGroupOffsetsRequest) -> Result<Vec<alter::ResponseTopic>, Failure> {
    let Call { broker, context, .. } = call;
    let group = open(call, &request.group_id, |name| Access::Group(name)).await?;
    let mut lookup = broker.metadata.lookup(context, |name| Access::Subscribe(name));
    let mut offsets = BTreeMap::new();
    let mut responses = Vec::new();
    for alter::RequestTopic { topic_name, partitions } in request.topics {
        let topic = lookup.find(&TopicKey::Name(topic_name.as_str().into())).await;
        let mut add = |wanted: &alter::RequestPartition| {
            let topic = topic.as_ref().map_err(|refusal| of_topic(refusal).code)?;
            let partition = topic.partition(wanted.partition_index).or(Err(ErrorCode::UNKNOWN_TOPIC_OR_PARTITION))?;
            let offset = u64::try_from(wanted.start_offset).or(Err(ErrorCode::INVALID_REQUEST))?;
            offsets.insert(PartitionKey { topic: topic.id(), partition }, Offset::new(offset));
            Ok::<(), ErrorCode>(())
        };
        let partitions = partitions.iter().map(|wanted| alter::ResponsePartition {
            partition_index: wanted.partition_index,
            error_code: add(wanted).err().unwrap_or_default(),
            error_message: None,
        });
        let topic_id = topic.as_ref().map_or(Uuid::ZERO, |topic| Uuid(*topic.id().as_bytes()));
        responses.push(alter::ResponseTopic { topic_name, topic_id, partitions: partitions.collect() });
    }

    if !offsets.is_empty() {
        // Offsets may be set before any member has joined, but a reset needs an existing group. A share group is stored
        // as a queue.
        broker.queue_admin.create(context, &group).await.map_err(Failure::of_creation)?;
        let entries = offsets.into_iter().map(|(key, offset)| ResetEntry { key, offset }).collect();
        let reset = ResetOffsets::new(group, entries, false);
        let direct = false;
        broker.group_admin.reset(context, reset, direct).await.map_err(Failure::of_group)?;
    }
    Ok(responses)
}

pub(in crate::kafka) async fn delete(
    call: &Call,
    request: DeleteShareGroupOffsetsRequest,
) -> DeleteShareGroupOffsetsResponse {
    match try_delete(call, request).await {
        Ok(responses) => DeleteShareGroupOffsetsResponse { responses, ..Default::default() },
        Err(Failure { code, message }) => {
            DeleteShareGroupOffsetsResponse { error_code: code, error_message: message, ..Default::default() }
        }
    }
}

async fn try_delete(
    call: &Call,
    request: DeleteShareGroupOffsetsRequest,
) -> Result<Vec<delete::ResponseTopic>, Failure> {
    let group = open(call, &request.group_id, |name| Access::OnGroup(Operation::Delete, name)).await?;
    let mut lookup = call.broker.metadata.lookup(&call.context, |name| Access::Subscribe(name));
    let mut ids = Vec::new();
    let mut responses = Vec::new();
    for delete::RequestTopic { topic_name } in distinct(request.topics, |topic| &topic.topic_name) {
        let found = lookup.find(&TopicKey::Name(topic_name.as_str().into())).await.map(|topic| topic.id());
        ids.extend(found.as_ref().ok().copied());
        let topic_id = found.as_ref().map_or(Uuid::ZERO, |id| Uuid(*id.as_bytes()));
        let Failure { code, message } = found.as_ref().err().map(of_topic).unwrap_or_default();
        responses.push(delete::ResponseTopic { topic_name, topic_id, error_code: code, error_message: message });
    }

    call.broker.queue_admin.delete_offsets(&call.context, &group, ids).await.map_err(Failure::of_group)?;
    Ok(responses)
}
