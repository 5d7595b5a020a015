//! The client for the infrequent unary calls between nodes, such as forwarding a catalog command, joining, and
//! collecting replica states for `describe`. Each call has a deadline. Connections are opened on demand and cached.

use std::{
    collections::BTreeMap,
    error::Error as _,
    io,
    sync::{Arc, OnceLock},
    time::Duration,
};

use busbar_peer::{
    Checkpoint, DropFormerRequest, FetchCheckpointRequest, FetchEntriesRequest, FetchEntriesResponse,
    ForwardCommandRequest, Hello, JoinRequest, JoinResponse, LocateRequest, LocateResponse, peer_client::PeerClient,
};
use busbar_proto::{
    GroupId, LogIndex, NodeId, Reason, Refusal, headers,
    v1::{
        DeleteGroupRequest, DescribeGroupRequest, DescribeGroupResponse, DescribeReplicasRequest,
        DescribeReplicasResponse, ListGroupsRequest, ListGroupsResponse, ResetGroupRequest, admin_client::AdminClient,
        groups_client::GroupsClient,
    },
};
use bytes::Bytes;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tonic::{
    ConnectError, Status,
    codegen::{Service, http::Uri},
    transport::{Channel, Endpoint},
};

use super::identity::Identity;
use crate::env::{Net, net::Stream};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// A search for peers waits for its slowest call, and a new cluster's bootstrap waits for a search.
const LOCATE_TIMEOUT: Duration = Duration::from_secs(1);
/// The ping interval during a call, and the time to respond to a ping. Without pings, the connection to a machine that
/// has vanished would be kept for many minutes, although its name may resolve to another machine by then.
const KEEP_ALIVE: Duration = Duration::from_secs(4);

/// Makes calls to other nodes.
#[derive(Debug)]
pub struct RpcClient {
    net: Arc<dyn Net>,
    /// This node's identity. It is not known yet when the node joins.
    identity: OnceLock<Arc<Identity>>,
    channels: Mutex<BTreeMap<String, Channel>>,
}

fn refusal(address: &str, status: &Status) -> Refusal {
    Refusal::from_status(status).unwrap_or_else(|| {
        let message = format!("the node at {address} did not respond: {}", status.message());
        // A node that was reached may have executed the request, with only the response lost.
        let reason = if was_reached(status) { Reason::OutcomeUnknown } else { Reason::NoLeader };
        Refusal::new(reason, message).retry_after(Duration::from_millis(100))
    })
}

fn was_reached(status: &Status) -> bool {
    let mut cause = status.source();
    while let Some(error) = cause {
        if error.is::<ConnectError>() {
            return false;
        }
        cause = error.source();
    }
    true
}

/// Connects gRPC to `address` through the node's network.
pub(crate) fn connector(
    net: &Arc<dyn Net>,
    address: &str,
) -> impl Service<Uri, Response = TokioIo<Stream>, Error = io::Error, Future: Send> + Send + 'static {
    let (net, address) = (net.clone(), address.to_owned());
    tower::service_fn(move |_: Uri| {
        let dialed = net.dial(&address);
        async { dialed.await.map(TokioIo::new) }
    })
}

impl RpcClient {
    /// Creates a client without connections.
    pub fn new(net: Arc<dyn Net>) -> Self {
        Self { net, identity: OnceLock::new(), channels: Mutex::default() }
    }

    /// Sets the identity that later calls send to the peers.
    pub fn set_identity(&self, identity: Arc<Identity>) {
        // It is set once, when the node starts.
        drop(self.identity.set(identity));
    }

    fn hello(&self) -> Option<Hello> {
        self.identity.get().map(|identity| identity.hello())
    }

    /// A request for a client port, which only this cluster and, if given, only `node` may handle.
    fn request<T>(&self, message: T, node: Option<NodeId>) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        if let Some(cluster_id) = self.identity.get().and_then(|identity| identity.cluster_id()?.parse().ok()) {
            request.metadata_mut().insert(headers::CLUSTER_ID, cluster_id);
        }
        if let Some(node) = node {
            request.metadata_mut().insert(headers::NODE_ID, node.get().into());
        }
        request
    }

    fn channel(&self, address: &str) -> Result<Channel, Refusal> {
        if let Some(channel) = self.channels.lock().get(address) {
            return Ok(channel.clone());
        }
        let channel = self.new_channel(address)?;
        self.channels.lock().insert(address.to_owned(), channel.clone());
        Ok(channel)
    }

    fn new_channel(&self, address: &str) -> Result<Channel, Refusal> {
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .map_err(|error| {
                Refusal::new(Reason::InvalidArgument, format!("{address:?} is not a host:port address: {error}"))
            })?
            .connect_timeout(CONNECT_TIMEOUT)
            .http2_keep_alive_interval(KEEP_ALIVE)
            .keep_alive_timeout(KEEP_ALIVE)
            .timeout(CALL_TIMEOUT);
        Ok(endpoint.connect_with_connector_lazy(connector(&self.net, address)))
    }

    /// Asks which node is at `peer_address`, and where its peers are. Each call has a connection of its own, because
    /// the name may resolve to another node than before.
    pub(crate) async fn locate(&self, peer_address: &str, hello: Hello) -> Result<LocateResponse, Refusal> {
        let mut client = PeerClient::new(self.new_channel(peer_address)?);
        let response = tokio::time::timeout(LOCATE_TIMEOUT, client.locate(LocateRequest { hello: Some(hello) })).await;
        let response = response.unwrap_or_else(|_| Err(Status::deadline_exceeded("timed out")));
        response.map(tonic::Response::into_inner).map_err(|status| refusal(peer_address, &status))
    }

    /// Forwards a catalog command to the node at `peer_address`, which must lead the catalog. Returns the encoded
    /// outcome.
    pub async fn forward(&self, peer_address: &str, command: Bytes) -> Result<Bytes, Refusal> {
        let mut client = PeerClient::new(self.channel(peer_address)?);
        let response = client.forward_command(ForwardCommandRequest { command, hello: self.hello() }).await;
        response.map(|done| done.into_inner().outcome).map_err(|status| refusal(peer_address, &status))
    }

    /// Asks the node at `peer_address` to add this node to the cluster.
    pub async fn join(&self, peer_address: &str, request: JoinRequest) -> Result<JoinResponse, Refusal> {
        let mut client = PeerClient::new(self.channel(peer_address)?);
        client.join(request).await.map(tonic::Response::into_inner).map_err(|status| refusal(peer_address, &status))
    }

    /// Fetches a group's state from the node at `peer_address`, at entry `from` or the earliest later entry that it can
    /// provide.
    pub async fn fetch_checkpoint(
        &self,
        peer_address: &str,
        group: GroupId,
        from: LogIndex,
    ) -> Result<Option<Checkpoint>, Refusal> {
        let mut client = PeerClient::new(self.channel(peer_address)?)
            .max_decoding_message_size(busbar_proto::limits::MESSAGE_BYTES_MAX);
        let request = FetchCheckpointRequest { group: group.get(), from_index: from.get(), hello: self.hello() };
        let response = client.fetch_checkpoint(request).await;
        response.map(|done| done.into_inner().checkpoint).map_err(|status| refusal(peer_address, &status))
    }

    /// Fetches copies of log entries that are damaged here from the node at `peer_address`.
    pub async fn fetch_entries(
        &self,
        peer_address: &str,
        request: FetchEntriesRequest,
    ) -> Result<FetchEntriesResponse, Refusal> {
        let mut client = PeerClient::new(self.channel(peer_address)?)
            .max_decoding_message_size(busbar_proto::limits::MESSAGE_BYTES_MAX);
        let response = client.fetch_entries(request).await;
        response.map(tonic::Response::into_inner).map_err(|status| refusal(peer_address, &status))
    }

    /// Asks the node at `peer_address` to drop its replica of an earlier membership.
    pub async fn drop_stale_replica(&self, peer_address: &str, request: DropFormerRequest) -> Result<(), Refusal> {
        let mut client = PeerClient::new(self.channel(peer_address)?);
        client.drop_former(request).await.map(drop).map_err(|status| refusal(peer_address, &status))
    }

    /// Describes the replicas on `node`, which must be at this client address.
    pub async fn describe_replicas(
        &self,
        node: NodeId,
        address: &str,
        topic_id: Bytes,
        limit: Duration,
    ) -> Result<DescribeReplicasResponse, Refusal> {
        let mut client =
            AdminClient::new(self.channel(address)?).max_decoding_message_size(busbar_proto::limits::MESSAGE_BYTES_MAX);
        let mut request = self.request(DescribeReplicasRequest { topic_id }, Some(node));
        request.set_timeout(limit);
        let response = tokio::time::timeout(limit, client.describe_replicas(request)).await;
        match response {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) => Err(refusal(address, &status)),
            Err(_) => Err(Refusal::new(Reason::NoLeader, format!("the node at {address} did not respond in time"))),
        }
    }

    fn groups(&self, address: &str) -> Result<GroupsClient<Channel>, Refusal> {
        let client = GroupsClient::new(self.channel(address)?);
        Ok(client
            .max_decoding_message_size(busbar_proto::limits::MESSAGE_BYTES_MAX)
            .max_encoding_message_size(busbar_proto::limits::MESSAGE_BYTES_MAX))
    }

    /// Lists the consumer groups of the shards that the node at this client address leads.
    pub async fn list_groups(&self, address: &str, limit: Duration) -> Result<ListGroupsResponse, Refusal> {
        let mut request = self.request(ListGroupsRequest { direct: true }, None);
        request.set_timeout(limit);
        let mut client = self.groups(address)?;
        match tokio::time::timeout(limit, client.list_groups(request)).await {
            Ok(response) => response.map(tonic::Response::into_inner).map_err(|status| refusal(address, &status)),
            Err(_) => Err(Refusal::new(Reason::NoLeader, format!("the node at {address} did not respond in time"))),
        }
    }

    /// Describes a consumer group. The node at this client address must lead its shard.
    pub async fn describe_group(&self, address: &str, group: String) -> Result<DescribeGroupResponse, Refusal> {
        let request = self.request(DescribeGroupRequest { group, direct: true }, None);
        let response = self.groups(address)?.describe_group(request).await;
        response.map(tonic::Response::into_inner).map_err(|status| refusal(address, &status))
    }

    /// Sets a consumer group's offsets at the node at this client address, which must lead its shard.
    pub async fn reset_group(&self, address: &str, request: ResetGroupRequest) -> Result<(), Refusal> {
        let request = self.request(ResetGroupRequest { direct: true, ..request }, None);
        let response = self.groups(address)?.reset_group(request).await;
        response.map(drop).map_err(|status| refusal(address, &status))
    }

    /// Deletes a consumer group at the node at this client address, which must lead its shard.
    pub async fn delete_group(&self, address: &str, group: String) -> Result<(), Refusal> {
        let request = self.request(DeleteGroupRequest { group, direct: true }, None);
        let response = self.groups(address)?.delete_group(request).await;
        response.map(drop).map_err(|status| refusal(address, &status))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Otherwise a catalog command would be reported as certainly not applied, although the leader applied it and was
    /// killed before it responded.
    #[test]
    fn the_outcome_is_unknown_if_the_node_was_reached() {
        let interrupted = Status::from_error("connection reset".into());
        let unreachable = Status::from_error(Box::new(ConnectError("connection refused".into())));
        for (status, certain) in [(interrupted, false), (unreachable, true)] {
            let reason = refusal("a:1", &status).reason;
            assert_eq!((reason.is_retryable(), reason.has_no_side_effects()), (true, certain), "{status}");
        }
    }
}
