//! Fetches a replica's checkpoint (Raft snapshot) from its peers. So losing the state store costs a rebuild but no
//! data, and a log that is damaged in a part that the peers have purged can be opened again.
//! [`crate::raft::recovery::rebuild`] decides whether a checkpoint fits.

use std::ops::Range;

use busbar_macros::boxed;
use busbar_peer::{Checkpoint, FetchEntriesRequest};
use busbar_proto::{GroupId, LogIndex, Reason, Refusal};
use futures::future::join_all;

use crate::{
    cluster::LocalNode,
    raft::{GroupError, network::rpc_client::RpcClient, recovery::rebuild::StoredGroup},
};

/// Moves the log start of a stopped replica to a peer's log start, if at least `witnesses` peers have purged that far.
/// Returns whether the start advanced.
///
/// A log that is acknowledged from memory needs a quorum of witnesses: a replica purges only what it has synced, and
/// entries that less than a quorum has synced can still be lost.
pub(crate) async fn advance_log_start(local: &LocalNode, group: GroupId, witnesses: usize) -> bool {
    let Some(log) = local.engine.find(busbar_storage::GroupId(group.get())) else { return false };
    let stored = StoredGroup { id: group, log, store: local.store.clone() };
    for peer in local.addresses.others(local.id()) {
        match adopt_log_start(local, &stored, &peer, witnesses).await {
            Ok(false) => {}
            Ok(true) => {
                tracing::warn!(%group, %peer, "part of the log is unreadable; adopted a peer's log start");
                return true;
            }
            Err(refusal) => tracing::debug!(%group, %peer, %refusal, "a peer did not report its log start"),
        }
    }
    false
}

/// Whether any replica that responds has purged the entry.
pub(crate) async fn is_purged_elsewhere(local: &LocalNode, group: GroupId, entry: LogIndex) -> bool {
    count_purged(local, group, entry).await > 0
}

/// The replicas that respond and have purged the entry.
async fn count_purged(local: &LocalNode, group: GroupId, entry: LogIndex) -> usize {
    let peers = local.addresses.others(local.id());
    let response = join_all(peers.iter().map(|peer| log_range(&local.rpc, group, peer))).await;
    response.into_iter().flatten().filter(|log| last_purged(log) >= Some(entry)).count()
}

/// The indexes of the entries in a peer's log.
async fn log_range(rpc: &RpcClient, group: GroupId, peer: &str) -> Result<Range<u64>, Refusal> {
    let request = FetchEntriesRequest { hello: rpc.hello(), group: group.get(), ..FetchEntriesRequest::default() };
    let response = rpc.fetch_entries(peer, request).await?;
    Ok(response.first_index..response.end_index())
}

/// The last entry that was purged from a log with these entries.
fn last_purged(log: &Range<u64>) -> Option<LogIndex> {
    log.start.checked_sub(1).map(LogIndex::new)
}

async fn adopt_log_start(
    local: &LocalNode,
    stored: &StoredGroup,
    peer: &str,
    witnesses: usize,
) -> Result<bool, Refusal> {
    let Some(purged) = last_purged(&log_range(&local.rpc, stored.id, peer).await?) else { return Ok(false) };
    if witnesses > 1 && count_purged(local, stored.id, purged).await < witnesses {
        return Ok(false);
    }

    let Some(checkpoint) = local.rpc.fetch_checkpoint(peer, stored.id, purged).await? else {
        return Ok(false);
    };
    let adopted = stored.start_after(purged, checkpoint).await;
    adopted.map_err(|error| Refusal::new(Reason::Internal, error.to_string()))
}

/// Fetches a missing checkpoint from `peers`. Returns true if none is missing afterwards.
///
/// # Errors
/// The log or the state store can't be read or written.
#[boxed]
pub async fn restore_checkpoint(stored: &StoredGroup, peers: &[String], rpc: &RpcClient) -> Result<bool, GroupError> {
    let Some(from) = stored.missing_checkpoint()? else { return Ok(true) };
    let group = stored.id;
    tracing::warn!(%group, %from, "the checkpoint at the log start is missing; asking the other replicas for theirs");

    for (peer, checkpoint) in fetch_checkpoints(group, from, peers, rpc).await {
        if adopt_checkpoint(stored, checkpoint, peer, rpc).await? {
            tracing::info!(%group, %peer, "rebuilt the state from another replica's checkpoint");
            return Ok(true);
        }
        tracing::debug!(%group, %peer, "a peer has no checkpoint that fits this log");
    }
    Ok(false)
}

/// Stores a checkpoint that `peer` has sent, if it fits and the peer can still say how far it has purged.
pub async fn adopt_checkpoint(
    stored: &StoredGroup,
    checkpoint: Checkpoint,
    peer: &str,
    rpc: &RpcClient,
) -> Result<bool, GroupError> {
    let Ok(log) = log_range(rpc, stored.id, peer).await else { return Ok(false) };
    // The peer's replica may have been removed since. Its empty log would read as one that was never purged.
    if checkpoint.last.is_some_and(|last| last.index >= log.end) {
        return Ok(false);
    }
    stored.adopt(checkpoint, last_purged(&log)).await
}

/// Restarts the catalog from a peer's checkpoint beyond the local log, if the local checkpoint is lost and the peers
/// have moved on. The catalog is only its state, so the skipped entries are not needed. Returns whether it did.
///
/// # Errors
/// The log or the state store can't be read or written.
#[boxed]
pub async fn skip_ahead(catalog: &StoredGroup, peers: &[String], rpc: &RpcClient) -> Result<bool, GroupError> {
    let Some(checkpoint) = checkpoint_beyond_log(catalog, peers, rpc).await? else { return Ok(false) };
    tracing::warn!("this node's catalog state is lost and its log is too old; restoring another node's checkpoint");
    catalog.skip_to(checkpoint).await
}

/// A peer's checkpoint beyond the local log, if the checkpoint at the local log start is missing.
async fn checkpoint_beyond_log(
    stored: &StoredGroup,
    peers: &[String],
    rpc: &RpcClient,
) -> Result<Option<Checkpoint>, GroupError> {
    let Some(from) = stored.missing_checkpoint()? else { return Ok(None) };
    for (_, checkpoint) in fetch_checkpoints(stored.id, from, peers, rpc).await {
        if stored.is_behind(&checkpoint).await? {
            return Ok(Some(checkpoint));
        }
    }
    Ok(None)
}

/// Each peer's oldest checkpoint at or after `from`, nearest first. A checkpoint after the log start lets this replica
/// run, but can't seed new replicas.
async fn fetch_checkpoints<'a>(
    group: GroupId,
    from: LogIndex,
    peers: &'a [String],
    rpc: &RpcClient,
) -> Vec<(&'a String, Checkpoint)> {
    let requests = peers.iter().map(|peer| rpc.fetch_checkpoint(peer, group, from));
    let mut found = Vec::new();
    for (peer, response) in peers.iter().zip(join_all(requests).await) {
        match response {
            Ok(Some(checkpoint)) => found.push((peer, checkpoint)),
            Ok(None) => tracing::debug!(%group, %peer, "a peer has no candidate checkpoint"),
            Err(refusal) => tracing::debug!(%group, %peer, %refusal, "a peer did not respond"),
        }
    }

    found.sort_by_key(|(_, checkpoint)| checkpoint.last.map(|last| last.index));
    found
}
