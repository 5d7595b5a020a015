//! A topic's state in the bucket, as far as this node leads its Raft groups.

use std::sync::Arc;

use busbar_machine::catalog::TopicConfig;
use busbar_proto::{TopicId, ops};

use crate::{
    cluster::LocalNode,
    partition::{PartitionSet, Replica},
};

/// The groups with remote storage that this node leads. Only a leader knows how their uploads go.
pub(super) fn led_sets(node: &LocalNode) -> impl Iterator<Item = Arc<PartitionSet>> + use<> {
    node.replicas.sets().into_iter().filter(|set| set.config().remote.is_enabled && set.require_leading().is_ok())
}

/// The time within which a topic's records should be in the bucket.
pub(super) fn upload_within_ms(node: &LocalNode, config: &TopicConfig) -> u64 {
    config.remote.upload_within_ms.unwrap_or(node.config.remote.upload_within_ms.get())
}

pub(super) fn of_topic(node: &LocalNode, topic: TopicId, config: &TopicConfig) -> ops::GetRemoteStatusResponse {
    let mut response = ops::GetRemoteStatusResponse::default();
    response.enabled = config.remote.is_enabled;
    response.is_backup_only = config.remote.is_enabled && !config.remote.has_remote_storage();
    response.lacks_backup = !config.remote.is_enabled && node.config.remote.url.is_some();
    response.restoring = config.remote.is_restoring;
    if response.enabled {
        let local = config.local_retention();
        let now_ms = node.clock.unix_ms();
        response.local_retention_ms = local.ms;
        response.local_retention_bytes = local.bytes;
        response.upload_within_ms = upload_within_ms(node, config);
        response.groups = led_sets(node).filter(|set| set.topic() == topic).map(|set| of_set(&set, now_ms)).collect();
    }
    response
}

fn of_set(set: &Arc<PartitionSet>, now_ms: i64) -> ops::RemoteGroupStatus {
    let status = set.remote().status.lock().clone();
    let mut wire = ops::RemoteGroupStatus::default();
    wire.upload_lag_ms = status.lag_ms(now_ms);
    wire.bytes = status.bytes;
    wire.reads_source = set.remote().reads_source(&set.config());
    wire.partitions = set.replicas().iter().map(|replica| of_partition(replica)).collect();
    for (job, message) in status.failures {
        let mut failure = ops::RemoteFailure::default();
        failure.job = job.name().to_owned();
        failure.message = message;
        wire.failures.push(failure);
    }
    wire
}

fn of_partition(replica: &Replica) -> ops::RemotePartitionStatus {
    let mut wire = ops::RemotePartitionStatus::default();
    wire.partition = replica.partition().get();
    (wire.local_start, wire.uploaded_end) = replica.read_state(|it| (it.local_start().get(), it.upload_start().get()));
    wire
}
