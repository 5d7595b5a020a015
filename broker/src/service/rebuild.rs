//! Gets a replica's checkpoint from its peers when its own is gone, so that losing the state store costs a rebuild and no
//! data; and when its log can't be opened for damage in what the others have removed. What fits is for [`crate::raft::recovery::rebuild`] to
//! say; here it is only asked for.

use busbar_proto::{
    GroupId, LogIndex, Reason, Refusal,
    peer::{Checkpoint, FetchEntriesRequest},
};
use futures::future::join_all;

use super::broker::Broker;
use crate::raft::{group::GroupError, network::rpc_client::RpcClient, recovery::rebuild::StoredGroup};

impl Broker {
    /// What this node can tell of a group's state to a peer that has lost it: as of that entry, or of a later one.
    pub(super) async fn checkpoint_for(&self, group: GroupId, at: LogIndex) -> Result<Option<Checkpoint>, Refusal> {
        let found = match group {
            GroupId::CATALOG => self.cluster().group().checkpoint_for(at).await,
            group => {
                let replica = self.replicas.read().get(&group).cloned();
                match replica {
                    Some(replica) => replica.group().checkpoint_for(at).await,
                    None => Ok(None),
                }
            }
        };
        found.map_err(|error| Refusal::new(Reason::Internal, error.to_string()))
    }

    /// Has a replica that can't be opened begin where another one begins; whether that is later than before.
    pub(super) async fn begins_later(&self, group: GroupId) -> bool {
        let Some(log) = self.parts.engine.find(busbar_storage::GroupId(group.get())) else { return false };
        let stored = StoredGroup { id: group, log, store: self.parts.store.clone() };
        for peer in self.parts.addresses.others(self.node()) {
            match self.begin_as(&stored, &peer).await {
                Ok(false) => {}
                Ok(true) => {
                    tracing::warn!(%group, %peer, "some of the log can't be read; it begins where another replica's does now");
                    return true;
                }
                Err(refusal) => tracing::debug!(%group, %peer, %refusal, "does not tell where its log begins"),
            }
        }
        false
    }

    /// Whether retention has removed an entry from another replica that answers.
    pub(super) async fn is_removed_elsewhere(&self, group: GroupId, entry: LogIndex) -> bool {
        let peers = self.parts.addresses.others(self.node());
        let told = futures::future::join_all(peers.iter().map(|peer| self.removed_at(group, peer))).await;
        told.into_iter().any(|removed| removed.is_ok_and(|removed| removed >= Some(entry)))
    }

    /// The last entry that a peer's log has removed.
    async fn removed_at(&self, group: GroupId, peer: &str) -> Result<Option<LogIndex>, Refusal> {
        let hello = Some(self.identity().hello());
        let request = FetchEntriesRequest { hello, group: group.get(), ..FetchEntriesRequest::default() };
        let told = self.parts.calls.fetch_entries(peer, request).await?;
        Ok(told.first_index.checked_sub(1).map(LogIndex::new))
    }

    async fn begin_as(&self, stored: &StoredGroup, peer: &str) -> Result<bool, Refusal> {
        let Some(removed) = self.removed_at(stored.id, peer).await? else { return Ok(false) };
        let Some(offered) = self.parts.calls.fetch_checkpoint(peer, stored.id, removed).await? else {
            return Ok(false);
        };
        let begun = stored.start_after(removed, offered).await;
        begun.map_err(|error| Refusal::new(Reason::Internal, error.to_string()))
    }
}

/// Asks `peers` for the checkpoint that `stored` lacks, if it lacks one; true when nothing is missing afterwards.
///
/// # Errors
/// The log or the state store can't be read or written.
pub async fn complete(stored: &StoredGroup, peers: &[String], calls: &RpcClient) -> Result<bool, GroupError> {
    let Some(from) = stored.missing()? else { return Ok(true) };
    let group = stored.id;
    tracing::warn!(%group, %from, "the checkpoint at the log's start is gone; asking the other replicas for theirs");
    for (peer, offered) in offers(group, from, peers, calls).await {
        if stored.adopt(offered).await? {
            tracing::info!(%group, %peer, "rebuilt the state from another replica's checkpoint");
            return Ok(true);
        }
        tracing::debug!(%group, %peer, "has no checkpoint that fits this log");
    }
    Ok(false)
}

/// Begins the catalog anew behind all that is here, where its checkpoint is lost and the others have gone on: it is nothing but its
/// state, so nobody misses what lies before. Whether it does.
///
/// # Errors
/// The log or the state store can't be read or written.
pub async fn skip_ahead(catalog: &StoredGroup, peers: &[String], calls: &RpcClient) -> Result<bool, GroupError> {
    let Some(offered) = passing(catalog, peers, calls).await? else { return Ok(false) };
    tracing::warn!("the catalog's state here is lost, and the others have gone on: it begins with theirs");
    catalog.skip_to(offered).await
}

/// A peer's checkpoint that shows that the group has gone on without this replica, if that lacks the one at its log's start.
async fn passing(stored: &StoredGroup, peers: &[String], calls: &RpcClient) -> Result<Option<Checkpoint>, GroupError> {
    let Some(from) = stored.missing()? else { return Ok(None) };
    for (_, offered) in offers(stored.id, from, peers, calls).await {
        if stored.is_behind(&offered).await? {
            return Ok(Some(offered));
        }
    }
    Ok(None)
}

/// The peers' oldest checkpoints from an index on. Those that lie behind a log's start are enough to go on there, but not for new
/// replicas: the nearest come first.
async fn offers<'a>(
    group: GroupId,
    from: LogIndex,
    peers: &'a [String],
    calls: &RpcClient,
) -> Vec<(&'a String, Checkpoint)> {
    let asked = peers.iter().map(|peer| calls.fetch_checkpoint(peer, group, from));
    let mut offers = Vec::new();
    for (peer, answer) in peers.iter().zip(join_all(asked).await) {
        match answer {
            Ok(Some(offered)) => offers.push((peer, offered)),
            Ok(None) => tracing::debug!(%group, %peer, "has no checkpoint that could fit"),
            Err(refusal) => tracing::debug!(%group, %peer, %refusal, "did not answer"),
        }
    }
    offers.sort_by_key(|(_, offered)| offered.last.map(|last| last.index));
    offers
}

#[cfg(test)]
mod tests;
