//! Damaged log entries and the other replicas: asking them for intact copies, answering when they ask, and what a group
//! does while there is none.
//!
//! Everyone answers as soon as the log is open, whether the group runs or not: when all replicas are damaged, each at
//! another place, none of them may have to wait for the others. Why a copy can be trusted is told in the log engine, where
//! it is checked.

use std::{future::Future, pin::Pin, sync::Arc, time::Duration};

use busbar_proto::{
    GroupId, limits,
    peer::{self as wire, FetchEntriesRequest, FetchEntriesResponse},
};
use busbar_storage::{LogEngine, RepairData, RepairRequest, RepairSource};
use futures::{StreamExt as _, stream::FuturesUnordered};
use tokio::sync::watch;

use crate::raft::{
    adapter::convert::{self, Malformed},
    network::{AddressBook, Identity, PROTOCOL, rpc_client::RpcClient},
};

/// Payload bytes of one answer, but for its first entry.
const ANSWER_BYTES: usize = 4 * limits::APPEND_BYTES_TARGET;
/// How long the others are given to answer.
const ANSWERS_WITHIN: Duration = Duration::from_secs(4);
/// And once somebody has a copy. Another one may be closer to what was lost: not compacted yet.
const MORE_WITHIN: Duration = Duration::from_millis(200);
/// Between two attempts to read what is damaged.
const READ_AGAIN: Duration = Duration::from_secs(1);

/// The other replicas' copies.
pub struct PeerRepairSource {
    /// This node.
    pub identity: Arc<Identity>,
    /// Who to ask.
    pub addresses: Arc<AddressBook>,
    /// And who else, while the catalog has not told of the others yet.
    pub joined: Vec<String>,
    /// How.
    pub calls: Arc<RpcClient>,
}

impl RepairSource for PeerRepairSource {
    fn ask(&self, wanted: RepairRequest) -> Pin<Box<dyn Future<Output = Vec<RepairData>> + Send>> {
        let request = FetchEntriesRequest {
            hello: Some(self.identity.hello()),
            group: wanted.group.0,
            from_index: wanted.indexes.start,
            to_index: wanted.indexes.end,
        };
        let (mut peers, calls) = (self.addresses.others(self.identity.node), self.calls.clone());
        if peers.is_empty() {
            peers.clone_from(&self.joined);
        }
        Box::pin(async move {
            let ask = |peer: String| {
                let (calls, request) = (calls.clone(), request.clone());
                async move { calls.fetch_entries(&peer, request).await.map_err(|refusal| (peer, refusal)) }
            };
            let mut answers: FuturesUnordered<_> = peers.into_iter().map(ask).collect();
            let mut offers = Vec::new();
            let mut within = ANSWERS_WITHIN;
            while let Ok(Some(answer)) = tokio::time::timeout(within, answers.next()).await {
                match answer.map(offer_from_wire) {
                    Ok(Ok(offer)) => {
                        within = if offer.entries.is_empty() { within } else { MORE_WITHIN };
                        offers.push(offer);
                    }
                    Ok(Err(error)) => tracing::error!(%error, "a peer's copies of log entries make no sense"),
                    Err((peer, refusal)) => tracing::debug!(peer, %refusal, "a peer was not asked for copies"),
                }
            }
            offers
        })
    }
}

fn offer_from_wire(answer: FetchEntriesResponse) -> Result<RepairData, Malformed> {
    let crcs = answer.payload_crcs.iter();
    let whole = answer.entries.len() == answer.payload_crcs.len()
        && answer.entries.iter().zip(crcs).all(|(entry, crc)| crc32fast::hash(&entry.payload) == *crc);
    if !whole {
        return Err(Malformed("copies: a checksum does not fit"));
    }
    let entries = answer.entries.into_iter().map(convert::stored_from_wire).collect::<Result<_, _>>()?;
    Ok(RepairData { entries, committed: answer.committed_index })
}

/// What this node's log has of the entries that another one asks for.
pub async fn answer(engine: &LogEngine, request: FetchEntriesRequest) -> FetchEntriesResponse {
    let group = busbar_storage::GroupId(request.group);
    let Some(log) = engine.find(group) else { return FetchEntriesResponse::default() };
    let wanted = RepairRequest { group, indexes: request.from_index..request.to_index, term: None };
    let RepairData { entries, committed } = log.offer(&wanted, ANSWER_BYTES).await;
    let first_index = log.state().purged.map_or(0, |purged| purged.index + 1);
    let (group, count) = (GroupId::new(group.0), entries.len());
    tracing::debug!(%group, wanted = ?wanted.indexes, first_index, count, "a peer asks for copies of damaged entries");
    let entries: Vec<wire::Entry> = entries.into_iter().map(convert::stored_to_wire).collect();
    let payload_crcs = entries.iter().map(|entry| crc32fast::hash(&entry.payload)).collect();
    FetchEntriesResponse { entries, payload_crcs, committed_index: committed, first_index }
}

/// Whether a group's reads wait for damaged entries to be mended. To openraft a failed read is the end of the group; the
/// group needs only patience: who replicates or applies waits for that one entry, all else goes on.
#[derive(Clone, Debug)]
pub(crate) struct Patience(Arc<watch::Sender<bool>>);

impl Patience {
    /// None yet: a group that can't be started is tried again as a whole.
    pub(crate) fn none() -> Self {
        Self(Arc::new(watch::Sender::new(false)))
    }

    /// The group runs.
    pub(crate) fn begin(&self) {
        self.0.send_replace(true);
    }

    /// The group stops: nothing is waited for any more.
    pub(crate) fn end(&self) {
        self.0.send_replace(false);
    }

    /// Waits for a moment; false when the reader should give up.
    pub(crate) async fn lasts(&self) -> bool {
        let mut runs = self.0.subscribe();
        tokio::time::timeout(READ_AGAIN, runs.wait_for(|runs| !runs)).await.is_err()
    }
}

impl Identity {
    /// Who we are, as peers are told.
    pub(crate) fn hello(&self) -> wire::Hello {
        let (cluster, incarnation) = (self.cluster.clone(), self.incarnation.read().clone());
        wire::Hello { cluster, incarnation, node: self.node.get(), protocol: PROTOCOL, boot: self.boot.get() }
    }
}
