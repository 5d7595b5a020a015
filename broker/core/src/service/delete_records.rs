//! Deletes the oldest records of partitions on request.

use std::time::Duration;

use busbar_machine::catalog::{Access, Cleanup, Operation};
use busbar_proto::{Offset, Reason, Refusal, TopicId, limits::TRIM_PARTITIONS_MAX, ops};
use futures::future::{BoxFuture, join_all};

use super::{
    Broker, RequestContext,
    audit::Changes,
    loss::{self, Consent},
    topic_lookup::TopicKey,
};
use crate::{
    cluster::local_node::unknown_topic_id,
    partition::{Replica, sequencer},
};

/// How long a deletion waits for a quorum.
const TIMEOUT: Duration = Duration::from_secs(10);
const AUDIT_ACTION: &str = "topic.delete_records";

/// The position before which records are deleted.
#[derive(Clone, Copy)]
enum Before {
    End,
    Offset(Offset),
    /// The first record with this timestamp or a later one.
    Time(i64),
}

/// Deletes the records below `offset`, or all stable ones for `None`, and returns the new log start. Only on the leader.
///
/// # Errors
/// `OFFSET_OUT_OF_RANGE` beyond the high watermark; `FAILED_PRECONDITION` if the topic is only compacted, or
/// beyond the last stable offset.
pub async fn delete_records(
    broker: &Broker,
    context: &RequestContext,
    (topic, partition): (&str, i32),
    offset: Option<Offset>,
) -> Result<Offset, Refusal> {
    let mut lookup = broker.metadata.lookup(context, |name| Access::OnTopic(Operation::Delete, name));
    let replica = lookup.find(&TopicKey::Name(topic.into())).await?.leader(partition)?;

    let (_, last_stable, high_watermark) = replica.log().stable_bounds();
    let wanted_start = offset.unwrap_or(high_watermark).min(high_watermark);
    if last_stable < wanted_start {
        // Kafka's response has no field for a message, so the reason is logged.
        tracing::warn!(topic, partition = %replica.partition(), %last_stable, "an open transaction limits a deletion");
    }

    let journaled = broker.catalog().read(|catalog| Some(catalog.topics().journaled_by(topic)?.name.clone()));
    if let Some(origin) = journaled {
        tracing::warn!(
            topic,
            "deleting from a replay journal: replayed and discarded dead letters of {origin} become pending again"
        );
    }

    let before = offset.map_or(Before::End, Before::Offset);
    let trimmed = audited_trim(broker, context, topic, &replica, before).await?;
    if replica.config().key_index && trimmed.log_start > trimmed.previous_start {
        tracing::warn!(
            topic,
            partition = %replica.partition(),
            "deleted from a topic with a key index: keys become absent or lose the start of their history"
        );
    }
    Ok(replica.bounds().0)
}

/// Like [`delete_records`], for several partitions at once. A partition's error is part of the response.
///
/// # Errors
/// The topic does not exist, the caller may not delete its records, or the request is invalid.
pub fn trim_topic<'a>(
    broker: &'a Broker,
    context: &'a RequestContext,
    id: TopicId,
    request: &'a ops::TrimTopicRequest,
) -> BoxFuture<'a, Result<ops::TrimTopicResponse, Refusal>> {
    Box::pin(async move {
        let mut lookup = broker.metadata.lookup(context, |name| Access::OnTopic(Operation::Delete, name));
        let topic = lookup.find(&TopicKey::Id(id)).await?;
        let stored = broker.catalog().read(|catalog| catalog.topics().by_id(id).cloned());
        let stored = stored.ok_or_else(|| unknown_topic_id(id))?;
        let name = stored.name.as_str();
        let before = validate(request)?;

        // The caller has named the records, so their loss is no side effect. Their loss in a journal or an indexed topic
        // has one.
        let guard = &broker.topics.guard;
        if Consent::of(request.allow_data_loss) == Consent::Withheld
            && !request.partitions.is_empty()
            && let Some(side_effect) = guard.of_trim(&stored, request.dry_run).await
        {
            let mut may_delete = false;
            for &partition in &request.partitions {
                may_delete |= match topic.leader(partition.cast_signed()) {
                    // A trim that is invalid passes, so that its own error is reported.
                    Ok(replica) => match plan(&replica, before).await {
                        Ok(planned) => planned.log_start > planned.previous_start,
                        Err(refusal) => {
                            !matches!(refusal.reason, Reason::FailedPrecondition | Reason::OffsetOutOfRange)
                        }
                    },
                    Err(_) => true,
                };
            }
            if may_delete {
                loss::refuse(&format!("topic {name}"), &[side_effect])?;
            }
        }

        let mut trims = Vec::new();
        for &partition in &request.partitions {
            trims.push(async move {
                let replica = topic.leader(partition.cast_signed())?;
                if request.dry_run {
                    return plan(&replica, before).await;
                }
                audited_trim(broker, context, name, &replica, before).await
            });
        }
        let results = join_all(trims).await;

        if request.erase && !request.dry_run {
            let sets = broker.node().replicas.sets();
            sets.iter().filter(|set| set.topic() == id).for_each(|set| set.request_erasure());
        }

        let mut response = ops::TrimTopicResponse::default();
        response.check_interval_ms = broker.config().compaction.check_interval_ms.get();
        response.erased_within_ms = broker.config().retention.erase_within_ms.get();
        for (&partition, result) in request.partitions.iter().zip(results) {
            match result {
                Ok(trimmed) => response.partitions.push(trimmed),
                Err(refusal) => response.failures.push(failure(partition, refusal)),
            }
        }
        if request.dry_run {
            guard.name_groups(context, &stored, &mut response).await;
        }
        Ok(response)
    })
}

fn validate(request: &ops::TrimTopicRequest) -> Result<Before, Refusal> {
    if request.partitions.len() > TRIM_PARTITIONS_MAX {
        let message = format!("a request trims at most {TRIM_PARTITIONS_MAX} partitions");
        return Err(Refusal::new(Reason::InvalidArgument, message));
    }

    // The position has no default, so that a forgotten field does not empty a topic.
    match (request.before_offset, request.before_time_ms) {
        (None, None) if request.before_end => Ok(Before::End),
        (Some(offset), None) if !request.before_end => Ok(Before::Offset(Offset::new(offset))),
        (None, Some(time_ms)) if !request.before_end => Ok(Before::Time(time_ms)),
        _ => Err(Refusal::new(Reason::InvalidArgument, "set one of before_end, before_offset and before_time_ms")),
    }
}

fn failure(partition: u32, refusal: Refusal) -> ops::TrimFailure {
    let mut failure = ops::TrimFailure::default();
    failure.partition = partition;
    failure.reason = refusal.reason.as_str().to_owned();
    failure.message = refusal.message;
    failure
}

/// Finds the new log start, and changes nothing.
async fn plan(replica: &Replica, before: Before) -> Result<ops::TrimmedPartition, Refusal> {
    if replica.config().cleanup == Cleanup::Compact {
        let message = "the topic is compacted and keeps a record for each key: publish tombstones instead, or set \
                       cleanup.policy=compact,delete";
        return Err(Refusal::new(Reason::FailedPrecondition, message));
    }

    // The bounds are read before the search by time, so that a record which the search has not seen is never deleted.
    let (log_start, last_stable, high_watermark) = replica.log().stable_bounds();
    let wanted = match before {
        Before::End => high_watermark,
        Before::Time(time_ms) => {
            let first_kept = replica.first_record_at(time_ms).await?;
            first_kept.map_or(high_watermark, |record| record.offset.min(high_watermark))
        }
        Before::Offset(offset) if offset > high_watermark => {
            let message = format!("offset {offset} is beyond the partition's end, which is {high_watermark}");
            return Err(Refusal::new(Reason::OffsetOutOfRange, message));
        }
        Before::Offset(offset) => offset,
    };

    // Deleting into an open transaction would let the transaction commit without its first records. A transaction that
    // begins after the bounds were read lies above `last_stable`, so there is no race.
    let is_held_back = wanted > last_stable;
    if is_held_back && matches!(before, Before::Offset(_)) {
        let message = format!("a transaction is open from offset {last_stable}: retry when it has ended, or abort it");
        return Err(Refusal::new(Reason::FailedPrecondition, message));
    }

    let mut planned = ops::TrimmedPartition::default();
    planned.partition = replica.partition().get();
    planned.previous_start = log_start.get();
    planned.log_start = wanted.min(last_stable).max(log_start).get();
    planned.held_back = is_held_back;
    Ok(planned)
}

async fn audited_trim(
    broker: &Broker,
    context: &RequestContext,
    topic: &str,
    replica: &Replica,
    before: Before,
) -> Result<ops::TrimmedPartition, Refusal> {
    let planned = plan(replica, before).await;
    let mut changes = Changes::default();
    if let Ok(planned) = &planned {
        let name = format!("{topic}/{} first offset", planned.partition);
        changes.replace(&name, Some(planned.previous_start), Some(planned.log_start));
    }

    let deletion = async move { trim(replica, planned?).await };
    broker.audit.record_changes(context, (AUDIT_ACTION, topic), changes, deletion).await
}

async fn trim(replica: &Replica, planned: ops::TrimmedPartition) -> Result<ops::TrimmedPartition, Refusal> {
    if planned.log_start > planned.previous_start {
        let unknown = |_| Refusal::new(Reason::OutcomeUnknown, "no quorum has confirmed the deletion in time: retry");
        let log_start = Offset::new(planned.log_start);
        let trimmed = tokio::time::timeout(TIMEOUT, replica.trim(log_start)).await.map_err(unknown)?;
        trimmed.map_err(|error| sequencer::refusal(&error, replica.group().leadership()))?;
    }
    Ok(planned)
}
