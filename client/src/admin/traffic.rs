//! Gathers the traffic of a cluster. Each node knows only its own traffic, so all nodes are asked at once.

use std::{collections::BTreeSet, time::Duration};

use busbar_proto::{
    Refusal,
    limits::MESSAGE_BYTES_MAX,
    ops::{GetTrafficRequest, GetTrafficResponse, traffic_client::TrafficClient},
};
use futures::{StreamExt as _, stream::FuturesUnordered};

use crate::{
    cluster::{Cluster, address::Address},
    error::{ClientError, TransportError},
};

/// How long the other nodes have once one has responded.
const REACHABLE_WAIT: Duration = Duration::from_millis(1_500);
/// How long to wait for nodes that no responding node is in contact with. The wait is not 0, because the responding
/// nodes may be the ones that are cut off.
const UNREACHABLE_WAIT: Duration = Duration::from_millis(50);

/// What the nodes of a cluster have counted.
///
/// ```no_run
/// # async fn example(client: busbar_client::Client) -> Result<(), busbar_client::ClientError> {
/// let mut request = busbar_client::ops::GetTrafficRequest::default();
/// request.flow = true;
/// let traffic = client.monitoring().traffic(request).await?;
/// for group in traffic.nodes.iter().flat_map(|node| &node.groups) {
///     println!("{} is {} records behind in {}", group.group, group.lag, group.topic);
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct ClusterTraffic {
    /// The responses, by node id. There is at least one.
    pub nodes: Vec<GetTrafficResponse>,
    /// The ids of the nodes that did not respond.
    pub missing: Vec<u64>,
}

/// Asks all nodes, without letting a dead node hold up the result. Each response lists the peers that the node can
/// reach, and only these peers get `REACHABLE_WAIT` to respond. See
/// [`Monitoring::traffic`](crate::Monitoring::traffic).
pub(crate) async fn gather(cluster: &Cluster, request: &GetTrafficRequest) -> Result<ClusterTraffic, ClientError> {
    let start_call = |address: Address| async move { (ask(cluster, &address, request).await, address) };
    let mut asked: BTreeSet<Address> = cluster.members().into_iter().collect();
    let mut calls: FuturesUnordered<_> = asked.iter().cloned().map(start_call).collect();
    let mut pending = asked.clone();
    let mut reachable = BTreeSet::new();
    let mut responses = Vec::<GetTrafficResponse>::new();
    let mut failure = None::<ClientError>;
    let mut deadline = cluster.env.now() + cluster.request_timeout;

    // The loop ends when no call is left, or when a wait times out.
    loop {
        let is_reachable_node_pending = !pending.is_disjoint(&reachable);
        let expects_response = responses.is_empty() || is_reachable_node_pending;
        let until = if expects_response { deadline } else { deadline.min(cluster.env.now() + UNREACHABLE_WAIT) };
        let Ok(Some((outcome, address))) = crate::time::timeout_at(until, calls.next()).await else { break };

        pending.remove(&address);
        match outcome {
            Ok(response) => {
                deadline = deadline.min(cluster.env.now() + REACHABLE_WAIT);
                for peer in reachable_peers(&response) {
                    reachable.insert(peer.clone());

                    // A peer is new if it has joined or moved since the client last listed the nodes.
                    let is_new = asked.insert(peer.clone());
                    if is_new {
                        pending.insert(peer.clone());
                        calls.push(start_call(peer));
                    }
                }
                responses.push(response);
            }
            Err(error) => {
                // A refusal says more than an unreachable node.
                let has_refusal = failure.as_ref().is_some_and(|earlier| earlier.reason().is_some());
                if !has_refusal {
                    failure = Some(error);
                }
            }
        }
    }

    if responses.is_empty() {
        let addresses = asked.into_iter().collect();
        let source = TransportError::timed_out(cluster.request_timeout);
        return Err(failure.unwrap_or(ClientError::Unreachable { addresses, source }));
    }
    Ok(combine(responses))
}

/// The addresses of the other nodes that the responding node is in contact with.
fn reachable_peers(response: &GetTrafficResponse) -> Vec<Address> {
    let peers = response.peers.iter().filter(|peer| peer.reachable && peer.node != response.node);
    peers.filter_map(|peer| peer.address.parse::<Address>().ok()).collect()
}

/// Keeps one response of each node, which may have been asked at two addresses, and lists the peers without one.
fn combine(mut nodes: Vec<GetTrafficResponse>) -> ClusterTraffic {
    nodes.sort_by_key(|response| response.node);
    nodes.dedup_by_key(|response| response.node);

    let mut missing: BTreeSet<u64> = nodes.iter().flat_map(|response| &response.peers).map(|peer| peer.node).collect();
    for response in &nodes {
        missing.remove(&response.node);
    }
    ClusterTraffic { nodes, missing: missing.into_iter().collect() }
}

/// Asks one node. The call bypasses [`Cluster::call_at`], which would make the slowest node the one that the client
/// prefers.
async fn ask(
    cluster: &Cluster,
    address: &Address,
    request: &GetTrafficRequest,
) -> Result<GetTrafficResponse, ClientError> {
    let mut stub = TrafficClient::new(cluster.pool.channel(address)?).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let status = match stub.get_traffic(request.clone()).await {
        Ok(response) => return Ok(response.into_inner()),
        Err(status) => status,
    };

    Err(match Refusal::from_status(&status) {
        Some(refusal) => refusal.into(),
        None => ClientError::Unreachable { addresses: vec![address.clone()], source: TransportError::of(&status) },
    })
}
