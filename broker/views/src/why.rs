//! What has become of one record in each consumer group.

use busbar_client::{GroupDelivery, RecordReport};
use serde::Serialize;
use utoipa::ToSchema;

#[derive(Debug, Serialize, ToSchema)]
pub struct RecordState {
    topic: String,
    partition: u32,
    offset: u64,
    /// `stored`, `no_such_offset`, `removed_by_retention`, `removed_by_compaction`, `aborted`, `marker`, `held_back` or
    /// `unknown`.
    record: &'static str,
    #[schema(required)]
    log_start: Option<u64>,
    #[schema(required)]
    high_watermark: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    transaction: Option<OpenTransaction>,
    groups: Vec<StateInGroup>,
    /// What could not be found out, for people.
    unknown: Vec<String>,
}

/// The transaction that holds the record back: its partition's oldest open one.
#[derive(Debug, Serialize, ToSchema)]
struct OpenTransaction {
    /// Null if the caller may not see it, or its coordinator does not respond.
    #[schema(required)]
    id: Option<String>,
    producer_id: String,
    first_offset: u64,
    age_ms: u64,
}

#[derive(Debug, Serialize, ToSchema)]
struct StateInGroup {
    group: String,
    /// Set if the group is a queue. Its partitions have no owners.
    #[serde(skip_serializing_if = "Option::is_none")]
    queue: Option<bool>,
    /// `waiting`, `delayed`, `in_flight`, `done`, `dead_letter`, `removed` or `unknown`.
    state: &'static str,
    detail: String,
    /// Whether the member that owns the partition has answered, or in a queue the partition's leader.
    live: bool,
    #[schema(required)]
    member_id: Option<u64>,
    #[schema(required)]
    member_name: Option<String>,
    /// A Kafka owner's `client.id` and host.
    #[serde(skip_serializing_if = "Option::is_none")]
    client: Option<String>,
    /// The next offset to read, by a Kafka group's last commit.
    #[serde(skip_serializing_if = "Option::is_none")]
    committed_offset: Option<u64>,
    /// When a commit last changed that offset.
    #[serde(skip_serializing_if = "Option::is_none")]
    committed_at_ms: Option<i64>,
    #[schema(required)]
    attempts: Option<u32>,
    uncounted_attempts: u32,
    #[schema(required)]
    max_deliveries: Option<u32>,
    #[schema(required)]
    last_reason: Option<String>,
    /// Until the lease, the backoff or the delay ends.
    #[schema(required)]
    wait_ms: Option<u64>,
    #[schema(required)]
    policy: Option<String>,
    #[schema(required)]
    policy_version: Option<u64>,
    #[schema(required)]
    dead_letter: Option<DeadLetterLocation>,
    unknown: Vec<String>,
}

#[derive(Debug, Serialize, ToSchema)]
struct DeadLetterLocation {
    topic: String,
    partition: u32,
    offset: u64,
    replayed: bool,
}

impl RecordState {
    pub fn new(topic: &str, partition: u32, offset: u64, report: &RecordReport) -> Self {
        Self {
            topic: topic.to_owned(),
            partition,
            offset,
            record: report.presence.as_str(),
            log_start: report.offsets.as_ref().map(|offsets| offsets.start),
            high_watermark: report.offsets.as_ref().map(|offsets| offsets.end),
            transaction: report.held_by.as_ref().map(|open| OpenTransaction {
                id: super::some_unless_empty(open.transactional_id.clone()),
                producer_id: open.producer_id.to_string(),
                first_offset: open.first_offset,
                age_ms: open.age_ms,
            }),
            groups: report.groups.iter().map(StateInGroup::of).collect(),
            unknown: report.unknown.clone(),
        }
    }
}

impl StateInGroup {
    fn of(delivery: &GroupDelivery) -> Self {
        Self {
            group: delivery.group.clone(),
            queue: delivery.is_queue.then_some(true),
            state: delivery.state.as_str(),
            detail: delivery.detail.clone(),
            live: delivery.is_live,
            member_id: delivery.owner.as_ref().map(|owner| owner.member_id),
            member_name: delivery.owner.as_ref().and_then(|owner| owner.member_name.clone()),
            client: delivery.owner.as_ref().and_then(|owner| owner.client.clone()),
            committed_offset: delivery.committed_offset,
            committed_at_ms: delivery.committed_at_ms,
            attempts: delivery.attempts,
            uncounted_attempts: delivery.uncounted_attempts,
            max_deliveries: delivery.max_deliveries,
            last_reason: delivery.last_reason.clone(),
            wait_ms: delivery.wait.map(|wait| wait.as_millis().try_into().unwrap_or(u64::MAX)),
            policy: delivery.policy.as_ref().map(|policy| policy.name.to_string()),
            policy_version: delivery.policy.as_ref().map(|policy| policy.version),
            dead_letter: delivery.dead_letter.as_ref().map(|letter| DeadLetterLocation {
                topic: letter.topic.clone(),
                partition: letter.partition,
                offset: letter.offset,
                replayed: letter.replayed,
            }),
            unknown: delivery.unknown.clone(),
        }
    }
}
