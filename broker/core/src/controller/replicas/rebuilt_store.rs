//! Completes the rebuild of a damaged state store. The damaged store is deleted only when every Raft group runs and has
//! a checkpoint to start from again, because until then it may hold the only copy of one.

use busbar_proto::GroupId;

use crate::{
    cluster::{LocalNode, LocalReplica},
    raft::{GroupHandle, recovery::rebuild::StoredGroup},
};

/// Does one round, if the store keeps a damaged copy.
pub(super) async fn complete(node: &LocalNode) {
    if !node.store.has_damaged_copy() {
        return;
    }

    let mut is_complete = true;
    for log in node.engine.groups().into_iter().filter_map(|id| node.engine.find(id)) {
        let stored = StoredGroup { id: GroupId::new(log.id().0), log, store: node.store.clone() };
        is_complete &= secure_checkpoint(node, stored).await;
    }
    if !is_complete {
        return;
    }

    let store = node.store.clone();
    match node.tasks.spawn_blocking(move || store.delete_damaged_copy()).await {
        Ok(Ok(())) => tracing::info!("every Raft group runs; deleted the damaged state store"),
        Ok(Err(error)) => tracing::warn!(%error, "the damaged state store stays on the disk"),
        Err(_) => {}
    }
}

/// Whether a group runs and could start again. A group that ran during the rebuild still has its state in memory, so it
/// replaces a lost checkpoint by itself, even if it has no other replica.
async fn secure_checkpoint(node: &LocalNode, stored: StoredGroup) -> bool {
    let replica = node.replicas.get(stored.id);
    let catalog: &GroupHandle = node.catalog.group();
    let running = if stored.id == GroupId::CATALOG { Some(catalog) } else { replica.as_ref().map(LocalReplica::group) };
    let Some(group) = running else { return false };

    let missing = node.tasks.spawn_blocking(move || stored.missing_checkpoint()).await;
    let has_checkpoint = matches!(missing, Ok(Ok(None)));
    if !has_checkpoint {
        group.checkpoint().await;
    }
    has_checkpoint
}
