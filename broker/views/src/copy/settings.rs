//! The settings of a copy's target.
//!
//! Until the copy is finished, the target is *open*: it removes nothing, keeps producers' timestamps, and takes batches
//! of any size, because a copy is larger than its original. No pattern matches it, or a group would read the copies
//! before it has its position. Only then does it get the other settings of the source.

use std::collections::BTreeMap;

use busbar_client::{Admin, Durability, Reason, Retention, TopicChanges, TopicOptions, v1};
use busbar_proto::{
    limits::{BATCH_BYTES_DEFAULT, LARGE_BATCH_BYTES_MAX},
    topic_configs::{
        BACKUP, HISTORY_TRUNCATED, IGNORED_CONFIGS, KEY_INDEX, LOCAL_RETENTION_BYTES, LOCAL_RETENTION_MS,
        MATCH_PATTERNS, MAX_MESSAGE_BYTES, REMOTE_STORAGE, RETENTION_BYTES, RETENTION_GROUPS, RETENTION_MS, TIMERS,
        UPLOAD_WITHIN_MS,
    },
};

use crate::reporter::Reporter;

/// These apply from the start, because the source may be larger than the disks.
const REMOTE_CONFIGS: [&str; 5] = [BACKUP, REMOTE_STORAGE, LOCAL_RETENTION_BYTES, LOCAL_RETENTION_MS, UPLOAD_WITHIN_MS];
/// The target may have another number of replicas, and a majority acknowledges whatever this config says.
const MIN_INSYNC_REPLICAS: &str = "min.insync.replicas";

/// The source's settings.
pub(super) struct Settings {
    partitions: u32,
    config: v1::TopicConfig,
    pub(super) key_index: bool,
    /// Whether the source is itself a copy that lacks the oldest records.
    pub(super) is_truncated: bool,
    remote: BTreeMap<String, String>,
    deferred: BTreeMap<String, String>,
}

impl Settings {
    pub(super) async fn read(
        admin: &Admin,
        source: &v1::DescribeTopicResponse,
        adds_key_index: bool,
    ) -> anyhow::Result<Self> {
        anyhow::ensure!(
            !adds_key_index || source.group_retention.is_none(),
            "topic {0} deletes the records that its groups have finished, which a key index does not allow: first run \
             `busbar topic set {0} --retention-groups ''`",
            source.name
        );
        let config = source.config.unwrap_or_default();
        let mut entries = admin.topic_configs().describe(source.name.as_str()).await?;
        entries.retain(|entry| {
            !entry.is_default && ![IGNORED_CONFIGS, KEY_INDEX, MIN_INSYNC_REPLICAS].contains(&entry.name.as_str())
        });

        let configs = entries.into_iter().map(|entry| (entry.name, entry.value));
        let (remote, mut deferred): (BTreeMap<_, _>, BTreeMap<_, _>) =
            configs.partition(|(name, _)| REMOTE_CONFIGS.contains(&name.as_str()));
        // A source with the default has no such config, so its copy gets none either.
        if config.max_batch_bytes != BATCH_BYTES_DEFAULT {
            deferred.insert(MAX_MESSAGE_BYTES.to_owned(), config.max_batch_bytes.to_string());
        }
        let key_index = source.key_index || adds_key_index;
        let is_truncated = deferred.remove(HISTORY_TRUNCATED).is_some_and(|value| value == "true");
        Ok(Self { partitions: source.partitions.len() as u32, config, key_index, is_truncated, remote, deferred })
    }

    fn has_timers(&self) -> bool {
        self.key_index && is_compacted(&self.config)
    }

    /// Creates an open target. Another cluster may have fewer nodes and no bucket, so it decides on both.
    pub(super) async fn create(
        &self,
        admin: &Admin,
        name: &str,
        replicas: Option<u32>,
        is_same_cluster: bool,
        reporter: &dyn Reporter,
    ) -> anyhow::Result<()> {
        let mut configs = self.remote.clone();
        configs.retain(|name, value| is_same_cluster || (name == BACKUP && value == "false"));
        configs.insert(MATCH_PATTERNS.to_owned(), false.to_string());
        let mut durability = Durability::of(&self.config);
        if self.key_index {
            let local_limits = [LOCAL_RETENTION_BYTES, LOCAL_RETENTION_MS].map(|name| configs.remove(name));
            if local_limits.iter().flatten().any(|limit| !limit.starts_with('-')) {
                reporter.note(&format!("notice: {name} gets no local retention, because a key index allows none"));
            }
            if durability != Durability::Fsync {
                durability = Durability::Fsync;
                reporter.note(&format!("notice: {name} gets the durability fsync, because a key index needs that"));
            }
        }

        // An open target is not compacted, so its readers would deliver the timers that are cancelled.
        if self.has_timers() {
            configs.insert(TIMERS.to_owned(), true.to_string());
        }

        let mut options = TopicOptions {
            partitions: self.partitions,
            replicas: replicas.unwrap_or(if is_same_cluster { self.config.replicas } else { 0 }),
            durability,
            key_index: self.key_index,
            retention_ms: Retention::Forever,
            max_batch_bytes: Some(LARGE_BATCH_BYTES_MAX),
            configs,
            ..TopicOptions::default()
        };
        match admin.create_topic(name, options.clone()).await {
            // The target's cluster may run a release that does not know the config.
            Err(error) if self.has_timers() && error.reason() == Some(Reason::InvalidArgument) => {
                options.configs.remove(TIMERS);
                admin.create_topic(name, options).await?;
                reporter.note(&format!("warning: until the copy is finished, {name} delivers cancelled timers"));
            }
            created => drop(created?),
        }

        if !is_same_cluster && self.remote.get(REMOTE_STORAGE).is_some_and(|value| value == "true") {
            reporter
                .note(&format!("warning: the copy has no remote storage; `busbar topic set {name} --remote` adds it, if its cluster has a bucket"));
        }
        Ok(())
    }

    /// Gives an open target the remaining settings, all at once. Its largest partition has `partition_bytes`.
    pub(super) async fn apply(
        self,
        admin: &Admin,
        name: &str,
        partition_bytes: u64,
        reporter: &dyn Reporter,
    ) -> anyhow::Result<()> {
        let while_open = [MATCH_PATTERNS, MAX_MESSAGE_BYTES, RETENTION_MS];
        let mut changes = BTreeMap::from(while_open.map(|name| (name.to_owned(), None)));
        if self.has_timers() {
            // Compaction takes over. A release that does not know the config would refuse its removal.
            let entries = admin.topic_configs().describe(name).await?;
            let is_set = entries.iter().any(|entry| entry.name == TIMERS);
            changes.extend(is_set.then(|| (TIMERS.to_owned(), None)));
        }
        // With named groups, a size limit deletes nothing.
        let deletes_by_size = self.deferred.get(RETENTION_GROUPS).is_none_or(String::is_empty);
        changes.extend(self.deferred.into_iter().map(|(name, value)| (name, Some(value))));

        // Copies are larger than their originals, and a source may be a segment above its limit. The margin is for the
        // log's own framing.
        let needed = partition_bytes + partition_bytes / 100;
        let limit = self.config.retention_bytes;
        let is_raised = deletes_by_size && limit > 0 && limit < needed;
        if is_raised {
            changes.insert(RETENTION_BYTES.to_owned(), Some(needed.to_string()));
        }

        // The source has these settings too, so its copy loses nothing that it would keep.
        let changes = TopicChanges { configs: changes, ..TopicChanges::default() };
        admin.allow_data_loss(true).alter_topic(name, changes).await?;
        if is_raised {
            reporter.note(&format!(
                "warning: {name} keeps {needed} bytes of each partition, because the source's {limit} would delete \
                 copied records; once they are read, run `busbar topic set {name} --retention-bytes {limit}`"
            ));
        }
        Ok(())
    }
}

/// Purges a topic that only served the copy. With a backup, it would still be listed among the deleted topics.
pub(super) async fn purge_with_backup(admin: &Admin, name: &str) -> Result<(), busbar_client::ClientError> {
    let configs = BTreeMap::from([(BACKUP.to_owned(), Some(false.to_string()))]);
    let changes = TopicChanges { configs, ..TopicChanges::default() };
    // A refusal must not fail the copy: the backup then expires like that of any deleted topic.
    let _ = admin.allow_data_loss(true).alter_topic(name, changes).await;
    admin.purge_topic(name).await
}

/// Notes on a target that it lacks older records. Its offsets begin at 0, so they don't show that as the source's do.
pub(super) async fn mark_truncated(
    admin: &Admin,
    target: &v1::DescribeTopicResponse,
    reporter: &dyn Reporter,
) -> anyhow::Result<()> {
    let name = target.name.as_str();
    let configs = BTreeMap::from([(HISTORY_TRUNCATED.to_owned(), Some(true.to_string()))]);
    let note = match admin.alter_topic(name, TopicChanges { configs, ..TopicChanges::default() }).await {
        Ok(_) => format!("notice: {name} lacks older records, so a key's history there is reported as truncated"),
        // The target's cluster runs a release that does not know the config.
        Err(error) if error.reason() == Some(Reason::InvalidArgument) => format!(
            "warning: {name} lacks older records, but a key's history there looks complete until its cluster is \
             upgraded and you run `busbar topic config {name} --set {HISTORY_TRUNCATED}=true`"
        ),
        Err(error) => return Err(error.into()),
    };
    if target.key_index {
        reporter.note(&note);
    }
    Ok(())
}

pub(super) fn is_compacted(config: &v1::TopicConfig) -> bool {
    matches!(config.cleanup(), v1::Cleanup::Compact | v1::Cleanup::Both)
}

pub(super) fn is_open(target: &v1::DescribeTopicResponse) -> bool {
    target.config.is_some_and(|config| {
        let has_retention = config.retention_bytes > 0 || config.retention_ms > 0 || target.group_retention.is_some();
        config.max_batch_bytes == LARGE_BATCH_BYTES_MAX && !is_compacted(&config) && !has_retention
    })
}
