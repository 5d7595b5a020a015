//! Consumer groups: their members, lag and canary.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    time::{SystemTime, UNIX_EPOCH},
};

use busbar_client::{Admin, ClientError, GroupProgress, RemovedRecords};
use busbar_proto::{derived::ReplayTopic, ops, v1};
use serde::Serialize;
use utoipa::ToSchema;

use super::{
    carry,
    eviction::GroupBan,
    group_filter::GroupFilter,
    pause::GroupPause,
    queues::{Queue, QueueCounts},
    some_unless_empty, some_unless_zero,
    topics::topic_id_text,
};

/// A group that was deleted, and the work that it has left.
#[derive(Debug, Serialize, ToSchema)]
pub struct DeletedGroup {
    pub deleted: String,
    /// The group's unfinished records, which stay in their topics. Absent without any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unfinished: Option<u64>,
    /// The replays that still waited, which are deleted with the group. Absent without any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deleted_replays: Option<u64>,
}

impl DeletedGroup {
    /// Deletes a group. The counts are missing if the caller may not describe the group.
    pub async fn delete(admin: &Admin, group: &str) -> Result<Self, ClientError> {
        // The deletion reports its own errors.
        let partitions = admin.describe_group(group).await.map(|group| group.partitions).unwrap_or_default();
        admin.delete_group(group).await?;
        Ok(Self::plan(group, &partitions))
    }

    /// What the deletion of a group with these partitions leaves.
    pub fn plan(group: &str, partitions: &[v1::describe_group_response::Partition]) -> Self {
        let unfinished = |of_replays: bool| {
            let states =
                partitions.iter().filter(|it| ReplayTopic::origin_for(&it.topic, group).is_some() == of_replays);
            let records = states.filter_map(|state| GroupProgress::of(state).unfinished).fold(0, u64::saturating_add);
            (records > 0).then_some(records)
        };
        Self { deleted: group.to_owned(), unfinished: unfinished(false), deleted_replays: unfinished(true) }
    }
}

#[derive(Debug, Serialize, ToSchema)]
pub struct GroupSummary {
    pub group: String,
    pub shard: u32,
    pub members: u32,
    pub generation: u64,
    pub topics: Vec<String>,
    /// Null for a native group.
    pub kafka: Option<KafkaGroup>,
    /// Whether the group is a queue.
    pub queue: bool,
    /// The unfinished records that are due; null if a partition has no leader, or the coordinator has not reported them.
    #[schema(required)]
    pub lag: Option<u64>,
    /// The unfinished records whose delivery time has not come; null if the lag is.
    #[schema(required)]
    pub delayed: Option<u64>,
    /// The age of the oldest record in the lag; 0 without one, and null while it is not known.
    #[schema(required)]
    pub behind_seconds: Option<f64>,
    /// When a commit last changed the group's progress; null if that is not known.
    #[schema(required)]
    pub last_commit_ms: Option<i64>,
    /// Whether a policy pauses the group; null if the coordinator has not reported the group.
    #[schema(required)]
    pub paused: Option<bool>,
    /// How long the group has had no member and no other use; null if it has members, or the time is not known.
    #[schema(required)]
    pub idle_seconds: Option<f64>,
}

impl GroupSummary {
    pub fn list(groups: Vec<v1::list_groups_response::Summary>, types: ops::DescribeKafkaGroupsResponse) -> Vec<Self> {
        let queues = BTreeSet::from_iter(types.queues);
        let by_name: BTreeMap<&str, _> = types.groups.iter().map(|details| (details.group.as_str(), details)).collect();
        let idle_ms: BTreeMap<&str, u64> = types.idle.iter().map(|idle| (idle.group.as_str(), idle.idle_ms)).collect();
        let summary = |v1::list_groups_response::Summary { group, shard, members, generation, topics }| {
            let kafka = by_name.get(group.as_str()).copied().map(KafkaGroup::new);
            Self {
                queue: queues.contains(&group),
                idle_seconds: idle_ms.get(group.as_str()).filter(|_| members == 0).map(|ms| *ms as f64 / 1e3),
                group,
                shard,
                members,
                generation,
                topics,
                kafka,
                lag: None,
                delayed: None,
                behind_seconds: None,
                last_commit_ms: None,
                paused: None,
            }
        };
        groups.into_iter().map(summary).collect()
    }
}

/// A group that Kafka clients have used last.
#[derive(Debug, Serialize, ToSchema)]
pub struct KafkaGroup {
    /// `classic`, or `consumer` for KIP-848.
    pub protocol: String,
    /// What the members share, such as `consumer` or `connect`. Null if offsets were only committed without a member.
    pub protocol_type: Option<String>,
    /// Kafka's name of the state, such as `Stable`.
    pub state: String,
    pub assignor: Option<String>,
}

impl KafkaGroup {
    fn new(wire: &ops::KafkaGroup) -> Self {
        Self {
            protocol: wire.protocol.clone(),
            protocol_type: some_unless_empty(wire.protocol_type.clone()),
            state: wire.state.clone(),
            assignor: some_unless_empty(wire.assignor.clone()),
        }
    }
}

/// A Kafka client in a group.
#[derive(Debug, Serialize, ToSchema)]
pub struct KafkaMember {
    pub member_id: String,
    pub instance_id: Option<String>,
    pub client_id: String,
    pub client_host: String,
}

impl KafkaMember {
    fn new(wire: &ops::KafkaMember) -> Self {
        let ops::KafkaMember { kafka_member_id, instance_id, client_id, client_host, .. } = wire.clone();
        Self { member_id: kafka_member_id, instance_id: some_unless_empty(instance_id), client_id, client_host }
    }
}

#[derive(Debug, Serialize, ToSchema)]
pub struct Group {
    pub group: String,
    pub shard: u32,
    /// The node that coordinates the group.
    #[schema(required)]
    pub leader: Option<u64>,
    pub generation: u64,
    pub members: Vec<Member>,
    pub partitions: Vec<GroupPartition>,
    /// The unfinished records that are due, in all partitions; null if the leader of one does not respond.
    #[schema(required)]
    pub lag: Option<u64>,
    /// The unfinished records whose delivery time has not come; null if the lag is.
    #[schema(required)]
    pub delayed: Option<u64>,
    /// The age of the oldest record in the lag; 0 without one, and null while it is not known.
    #[schema(required)]
    pub behind_seconds: Option<f64>,
    /// Unread records that retention removed, in all partitions.
    pub removed_records: u64,
    /// Null if the group has no stored filter.
    #[schema(required)]
    pub filter: Option<GroupFilter>,
    #[schema(required)]
    pub canary: Option<Canary>,
    /// Null unless a policy pauses the group.
    #[schema(required)]
    pub pause: Option<GroupPause>,
    /// Who is kept out after an eviction.
    pub bans: Vec<GroupBan>,
    /// Null unless records wait because their handlers have reported a dependency as unavailable.
    #[schema(required)]
    pub unavailable: Option<Unavailable>,
    /// Null for a native group.
    pub kafka: Option<KafkaGroup>,
    /// Null unless the group is a queue.
    #[schema(required)]
    pub queue: Option<Queue>,
}

/// The records that wait for a dependency of their handlers.
#[derive(Debug, Serialize, ToSchema)]
pub struct Unavailable {
    pub records: u64,
    /// What one of the handlers has said; null unless the caller may read the topic.
    #[schema(required)]
    pub reason: Option<String>,
}

#[derive(Debug, Serialize, ToSchema)]
pub struct Member {
    pub id: u64,
    #[schema(required)]
    pub name: Option<String>,
    #[schema(required)]
    pub version: Option<String>,
    pub topics: Vec<String>,
    pub session_timeout_ms: u64,
    /// Since the coordinator last heard from it.
    pub silent_ms: u64,
    /// How many it owns.
    pub partitions: usize,
    /// Null for a native member.
    pub kafka: Option<KafkaMember>,
}

#[derive(Debug, Serialize, ToSchema)]
pub struct GroupPartition {
    pub topic: String,
    pub topic_id: String,
    pub partition: u32,
    #[schema(required)]
    pub member: Option<u64>,
    #[schema(required)]
    pub committed: Option<u64>,
    /// Which records from `committed` on are finished or scheduled, as a text that only a reset reads.
    #[schema(required)]
    pub progress: Option<String>,
    /// The offset of the oldest record in the lag. Null without lag, or if that has only scheduled records that have
    /// become due.
    #[schema(required)]
    pub oldest_due: Option<u64>,
    #[schema(required)]
    pub log_start: Option<u64>,
    #[schema(required)]
    pub high_watermark: Option<u64>,
    #[schema(required)]
    pub lag: Option<u64>,
    /// The unfinished records whose delivery time has not come; null if the lag is.
    #[schema(required)]
    pub delayed: Option<u64>,
    /// The age of the newest finished record; 0 without lag.
    #[schema(required)]
    pub lag_seconds: Option<f64>,
    /// The age of the oldest record in the lag; 0 without one, and null while it is not known.
    #[schema(required)]
    pub behind_seconds: Option<f64>,
    #[schema(required)]
    pub removed: Option<Removed>,
    /// Null unless a queue has started in the partition.
    #[schema(required)]
    pub queue: Option<QueueCounts>,
}

/// Records that retention removed before the group had read them.
#[derive(Debug, Serialize, ToSchema)]
pub struct Removed {
    records: u64,
    first_offset: u64,
    last_offset: u64,
}

impl Removed {
    pub fn of(removed: &RemovedRecords) -> Self {
        let RemovedRecords { records, offsets, .. } = removed;
        Self { records: *records, first_offset: offsets.start, last_offset: offsets.end.saturating_sub(1) }
    }
}

impl GroupPartition {
    fn new(wire: v1::describe_group_response::Partition, now_ms: i64) -> Self {
        let committed = wire.committed.as_ref().map(|committed| committed.offset);
        let GroupProgress { lag, removed, .. } = GroupProgress::of(&wire);
        let progress = carry::text(&wire);
        let done_ms = wire.committed.map(|committed| committed.record_time_ms).filter(|time| *time > 0);
        let lag_seconds = match lag {
            Some(0) => Some(0.0),
            Some(_) => done_ms.map(|time| now_ms.saturating_sub(time).max(0) as f64 / 1e3),
            None => None,
        };

        Self {
            topic: wire.topic,
            topic_id: topic_id_text(&wire.topic_id),
            partition: wire.partition,
            member: some_unless_zero(wire.member_id),
            committed,
            progress,
            oldest_due: wire.oldest_due,
            log_start: wire.log_start,
            high_watermark: wire.high_watermark,
            lag,
            delayed: lag.map(|_| wire.delayed),
            lag_seconds,
            behind_seconds: None,
            removed: removed.as_ref().map(Removed::of),
            queue: None,
        }
    }
}

impl Group {
    /// Joins a group's description with its members' versions, and with the details of a Kafka group or a queue.
    pub fn new(
        wire: v1::DescribeGroupResponse,
        versions: ops::DescribeCanaryResponse,
        kafka: Option<&ops::KafkaGroup>,
        queue: Option<&ops::DescribeQueueResponse>,
    ) -> Self {
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let now_ms = i64::try_from(since_epoch.as_millis()).unwrap_or(i64::MAX);

        let partitions = describe_partitions(wire.partitions, queue, now_ms);
        let members = describe_members(wire.members, &partitions, &versions, kafka);

        let removed = partitions.iter().flat_map(|partition| &partition.removed);
        Self {
            members,
            lag: total(&partitions, |partition| partition.lag),
            delayed: total(&partitions, |partition| partition.delayed),
            behind_seconds: None,
            unavailable: None,
            removed_records: removed.fold(0, |sum, gone| gone.records.saturating_add(sum)),
            filter: wire.filter.and_then(GroupFilter::new),
            canary: versions.canary.map(|status| Canary::new(&wire.group, status)),
            pause: versions.pause.map(|pause| GroupPause::new(pause, kafka)),
            bans: versions.bans.into_iter().map(GroupBan::new).collect(),
            kafka: kafka.map(KafkaGroup::new),
            queue: queue.map(|queue| Queue::new(queue, now_ms)),
            group: wire.group,
            shard: wire.shard,
            leader: some_unless_zero(wire.leader),
            generation: wire.generation,
            partitions,
        }
    }
}

/// The group's partitions, each with its counts if the group is a queue.
fn describe_partitions(
    described: Vec<v1::describe_group_response::Partition>,
    queue: Option<&ops::DescribeQueueResponse>,
    now_ms: i64,
) -> Vec<GroupPartition> {
    let mut queue_counts = BTreeMap::new();
    for status in queue.into_iter().flat_map(|queue| &queue.partitions) {
        let counts = QueueCounts::sum(std::slice::from_ref(status), now_ms);
        queue_counts.insert((status.topic.as_str(), status.partition), counts);
    }

    let mut partitions = Vec::new();
    for wire in described {
        let counts = queue_counts.get(&(wire.topic.as_str(), wire.partition)).cloned();
        partitions.push(GroupPartition { queue: counts, ..GroupPartition::new(wire, now_ms) });
    }
    partitions
}

/// The group's members, each with its version, its Kafka identity and the number of its partitions.
fn describe_members(
    described: Vec<v1::describe_group_response::Member>,
    partitions: &[GroupPartition],
    versions: &ops::DescribeCanaryResponse,
    kafka: Option<&ops::KafkaGroup>,
) -> Vec<Member> {
    let version_by_id: BTreeMap<_, _> = versions.members.iter().map(|it| (it.member_id, it.version.clone())).collect();
    let kafka_by_id: BTreeMap<_, _> =
        kafka.into_iter().flat_map(|group| &group.members).map(|it| (it.member_id, it)).collect();
    let mut partition_counts: BTreeMap<u64, usize> = BTreeMap::new();
    for owner in partitions.iter().filter_map(|partition| partition.member) {
        *partition_counts.entry(owner).or_default() += 1;
    }

    let mut members = Vec::new();
    for wire in described {
        let id = wire.member_id;
        members.push(Member {
            id,
            name: some_unless_empty(wire.member_name),
            version: version_by_id.get(&id).cloned(),
            topics: wire.topics,
            session_timeout_ms: wire.session_timeout_ms,
            silent_ms: wire.silent_ms,
            partitions: partition_counts.get(&id).copied().unwrap_or(0),
            kafka: kafka_by_id.get(&id).copied().map(KafkaMember::new),
        });
    }
    members
}

/// The sum of the partitions' counts; `None` if any of them is unknown.
fn total(partitions: &[GroupPartition], count: impl Fn(&GroupPartition) -> Option<u64>) -> Option<u64> {
    let mut total = 0_u64;
    for partition in partitions {
        total = total.saturating_add(count(partition)?);
    }
    Some(total)
}

/// The members of a group whose version a policy gives a limited share of the partitions.
#[derive(Debug, Serialize, ToSchema)]
pub struct Canary {
    group: String,
    policy: String,
    policy_version: u64,
    version: String,
    percent: f64,
    /// `active` or `rolled_back`.
    state: &'static str,
    members: u32,
    partitions: u32,
    total_partitions: u32,
    topics_without_stable_members: Vec<String>,
    deliveries: u64,
    failures: u64,
    #[schema(required)]
    rollback: Option<CanaryRollback>,
    /// All of this in one line, for people.
    summary: String,
}

#[derive(Debug, Serialize, ToSchema)]
struct CanaryRollback {
    at_ms: i64,
    deliveries: u64,
    failures: u64,
    limit_percent: f64,
}

impl Canary {
    pub fn new(group: &str, status: ops::CanaryStatus) -> Self {
        let rollback = |ops::CanaryRollback { at_ms, deliveries, failures, limit_percent, .. }| CanaryRollback {
            at_ms,
            deliveries,
            failures,
            limit_percent,
        };
        Self {
            group: group.to_owned(),
            policy: status.policy,
            policy_version: status.policy_version,
            version: status.version,
            percent: status.percent,
            state: if status.rollback.is_some() { "rolled_back" } else { "active" },
            members: status.members,
            partitions: status.partitions,
            total_partitions: status.total_partitions,
            topics_without_stable_members: status.topics_without_stable_members,
            deliveries: status.deliveries,
            failures: status.failures,
            rollback: status.rollback.map(rollback),
            summary: status.summary,
        }
    }
}

impl fmt::Display for Canary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "canary of group {}: {}", self.group, self.summary)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lag_is_what_a_member_would_still_read() {
        let at = |committed: Option<(u64, i64)>, log_start, high_watermark| {
            let committed = committed.map(|(offset, record_time_ms)| v1::Committed {
                offset,
                record_time_ms,
                ..Default::default()
            });
            let wire =
                v1::describe_group_response::Partition { committed, log_start, high_watermark, ..Default::default() };
            let view = GroupPartition::new(wire, 10_000);
            (view.lag, view.lag_seconds)
        };
        assert_eq!(at(Some((7, 4_000)), Some(0), Some(10)), (Some(3), Some(6.0)));
        assert_eq!(at(Some((10, 4_000)), Some(0), Some(10)), (Some(0), Some(0.0)), "nothing is left");
        assert_eq!(at(None, Some(4), Some(10)), (Some(6), None), "nothing is done yet");
        assert_eq!(
            at(Some((2, 4_000)), Some(4), Some(10)),
            (Some(6), Some(6.0)),
            "retention passed the committed offset"
        );
        assert_eq!(at(Some((2, 4_000)), None, None), (None, None), "the leader does not respond");
    }
}
