//! The settings of a new topic, and the changes to an existing one.
//!
//! Invariant: a default of the cluster never replaces a stated setting, and never limits a topic that is to keep its
//! records forever.

use std::collections::BTreeMap;

use busbar_proto::{
    ops,
    topic_configs::{
        KEY_INDEX, MAX_MESSAGE_BYTES, RETENTION_BYTES, RETENTION_GROUPS, RETENTION_MIN_AGE_MS, RETENTION_MS,
        means_forever,
    },
    v1,
};

use super::Admin;
use crate::error::ClientError;

/// The replicas of a topic that states none, in a cluster without a default.
const REPLICAS_DEFAULT: u32 = 3;

/// What an acknowledgement of a topic's records means.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Durability {
    /// Fsynced on a quorum of the replicas.
    #[default]
    Fsync,
    /// In the memory or page cache of a quorum; fsync follows within the flush interval.
    Replicated,
}

impl Durability {
    /// The name used in options and output.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Fsync => "fsync",
            Self::Replicated => "replicated",
        }
    }

    /// The durability of a topic's configuration; unspecified means fsync.
    pub fn of(config: &v1::TopicConfig) -> Self {
        match config.durability() {
            v1::Durability::Replicated => Self::Replicated,
            v1::Durability::Fsync | v1::Durability::Unspecified => Self::Fsync,
        }
    }
}

/// How a topic's old records are removed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Cleanup {
    /// [`Self::Delete`] for a new topic. An existing topic may have any cleanup.
    #[default]
    Unstated,
    /// Retention removes old records. Without a retention limit, all records stay.
    Delete,
    /// Compaction keeps the newest record of each key forever and removes older ones, so the topic can be reread as a
    /// table. Each record needs a key; [`Record::tombstone`](crate::Record::tombstone) deletes a key.
    Compact,
    /// Both compaction and retention apply.
    Both,
}

/// A limit on the age or the size of what a partition keeps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Retention {
    /// The cluster's default, or no limit if it has none. Topics that are only compacted, and those for dead letters
    /// and replays, take no default.
    #[default]
    Unstated,
    /// No limit.
    Forever,
    /// This many milliseconds or bytes; 0 is [`Self::Forever`].
    Limit(u64),
}

impl Retention {
    /// In the protocol, 0 is no limit.
    fn stated(self) -> Option<u64> {
        match self {
            Self::Unstated => None,
            Self::Forever => Some(0),
            Self::Limit(limit) => Some(limit),
        }
    }
}

/// The settings of a new topic. The cluster's defaults fill in what is not stated, remote storage included.
///
/// ```
/// use busbar_client::{Retention, TopicOptions};
///
/// let ledger = TopicOptions {
///     partitions: 8,
///     retention_ms: Retention::Forever,
///     configs: [("message.timestamp.type".into(), "LogAppendTime".into())].into(),
///     ..TopicOptions::default()
/// };
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicOptions {
    /// The number of partitions; [`Admin::grow_topic`] adds more. Default 1.
    pub partitions: u32,
    /// Replicas of each partition; 0 = the cluster's default, or else 3.
    pub replicas: u32,
    /// What an acknowledgement means. Default fsync.
    pub durability: Durability,
    /// Bytes that a partition keeps.
    pub retention_bytes: Retention,
    /// Milliseconds that a record is kept. [`Retention::Forever`] also lifts the default of `retention_bytes`.
    pub retention_ms: Retention,
    /// Keep each record until these groups or queues have finished it, and then delete it. A group that does not exist
    /// yet holds everything. The topic takes no default limits. A stated `retention_ms` still deletes unfinished
    /// records, and a partition of `retention_bytes` refuses publishes with [`TopicFull`](crate::ErrorCode::TopicFull).
    pub retention_groups: Vec<String>,
    /// With `retention_groups`, the milliseconds that a finished record is kept at least; `None` = a day.
    pub retention_min_age_ms: Option<u64>,
    /// Bytes of the largest batch; `None` = the cluster's default, or else 1 MiB.
    pub max_batch_bytes: Option<u32>,
    /// How old records are removed. Default: by retention.
    pub cleanup: Cleanup,
    /// The Raft groups that the partitions share, at most 256 in each; 0 = the broker chooses. Fewer groups make small
    /// publishes cheaper. More groups can be spread over more nodes, and moved in smaller steps.
    pub raft_groups: u32,
    /// Whether the topic has a key index, for reads by key and conditional publishes. It can't be added or removed
    /// later. Such a topic can't grow, needs [`Durability::Fsync`], and takes no default retention.
    pub key_index: bool,
    /// All other settings, under the names of Kafka's topic configs. They override the fields above.
    pub configs: BTreeMap<String, String>,
}

impl Default for TopicOptions {
    fn default() -> Self {
        Self {
            partitions: 1,
            replicas: 0,
            durability: Durability::Fsync,
            retention_bytes: Retention::Unstated,
            retention_ms: Retention::Unstated,
            retention_groups: Vec::new(),
            retention_min_age_ms: None,
            max_batch_bytes: None,
            cleanup: Cleanup::Unstated,
            raft_groups: 0,
            key_index: false,
            configs: BTreeMap::new(),
        }
    }
}

impl TopicOptions {
    /// The options of a key-value store: a key index and compaction. Such a topic supports every call of
    /// [`Keys`](crate::Keys), also expiring keys, locks and timers.
    pub fn store() -> Self {
        Self { key_index: true, cleanup: Cleanup::Compact, ..Self::default() }
    }

    /// The replicas that the topic gets in a cluster without a default.
    pub(crate) fn expected_replicas(&self) -> u32 {
        if self.replicas == 0 { REPLICAS_DEFAULT } else { self.replicas }
    }

    pub(crate) fn states_key_index(&self) -> bool {
        self.configs.get(KEY_INDEX).map_or(self.key_index, |value| value.trim().eq_ignore_ascii_case("true"))
    }

    /// The limits by age and by size that the options ask for; 0 = no limit.
    pub(crate) fn wanted_retention(&self) -> (Option<u64>, Option<u64>) {
        let by_age = self.retention_ms.stated();
        // A limit by size would delete the records of a topic that is to keep them forever.
        let is_forever = self.configs.get(RETENTION_MS).map_or(by_age == Some(0), |value| means_forever(value));
        (by_age, self.retention_bytes.stated().or(is_forever.then_some(0)))
    }

    /// The settings without a field in the protocol, by the names of their configs.
    pub(crate) fn all_configs(&self) -> BTreeMap<String, String> {
        let groups = Some(self.retention_groups.as_slice()).filter(|groups| !groups.is_empty());
        let of_groups = group_configs(groups, self.retention_min_age_ms).map(|(name, value)| (name.to_owned(), value));
        of_groups.chain(self.configs.clone()).collect()
    }

    pub(crate) fn to_request(&self, name: String) -> ops::CreateTopicWithDefaultsRequest {
        let durability = match self.durability {
            Durability::Fsync => v1::Durability::Fsync,
            Durability::Replicated => v1::Durability::Replicated,
        };
        let cleanup = match self.cleanup {
            Cleanup::Unstated | Cleanup::Delete => v1::Cleanup::Delete,
            Cleanup::Compact => v1::Cleanup::Compact,
            Cleanup::Both => v1::Cleanup::Both,
        };
        let retention_ms = self.retention_ms.stated();
        let retention_bytes = self.retention_bytes.stated();
        let config = v1::TopicConfig {
            replicas: self.expected_replicas(),
            durability: durability.into(),
            retention_bytes: retention_bytes.unwrap_or(0),
            retention_ms: retention_ms.unwrap_or(0),
            max_batch_bytes: self.max_batch_bytes.unwrap_or(0),
            cleanup: cleanup.into(),
        };
        let stated = [
            (self.replicas > 0).then_some("replicas"),
            retention_ms.map(|_| RETENTION_MS),
            retention_bytes.map(|_| RETENTION_BYTES),
            self.max_batch_bytes.map(|_| MAX_MESSAGE_BYTES),
        ];

        let mut request = ops::CreateTopicWithDefaultsRequest::default();
        let create = request.create.get_or_insert_default();
        create.topic = Some(v1::CreateTopicRequest { name, partitions: self.partitions, config: Some(config) });
        create.raft_groups = self.raft_groups;
        // As a config, because a node that does not know a field would create the topic without the index.
        let key_index = self.key_index.then(|| config_change(KEY_INDEX, Some(true.to_string())));
        let by_name = self.all_configs().into_iter().map(|(name, value)| config_change(&name, Some(value)));
        request.configs = key_index.into_iter().chain(by_name).collect();
        request.stated = stated.into_iter().flatten().map(str::to_owned).collect();
        request
    }
}

/// Changes to an existing topic; `None` leaves a setting as it is.
///
/// ```no_run
/// # async fn example(client: busbar_client::Client) -> Result<(), busbar_client::ClientError> {
/// use busbar_client::TopicChanges;
///
/// let two_days = TopicChanges { retention_ms: Some(2 * 24 * 3_600_000), ..TopicChanges::default() };
/// client.admin().alter_topic("orders", two_days).await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TopicChanges {
    /// Bytes that a partition keeps; 0 = no limit.
    pub retention_bytes: Option<u64>,
    /// Milliseconds that a record is kept; 0 = forever.
    pub retention_ms: Option<u64>,
    /// As [`TopicOptions::retention_groups`]; an empty list turns that off. The topic's other limits stay.
    pub retention_groups: Option<Vec<String>>,
    /// As [`TopicOptions::retention_min_age_ms`].
    pub retention_min_age_ms: Option<u64>,
    /// Bytes of the largest batch; 0 = 1 MiB. Running producers adopt it within moments.
    pub max_batch_bytes: Option<u32>,
    /// All other settings, as in [`TopicOptions::configs`]. The value `None` restores a config's default.
    pub configs: BTreeMap<String, Option<String>>,
}

impl TopicChanges {
    /// Whether a change has no field in the protocol.
    pub(super) fn needs_configs(&self) -> bool {
        !self.configs.is_empty() || self.retention_groups.is_some() || self.retention_min_age_ms.is_some()
    }

    /// All changes as configs. The broker applies them in order, so those by name win.
    pub(super) fn to_configs(&self) -> Vec<ops::TopicConfigChange> {
        let fields = [
            (RETENTION_BYTES, self.retention_bytes),
            (RETENTION_MS, self.retention_ms),
            (MAX_MESSAGE_BYTES, self.max_batch_bytes.map(u64::from)),
        ];
        let of_field = |(name, number): (&str, Option<u64>)| {
            number.map(|number| config_change(name, (number > 0).then(|| number.to_string())))
        };
        let by_name = self.configs.iter().map(|(name, value)| config_change(name, value.clone()));
        let of_groups = group_configs(self.retention_groups.as_deref(), self.retention_min_age_ms)
            .map(|(name, value)| config_change(name, Some(value).filter(|value| !value.is_empty())));
        fields.into_iter().filter_map(of_field).chain(of_groups).chain(by_name).collect()
    }
}

fn group_configs(groups: Option<&[String]>, min_age_ms: Option<u64>) -> impl Iterator<Item = (&'static str, String)> {
    let groups = groups.map(|groups| (RETENTION_GROUPS, groups.join(",")));
    groups.into_iter().chain(min_age_ms.map(|ms| (RETENTION_MIN_AGE_MS, ms.to_string())))
}

/// [`Admin::grow_topic`], with the new partitions in `raft_groups` new Raft groups; 0 = the broker chooses.
///
/// # Errors
/// Also: a group would have no partition or more than 256.
pub async fn grow_topic(admin: &Admin, name: &str, partitions: u32, raft_groups: u32) -> Result<(), ClientError> {
    let mut request = ops::GrowTopicRequest::default();
    request.name = name.to_owned();
    request.partitions = partitions;
    request.raft_groups = raft_groups;
    request.allow_data_loss = Some(admin.allows_data_loss);
    admin.cluster.change("grow the topic", &request).await.map(drop)
}

/// Checks several changes of a topic at once, so that none is made if another needs [`Admin::allow_data_loss`]. With
/// that consent, it asks nobody.
///
/// # Errors
/// The changes would lose data, or the caller may not make them.
pub async fn check_topic_change(admin: &Admin, request: &ops::CheckTopicChangeRequest) -> Result<(), ClientError> {
    if admin.allows_data_loss {
        return Ok(());
    }
    // The check may take as long as a change, and should not run on several nodes at once.
    admin.cluster.change("check the change", request).await.map(drop)
}

fn config_change(name: &str, value: Option<String>) -> ops::TopicConfigChange {
    let mut change = ops::TopicConfigChange::default();
    change.name = name.to_owned();
    change.value = value;
    change
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forever_is_a_stated_retention() {
        for (retention_ms, stated) in [
            (Retention::Unstated, vec![]),
            (Retention::Limit(1), vec![RETENTION_MS]),
            (Retention::Forever, vec![RETENTION_MS]),
        ] {
            let options = TopicOptions { retention_ms, ..TopicOptions::default() };
            assert_eq!(options.to_request("t".to_owned()).stated, stated);
        }
    }
}
