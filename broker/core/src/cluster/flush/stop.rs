//! The last upload of a stopping node.
//!
//! An upload is committed through Raft, so it needs a quorum. The node whose stop takes a group's quorum therefore
//! flushes, whether or not that node leads the group: of three nodes, the second to stop. If all groups keep their
//! quorums, the next leaders upload as usual, and the stop does not wait.
//!
//! A *closure* makes Raft groups refuse publishes while it is held. A *gap* is what the bucket lacks of one group.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use busbar_macros::boxed;
use busbar_proto::{GroupId, NodeId};
use futures::future::join_all;

use super::{Closure, Flush, Gap, Limits, groups_with_backups, groups_with_remote_records};
use crate::cluster::LocalNode;

/// A node that takes longer to respond is not counted on.
const STOP_STATE_TIMEOUT: Duration = Duration::from_secs(1);
/// The most Raft groups that get their own line in the log.
const LOGGED_GROUPS_MAX: usize = 100;

/// Uploads what no node could upload after this one has stopped, and logs what is left. The caller holds the closure
/// until the replicas have stopped.
#[boxed]
pub async fn upload(node: &Arc<LocalNode>) -> Option<Closure> {
    node.config.remote.url.as_ref()?;

    // The flag is set before the others are asked. Of two nodes that stop together, at least one then sees the other.
    node.serving.set_leaving(true);
    let staying = staying_nodes(node).await;
    let stranded = groups_without_quorum(node, |peer| staying.contains(&peer));
    if stranded.is_empty() {
        return None;
    }

    let limit = node.config.remote.stop_upload_ms.duration();
    // If the same groups lack a quorum even with the stopping nodes, none of them can commit an upload.
    let is_too_late = stranded == groups_without_quorum(node, |peer| node.is_in_contact(peer));
    if is_too_late || limit.is_zero() {
        let cause = if is_too_late { "this node has no quorum" } else { "remote.stop_upload_ms is 0" };
        log_gaps(node, stranded.into_iter().map(|group| (group, Gap::blocked_by(cause.to_owned()))).collect());
        return None;
    }

    // Other groups are flushed too, because no usable backup of offsets is made while any partition lacks a leader.
    tracing::info!(groups = stranded.len(), ?limit, "uploading the Raft groups that can't go on without this node");
    let closure = Closure::begin(node, None, stranded);
    let gaps = Flush::everything(node, Some(&closure), Limits::while_closed(node, limit)).await.gaps;
    log_outcome(node, &closure, gaps);
    Some(closure)
}

/// Logs the `gaps` that a flush has left in the closed groups and in the backups.
fn log_outcome(node: &LocalNode, closure: &Closure, mut gaps: BTreeMap<GroupId, Gap>) {
    let backups = node.catalog.read(groups_with_backups);
    let any_cause = gaps.values().next().map(|gap| gap.cause().to_owned());
    gaps.retain(|group, _| closure.contains(*group) || backups.contains(group));

    if gaps.is_empty()
        && let Some(cause) = any_cause
    {
        // Only other groups had gaps. But any gap ends the flush before it has checked the uploads in the bucket.
        tracing::warn!(cause, "this node can't confirm its last upload");
    } else {
        log_gaps(node, gaps);
    }
}

/// The other nodes that run and are not stopping.
async fn staying_nodes(node: &LocalNode) -> BTreeSet<NodeId> {
    let mut peers: Vec<NodeId> = node.catalog.read(|catalog| catalog.nodes().ids().collect());
    peers.retain(|peer| *peer != node.id() && node.is_in_contact(*peer));

    let ask = |peer: NodeId| async move {
        let callee = node.callee(peer)?;
        let state = tokio::time::timeout(STOP_STATE_TIMEOUT, node.rpc.stop_state(&callee)).await.ok()?.ok()?;
        (!state.is_leaving).then_some(peer)
    };
    join_all(peers.into_iter().map(ask)).await.into_iter().flatten().collect()
}

/// This node's Raft groups that use the bucket, and have no quorum among the nodes that are up.
fn groups_without_quorum(node: &LocalNode, is_up: impl Fn(NodeId) -> bool) -> BTreeSet<GroupId> {
    let groups = node.catalog.read(|catalog| [groups_with_remote_records(catalog), groups_with_backups(catalog)]);
    let lacks_quorum = |group: &GroupId| {
        if *group == GroupId::CATALOG {
            return !node.catalog.group().is_quorum(&is_up);
        }
        node.replicas.get(*group).is_some_and(|replica| !replica.group().is_quorum(&is_up))
    };
    groups.into_iter().flatten().filter(lacks_quorum).collect()
}

fn log_gaps(node: &LocalNode, gaps: BTreeMap<GroupId, Gap>) {
    if gaps.is_empty() {
        tracing::info!("the last upload is complete");
        return;
    }

    let backups = node.catalog.read(groups_with_backups);
    let (unconfirmed, records): (Vec<_>, Vec<_>) = gaps.into_iter().partition(|(group, _)| backups.contains(group));
    if let Some((_, gap)) = unconfirmed.first() {
        let cause = gap.cause();
        tracing::warn!(cause, "this node can't confirm that the bucket has the newest offsets and catalog");
    }

    let mut groups = 0;
    let mut total_offsets = 0;
    for (group, gap) in records {
        // Without a leader, the local replica knows best. Another stopping node may have flushed the group.
        let Some(offsets) = gap.offsets.or_else(|| offsets_only_here(node, group)) else { continue };
        groups += 1;
        total_offsets += offsets;
        if groups <= LOGGED_GROUPS_MAX {
            let partition = node.display_name(group);
            tracing::warn!(partition, offsets, cause = gap.cause(), "records are not in the bucket");
        }
    }
    if groups > 0 {
        tracing::warn!(
            groups,
            offsets = total_offsets,
            "this node stops with records that are not in the bucket: keep the disks until the cluster has run again"
        );
    } else {
        tracing::info!("this node knows of no records that the stop leaves outside the bucket");
    }
}

/// How many offsets the local replica has beyond the uploaded ends; `None` if it has none.
fn offsets_only_here(node: &LocalNode, group: GroupId) -> Option<u64> {
    let set = node.replicas.get(group)?.into_set()?;
    let machine = set.group().machine().read();
    let ends = machine.partitions().map(|(_, state)| (state.upload_start().get(), state.high_watermark().get()));
    let offsets = ends.map(|(uploaded, end)| end.saturating_sub(uploaded)).sum();
    (offsets > 0).then_some(offsets)
}
