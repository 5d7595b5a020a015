//! Upkeep of the key indexes and due indexes: measures them, sweeps their dead rows, and frees the space of deleted
//! ones. One group is swept at a time. A node that never had an index does nothing.
//!
//! A stored due index is started here after a restart, because only its builder deletes the rows of deleted records.

use std::{io, sync::Arc, time::Duration};

use busbar_proto::GroupId;

use crate::{
    cluster::LocalNode,
    partition::{PartitionSet, Replica},
};

const INTERVAL: Duration = Duration::from_secs(5);

pub(crate) async fn maintain(node: Arc<LocalNode>) {
    node.key_store.wait_until_used().await;
    let mut logged = None;
    loop {
        tokio::time::sleep(INTERVAL).await;
        let failure = maintain_once(&node).await.err().map(|error| error.to_string());
        if failure.is_some() && failure != logged {
            tracing::warn!(failure, "the dead rows of an index can't be removed; retrying");
        }
        logged = failure;
    }
}

/// Goes on after a failure, and returns the first error.
async fn maintain_once(node: &LocalNode) -> io::Result<()> {
    let engine = node.engine.clone();
    let has_log = move |group: GroupId| engine.find(busbar_storage::GroupId(group.get())).is_some();
    let mut result = node.key_store.maintain(has_log).await.map_err(io::Error::other);

    let with_due_index = node.key_store.groups_with_due_index().await.map_err(io::Error::other)?;
    for set in node.replicas.sets() {
        if let Some(index) = set.key_index() {
            result = result.and(index.maintain().await.map_err(|refusal| failed(&set, &refusal)));
        }
        for replica in replicas_among(&set, &with_due_index) {
            result = result.and(replica.due_index().maintain().await.map_err(|refusal| failed(&set, &refusal)));
        }
    }
    result.and(node.key_store.erase_deleted().await.map_err(io::Error::other))
}

/// Removes the hashes of deleted keys from the disk. Goes on after a failure, and returns the first error.
pub(super) async fn erase(node: &LocalNode, sets: &[Arc<PartitionSet>]) -> io::Result<()> {
    let mut result = Ok(());
    let with_due_index = node.key_store.groups_with_due_index().await.map_err(io::Error::other)?;
    for set in sets {
        if let Some(index) = set.key_index() {
            result = result.and(index.sweep().await.map_err(|refusal| failed(set, &refusal)));
        }
        for replica in replicas_among(set, &with_due_index) {
            result = result.and(replica.due_index().sweep().await.map_err(|refusal| failed(set, &refusal)));
        }
    }
    result.and(node.key_store.erase_deleted().await.map_err(io::Error::other))
}

/// The set's partitions, if its group is one of the ascending `groups`.
fn replicas_among(set: &Arc<PartitionSet>, groups: &[GroupId]) -> Vec<Arc<Replica>> {
    if groups.binary_search(&set.group_id()).is_ok() { set.replicas() } else { Vec::new() }
}

fn failed(set: &PartitionSet, why: &impl std::fmt::Display) -> io::Error {
    io::Error::other(format!("group {}: {why}", set.group_id()))
}
