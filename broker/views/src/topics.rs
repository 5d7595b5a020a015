//! Topics and their partitions.

use std::collections::BTreeMap;

use busbar_proto::{TopicId, ops, v1};
use serde::Serialize;
use utoipa::ToSchema;

use super::{
    ownership::Owner,
    remote::{RemotePartition, RemoteSettings},
    some_unless_zero,
    usage::Usage,
};

#[derive(Debug, Serialize, ToSchema)]
pub struct Topic {
    pub name: String,
    /// 32 hexadecimal digits. A topic that is deleted and created again has another id.
    pub id: String,
    pub partitions: usize,
    #[serde(flatten)]
    pub settings: TopicSettings,
    /// Only on request, and only if a node reports usage.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub usage: Option<Usage>,
    /// Only in a topic that holds other topics' dead letters, replays, replies or copies, or a journal.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    pub owners: Vec<Owner>,
}

/// A topic, with what a list of topics leaves out.
#[derive(Debug, Serialize, ToSchema)]
pub struct TopicDetails {
    #[serde(flatten)]
    pub topic: Topic,
    #[serde(flatten)]
    pub storage: Storage,
}

#[derive(Debug, Default, Serialize, ToSchema)]
#[schema(as = TopicStorage)]
pub struct Storage {
    /// Only with remote storage.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub remote: Option<RemoteSettings>,
    /// Only with a backup and no remote storage: the time within which a record should be in the bucket.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup_within_ms: Option<u64>,
    /// Only if the cluster has a bucket, and the topic is not backed up in it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lacks_backup: Option<bool>,
    /// Only while a restore is in progress, during which the topic serves no client.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restoring: Option<bool>,
}

impl From<&ops::GetRemoteStatusResponse> for Storage {
    fn from(status: &ops::GetRemoteStatusResponse) -> Self {
        Self {
            remote: RemoteSettings::of(status),
            backup_within_ms: status.is_backup_only.then_some(status.upload_within_ms),
            lacks_backup: status.lacks_backup.then_some(true),
            restoring: status.restoring.then_some(true),
        }
    }
}

impl From<v1::Topic> for Topic {
    fn from(topic: v1::Topic) -> Self {
        Self {
            id: topic_id_text(&topic.id),
            name: topic.name,
            partitions: topic.partitions.len(),
            settings: TopicSettings::new(topic.config.unwrap_or_default(), topic.key_index, topic.group_retention),
            usage: None,
            owners: Vec::new(),
        }
    }
}

impl From<v1::DescribeTopicResponse> for Topic {
    fn from(topic: v1::DescribeTopicResponse) -> Self {
        Self {
            id: topic_id_text(&topic.id),
            name: topic.name,
            partitions: topic.partitions.len(),
            settings: TopicSettings::new(topic.config.unwrap_or_default(), topic.key_index, topic.group_retention),
            usage: None,
            owners: Vec::new(),
        }
    }
}

#[derive(Debug, Serialize, ToSchema)]
pub struct TopicSettings {
    pub replicas: u32,
    /// `fsync` or `replicated`.
    pub durability: &'static str,
    /// For each partition; null = no limit. With `retention_groups`, a partition of this size refuses publishes.
    #[schema(required)]
    pub retention_bytes: Option<u64>,
    /// Null = forever.
    #[schema(required)]
    pub retention_ms: Option<u64>,
    /// Only if the topic keeps each record until these groups have finished it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    pub retention_groups: Vec<String>,
    /// Only with `retention_groups`: how long a finished record is kept at least.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retention_min_age_ms: Option<u64>,
    pub max_batch_bytes: u32,
    /// `delete`, `compact` or `both`.
    pub cleanup: &'static str,
    /// Whether the topic has a key index, for reads by key and conditional publishes.
    pub key_index: bool,
}

impl TopicSettings {
    pub fn new(config: v1::TopicConfig, key_index: bool, by_groups: Option<v1::GroupRetention>) -> Self {
        Self {
            durability: busbar_client::Durability::of(&config).as_str(),
            cleanup: match config.cleanup() {
                v1::Cleanup::Unspecified | v1::Cleanup::Delete => "delete",
                v1::Cleanup::Compact => "compact",
                v1::Cleanup::Both => "both",
            },
            replicas: config.replicas,
            retention_bytes: some_unless_zero(config.retention_bytes),
            retention_ms: some_unless_zero(config.retention_ms),
            retention_min_age_ms: by_groups.as_ref().map(|it| it.min_age_ms),
            retention_groups: by_groups.map(|it| it.groups).unwrap_or_default(),
            max_batch_bytes: config.max_batch_bytes,
            key_index,
        }
    }
}

/// A topic's settings under the names of Kafka's topic configs.
#[derive(Debug, Serialize, ToSchema)]
pub struct TopicConfigs {
    /// By name.
    pub configs: Vec<TopicConfig>,
}

#[derive(Debug, Serialize, ToSchema)]
pub struct TopicConfig {
    pub name: String,
    pub value: String,
    /// Whether the topic does not set it.
    pub is_default: bool,
    /// Whether the value has no effect.
    pub ignored: bool,
}

impl From<Vec<ops::TopicConfigEntry>> for TopicConfigs {
    fn from(entries: Vec<ops::TopicConfigEntry>) -> Self {
        let view = |entry: ops::TopicConfigEntry| {
            let ops::TopicConfigEntry { name, value, is_default, ignored, .. } = entry;
            TopicConfig { name, value, is_default, ignored }
        };
        Self { configs: entries.into_iter().map(view).collect() }
    }
}

/// One partition as its leader sees it.
#[derive(Debug, Serialize, ToSchema)]
pub struct Partition {
    pub partition: u32,
    #[schema(required)]
    pub leader: Option<u64>,
    pub epoch: u64,
    pub replicas: Vec<u64>,
    pub in_sync: Vec<u64>,
    pub log_start: u64,
    pub high_watermark: u64,
    pub lag: Vec<ReplicaLag>,
    /// Empty unless a move is in progress.
    pub moving_to: Vec<u64>,
    pub asleep: bool,
    /// Only in a topic whose partitions share Raft groups. Those of one group have the same replicas and move together.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub raft_group: Option<u64>,
    /// Only in the description of a topic with a backup or remote storage, if the partition's leader responds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub remote: Option<RemotePartition>,
    /// The partition's size on its leader's disk. Only on request, and only if the leader reports it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub local_bytes: Option<u64>,
}

#[derive(Debug, Serialize, ToSchema)]
pub struct ReplicaLag {
    pub node: u64,
    /// Raft entries behind the leader's last.
    pub entries: u64,
}

impl From<v1::PartitionState> for Partition {
    fn from(state: v1::PartitionState) -> Self {
        Self {
            partition: state.partition,
            leader: some_unless_zero(state.leader),
            epoch: state.epoch,
            replicas: state.replicas,
            in_sync: state.in_sync,
            log_start: state.log_start,
            high_watermark: state.high_watermark,
            lag: state.lag.into_iter().map(|lag| ReplicaLag { node: lag.node, entries: lag.entries }).collect(),
            moving_to: state.moving_to,
            asleep: state.asleep,
            raft_group: None,
            remote: None,
            local_bytes: None,
        }
    }
}

impl Partition {
    /// Partitions of one topic, with their Raft groups if `sets` has a shared one, and their state in the bucket.
    pub fn of_topic(
        states: Vec<v1::PartitionState>,
        sets: &[ops::PartitionSet],
        status: &ops::GetRemoteStatusResponse,
    ) -> Vec<Self> {
        let mut groups: BTreeMap<u32, u64> = BTreeMap::new();
        let has_shared_group = sets.iter().any(|set| set.partitions.len() > 1);
        if has_shared_group {
            for set in sets {
                groups.extend(set.partitions.iter().map(|&partition| (partition, set.raft_group)));
            }
        }

        let mut remote = RemotePartition::by_number(status);
        let view = |state: v1::PartitionState| Self {
            raft_group: groups.get(&state.partition).copied(),
            remote: remote.remove(&state.partition),
            ..state.into()
        };
        states.into_iter().map(view).collect()
    }

    pub fn is_under_replicated(&self) -> bool {
        self.in_sync.len() < self.replicas.len()
    }

    /// Whether the partition has no leader, has a replica out of sync, or is being moved.
    pub fn needs_attention(&self) -> bool {
        self.leader.is_none() || self.is_under_replicated() || self.is_moving()
    }

    pub fn is_moving(&self) -> bool {
        !self.moving_to.is_empty()
    }
}

/// A topic's id from the wire, as 32 hexadecimal digits.
pub fn topic_id_text(bytes: &[u8]) -> String {
    TopicId::from_slice(bytes).map_or_else(|| "?".to_owned(), |id| id.to_string())
}
