//! Fetches intact copies of damaged log entries from the other replicas, and serves their requests for copies.
//!
//! A node serves copies as soon as its log is open, even if the group is not running. When all replicas are damaged at
//! different entries, none must wait for another to start. The log engine verifies the copies, and explains why they
//! can be trusted.

use std::{future::Future, pin::Pin, sync::Arc, time::Duration};

use busbar_peer::{self as wire, FetchEntriesRequest, FetchEntriesResponse};
use busbar_proto::{GroupId, limits};
use busbar_storage::{LogEngine, RepairData, RepairRequest, RepairSource};
use futures::{StreamExt as _, stream::FuturesUnordered};

use crate::{
    adapter::convert::{self, Malformed},
    network::{AddressBook, Identity, rpc_client::RpcClient},
};

/// The limit of payload bytes in one response. The first entry may exceed it.
const RESPONSE_BYTES: usize = 4 * limits::APPEND_BYTES_TARGET;
/// How long to wait for more responses once one peer has sent a copy. Another copy may be closer to the lost entry,
/// because it is not compacted yet.
const EXTRA_RESPONSE_TIMEOUT: Duration = Duration::from_millis(200);

/// Fetches copies of damaged entries from the peers.
pub struct PeerRepairSource {
    /// This node.
    pub identity: Arc<Identity>,
    /// The peers to ask.
    pub addresses: Arc<AddressBook>,
    /// The addresses to ask instead while the catalog has not supplied any peer.
    pub seed_addresses: Vec<String>,
    /// The client that makes the calls.
    pub rpc: Arc<RpcClient>,
}

impl RepairSource for PeerRepairSource {
    fn fetch(&self, wanted: RepairRequest) -> Pin<Box<dyn Future<Output = Vec<RepairData>> + Send>> {
        let request = FetchEntriesRequest {
            hello: Some(self.identity.hello()),
            group: wanted.group.0,
            from_index: wanted.indexes.start,
            to_index: wanted.indexes.end,
        };

        let mut peers = self.addresses.others(self.identity.node);
        let rpc = self.rpc.clone();
        if peers.is_empty() {
            peers.clone_from(&self.seed_addresses);
        }

        Box::pin(async move {
            let ask = |peer: String| {
                let rpc = rpc.clone();
                let request = request.clone();
                async move { rpc.fetch_entries(&peer, request).await.map_err(|refusal| (peer, refusal)) }
            };
            let mut responses: FuturesUnordered<_> = peers.into_iter().map(ask).collect();

            let mut copies = Vec::new();
            // The first copy may be a large batch on a slow link. A call without progress fails by itself.
            let mut timeout = Duration::MAX;
            while let Ok(Some(response)) = tokio::time::timeout(timeout, responses.next()).await {
                match response.map(repair_data_from_wire) {
                    Ok(Ok(offer)) => {
                        timeout = if offer.entries.is_empty() { timeout } else { EXTRA_RESPONSE_TIMEOUT };
                        copies.push(offer);
                    }
                    Ok(Err(error)) => tracing::error!(%error, "a peer sent invalid copies of log entries"),
                    Err((peer, refusal)) => tracing::debug!(peer, %refusal, "could not fetch copies from a peer"),
                }
            }
            copies
        })
    }
}

fn repair_data_from_wire(response: FetchEntriesResponse) -> Result<RepairData, Malformed> {
    let crcs = response.payload_crcs.iter();
    let is_intact = response.entries.len() == response.payload_crcs.len()
        && response.entries.iter().zip(crcs).all(|(entry, crc)| crc32fast::hash(&entry.payload) == *crc);
    if !is_intact {
        return Err(Malformed("entry copies: checksum mismatch"));
    }

    let entries = response.entries.into_iter().map(convert::stored_from_wire).collect::<Result<_, _>>()?;
    Ok(RepairData { entries, committed: response.committed_index })
}

/// Responds to a peer's request for entries with the copies that this node's log has.
pub async fn serve_fetch(engine: &LogEngine, request: FetchEntriesRequest) -> FetchEntriesResponse {
    let group = busbar_storage::GroupId(request.group);
    let Some(log) = engine.find(group) else {
        return FetchEntriesResponse { end_index: Some(0), ..FetchEntriesResponse::default() };
    };

    let wanted = RepairRequest { group, indexes: request.from_index..request.to_index, term: None };
    let RepairData { entries, committed } = log.serve_repair(&wanted, RESPONSE_BYTES).await;
    let state = log.state();
    let first_index = state.purged.map_or(0, |purged| purged.index + 1);
    let end_index = Some(state.last.map_or(first_index, |last| last.index + 1));

    let group = GroupId::new(group.0);
    let count = entries.len();
    tracing::debug!(%group, wanted = ?wanted.indexes, first_index, count, "a peer requests copies of damaged entries");

    let entries: Vec<wire::Entry> = entries.into_iter().map(convert::stored_to_wire).collect();
    let payload_crcs = entries.iter().map(|entry| crc32fast::hash(&entry.payload)).collect();
    FetchEntriesResponse { entries, payload_crcs, committed_index: committed, first_index, end_index }
}
