//! The client for the unary calls between nodes, such as forwarding a catalog command, joining, and
//! collecting replica states for `describe`. A call fails when it makes no progress. Connections are opened on demand
//! and cached.

use std::{
    collections::BTreeMap,
    error::Error as _,
    io,
    sync::{Arc, OnceLock},
    time::Duration,
};

use busbar_env::{Net, net::Stream};
use busbar_machine::{
    group::queue,
    transaction::{Call, Reply},
};
use busbar_macros::boxed;
use busbar_peer::{
    CallQueueRequest, Checkpoint, DescribeReplicasCall, DescribeSeedRequest, DescribeSeedResponse,
    DescribeUploadsRequest, DescribeUploadsResponse, DescribeUsageRequest, DescribeUsageResponse, DropFormerRequest,
    FetchCheckpointRequest, FetchEntriesRequest, FetchEntriesResponse, FindFinishedRequest, FinishedOffsets,
    ForwardCommandRequest, GetStopStateRequest, GetStopStateResponse, GroupCall, Hello, JoinRequest, JoinResponse,
    ListGroupsCall, LocateRequest, LocateResponse, PrepareErasureRequest, PrepareErasureResponse, ProbeManifestRequest,
    ProbeManifestResponse, ReadIndexRequest, ReadRecordTimesRequest, RecordTime, RecordTimes, ResetGroupCall,
    SurveyRecordsRequest, SurveyRecordsResponse, TransactRequest, peer_client::PeerClient, seed_client::SeedClient,
};
use busbar_proto::{
    GroupId, LogIndex, LogPosition, NodeId, Reason, Refusal,
    limits::{BATCH_MESSAGE_BYTES_MAX, MESSAGE_BYTES_MAX},
    v1::{DescribeGroupResponse, DescribeReplicasResponse, ListGroupsResponse, ResetGroupRequest},
};
use bytes::Bytes;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tonic::{
    ConnectError, Response, Status,
    codegen::{Service, http::Uri},
    transport::Endpoint,
};

use super::{
    call_progress::ProgressChannel, checkpoint_chunks::Assembly, identity::Identity, link::CONNECT_TIMEOUT_MIN,
};

/// How long a call may make no progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The bytes of requests that may wait in a socket. A larger buffer would hide their progress, and delay pings.
const UNSENT_BYTES_MAX: u32 = 128 << 10;
/// A search for peers waits for its slowest call, and a new cluster's bootstrap waits for a search.
const LOCATE_TIMEOUT: Duration = Duration::from_secs(1);
/// The ping interval during a call, and the time to respond to a ping. Without pings, the connection to a machine that
/// has vanished would be kept for many minutes, although its name may resolve to another machine by then.
const KEEP_ALIVE: Duration = Duration::from_secs(4);

/// Makes calls to other nodes.
#[derive(Debug)]
pub struct RpcClient {
    connect_timeout: Duration,
    net: Arc<dyn Net>,
    /// This node's identity. It is not known yet when the node joins.
    identity: OnceLock<Arc<Identity>>,
    channels: Mutex<BTreeMap<(Purpose, String), ProgressChannel>>,
}

/// Each purpose has its own connection to a peer, because a connection has a limited number of streams. So clients
/// can't delay the cluster's own calls, and descriptions of groups can't use up the streams that they wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Purpose {
    Cluster,
    Replicas,
    Groups,
    Transactions,
    /// Transaction markers, for which the calls of `Transactions` may wait.
    Markers,
    /// The calls that leases wait for.
    Queues,
    /// Heartbeats and descriptions, which clients cause.
    QueueWorkers,
    /// Calls to a queue's partitions. Descriptions wait for some of these calls, and dead letters are large.
    QueuePartitions,
}

/// A node that is called for a client's request.
#[derive(Clone, Debug)]
pub struct Callee {
    /// No other node handles the call, even if it has this address now.
    pub node: NodeId,
    /// The address of its peer port.
    pub peer_address: String,
}

impl Callee {
    async fn call<T>(&self, call: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, Refusal> {
        call.await.map(Response::into_inner).map_err(|status| refusal(&self.peer_address, &status))
    }

    /// Limits a call that changes nothing to `limit`.
    async fn call_within<T>(
        &self,
        limit: Duration,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, Refusal> {
        let late = || Refusal::new(Reason::NoLeader, format!("node {} did not respond in time", self.node));
        tokio::time::timeout(limit, self.call(call)).await.unwrap_or_else(|_| Err(late()))
    }
}

pub(super) fn refusal(address: &str, status: &Status) -> Refusal {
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

/// Awaits a call to whichever node is at `address`, for up to `limit`.
async fn ask_within<T>(
    address: &str,
    limit: Duration,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, Refusal> {
    let response = tokio::time::timeout(limit, call).await;
    let response = response.unwrap_or_else(|_| Err(Status::deadline_exceeded("timed out")));
    response.map(Response::into_inner).map_err(|status| refusal(address, &status))
}

/// Fetches a checkpoint that is too large for one response.
async fn fetch_in_chunks(
    mut client: PeerClient<ProgressChannel>,
    request: FetchCheckpointRequest,
) -> Result<Option<Checkpoint>, Status> {
    let mut chunks = client.fetch_checkpoint_chunks(request).await?.into_inner();
    let mut assembly = Assembly::default();
    while let Some(chunk) = chunks.message().await? {
        if let Some(checkpoint) = assembly.add(&chunk).map_err(Status::data_loss)? {
            return Ok(Some(checkpoint));
        }
    }
    Ok(None)
}

/// Connects gRPC to `address` through the node's network.
pub(crate) fn connector(
    net: &Arc<dyn Net>,
    address: &str,
) -> impl Service<Uri, Response = TokioIo<Stream>, Error = io::Error, Future: Send> + Send + 'static {
    let net = net.clone();
    let address = address.to_owned();
    tower::service_fn(move |_: Uri| {
        let dialed = net.dial(&address);
        async {
            let mut stream = dialed.await?;
            stream.limit_unsent(UNSENT_BYTES_MAX);
            io::Result::Ok(TokioIo::new(stream))
        }
    })
}

impl RpcClient {
    /// Creates a client without connections.
    pub fn new(net: Arc<dyn Net>) -> Self {
        Self { net, identity: OnceLock::new(), channels: Mutex::default(), connect_timeout: CONNECT_TIMEOUT_MIN }
    }

    /// Allows `reply_timeout` for connecting, if that is longer than the default.
    pub fn with_reply_timeout(self, reply_timeout: Duration) -> Self {
        Self { connect_timeout: reply_timeout.max(CONNECT_TIMEOUT_MIN), ..self }
    }

    /// Sets the identity that later calls send to the peers.
    pub fn set_identity(&self, identity: Arc<Identity>) {
        // It is set once, when the node starts.
        drop(self.identity.set(identity));
    }

    /// How this node introduces itself in a request.
    pub fn hello(&self) -> Option<Hello> {
        self.identity.get().map(|identity| identity.hello())
    }

    fn hello_to(&self, callee: &Callee) -> Option<Hello> {
        self.hello().map(|hello| Hello { to_node: callee.node.get(), ..hello })
    }

    fn peer(&self, purpose: Purpose, address: &str) -> Result<PeerClient<ProgressChannel>, Refusal> {
        self.peer_within(purpose, address, STALL_TIMEOUT)
    }

    pub(super) fn peer_within(
        &self,
        purpose: Purpose,
        address: &str,
        stall_timeout: Duration,
    ) -> Result<PeerClient<ProgressChannel>, Refusal> {
        let channel = ProgressChannel { stall_timeout, ..self.channel(purpose, address)? };
        Ok(PeerClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX))
    }

    fn channel(&self, purpose: Purpose, address: &str) -> Result<ProgressChannel, Refusal> {
        let key = (purpose, address.to_owned());
        if let Some(channel) = self.channels.lock().get(&key) {
            return Ok(channel.clone());
        }
        let channel = self.new_channel(address)?;
        self.channels.lock().insert(key, channel.clone());
        Ok(channel)
    }

    fn new_channel(&self, address: &str) -> Result<ProgressChannel, Refusal> {
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .map_err(|error| {
                Refusal::new(Reason::InvalidArgument, format!("{address:?} is not a host:port address: {error}"))
            })?
            .connect_timeout(self.connect_timeout)
            .http2_keep_alive_interval(KEEP_ALIVE)
            .keep_alive_timeout(KEEP_ALIVE);
        let channel = endpoint.connect_with_connector_lazy(connector(&self.net, address));
        Ok(ProgressChannel { channel, stall_timeout: STALL_TIMEOUT })
    }

    /// Asks which node is at `peer_address`, and where its peers are. Each call has a connection of its own, because
    /// the name may resolve to another node than before.
    #[boxed]
    pub async fn locate(&self, peer_address: &str, hello: Hello) -> Result<LocateResponse, Refusal> {
        let mut client = PeerClient::new(self.new_channel(peer_address)?);
        ask_within(peer_address, LOCATE_TIMEOUT, client.locate(LocateRequest { hello: Some(hello) })).await
    }

    /// Asks the node at `peer_address` what it knows of a cluster. Like [`Self::locate`], it uses a new connection.
    #[boxed]
    pub async fn describe_seed(&self, peer_address: &str) -> Result<DescribeSeedResponse, Refusal> {
        let mut client = SeedClient::new(self.new_channel(peer_address)?);
        ask_within(peer_address, self.connect_timeout, client.describe_seed(DescribeSeedRequest {})).await
    }

    /// Asks whether `callee` is leaving.
    #[boxed]
    pub async fn stop_state(&self, callee: &Callee) -> Result<GetStopStateResponse, Refusal> {
        let mut client = self.peer(Purpose::Cluster, &callee.peer_address)?;
        let request = GetStopStateRequest { hello: self.hello_to(callee) };
        callee.call_within(self.connect_timeout, client.get_stop_state(request)).await
    }

    /// Forwards a catalog command to the node at `peer_address`, which must lead the catalog. Returns the encoded
    /// outcome.
    #[boxed]
    pub async fn forward(&self, peer_address: &str, command: Bytes) -> Result<Bytes, Refusal> {
        let mut client = self.peer(Purpose::Cluster, peer_address)?;
        let response = client.forward_command(ForwardCommandRequest { command, hello: self.hello() }).await;
        response.map(|done| done.into_inner().outcome).map_err(|status| refusal(peer_address, &status))
    }

    /// Asks the catalog's leader at `peer_address` for its read index.
    #[boxed]
    pub async fn read_index(&self, peer_address: &str) -> Result<LogPosition, Refusal> {
        let mut client = self.peer(Purpose::Cluster, peer_address)?;
        let response = client.read_index(ReadIndexRequest { hello: self.hello() }).await;
        let at = response.map_err(|status| refusal(peer_address, &status))?.into_inner();
        Ok(LogPosition::new(at.term, at.index))
    }

    /// Makes a call about transactions to the node at `peer_address`.
    #[boxed]
    pub async fn transact(&self, peer_address: &str, call: &Call) -> Result<Reply, Refusal> {
        let purpose = if matches!(call, Call::Mark { .. }) { Purpose::Markers } else { Purpose::Transactions };
        let mut client = self.peer(purpose, peer_address)?;
        let response = client.transact(TransactRequest { hello: self.hello(), call: call.encode() }).await;
        let reply = response.map_err(|status| refusal(peer_address, &status))?.into_inner().reply;
        Reply::decode(&reply).map_err(|error| Refusal::new(Reason::Internal, error.to_string()))
    }

    /// Makes a call about a queue to the node at `peer_address`. The call fails after `stall_timeout` without progress.
    #[boxed]
    pub async fn call_queue(
        &self,
        peer_address: &str,
        call: &queue::Call,
        stall_timeout: Duration,
    ) -> Result<queue::Reply, Refusal> {
        use queue::Call::{
            Change, Claim, Describe, Heartbeat, Inspect, Isolate, Publish, ReadIndex, ReportCanary, Resume, Status,
            TakeTurn, Update, WorkerKinds,
        };
        let purpose = match call {
            Claim { .. } | Resume { .. } | Update { .. } | Isolate { .. } | TakeTurn { .. } => Purpose::Queues,
            Change(_) | Heartbeat { .. } | ReportCanary { .. } | Describe(_) | ReadIndex(_) => Purpose::QueueWorkers,
            Status { .. } | Inspect { .. } | WorkerKinds { .. } | Publish { .. } => Purpose::QueuePartitions,
        };
        let mut client = self.peer_within(purpose, peer_address, stall_timeout)?;
        let response = client.call_queue(CallQueueRequest { hello: self.hello(), call: call.encode() }).await;
        let reply = response.map_err(|status| refusal(peer_address, &status))?.into_inner().reply;
        queue::Reply::decode(&reply).map_err(|error| Refusal::new(Reason::Internal, error.to_string()))
    }

    /// Asks the node at `peer_address` to add this node to the cluster.
    #[boxed]
    pub async fn join(&self, peer_address: &str, request: JoinRequest) -> Result<JoinResponse, Refusal> {
        let mut client = self.peer(Purpose::Cluster, peer_address)?;
        client.join(request).await.map(Response::into_inner).map_err(|status| refusal(peer_address, &status))
    }

    /// Fetches a group's state from the node at `peer_address`, at entry `from` or the earliest later entry that it can
    /// provide.
    #[boxed]
    pub async fn fetch_checkpoint(
        &self,
        peer_address: &str,
        group: GroupId,
        from: LogIndex,
    ) -> Result<Option<Checkpoint>, Refusal> {
        let mut client = self.peer(Purpose::Cluster, peer_address)?;
        let request = FetchCheckpointRequest { group: group.get(), from_index: from.get(), hello: self.hello() };
        let response = match client.fetch_checkpoint(request.clone()).await.map(Response::into_inner) {
            Ok(response) if response.is_too_large => fetch_in_chunks(client, request).await,
            response => response.map(|response| response.checkpoint),
        };
        response.map_err(|status| refusal(peer_address, &status))
    }

    /// Fetches copies of log entries that are damaged here from the node at `peer_address`.
    #[boxed]
    pub async fn fetch_entries(
        &self,
        peer_address: &str,
        request: FetchEntriesRequest,
    ) -> Result<FetchEntriesResponse, Refusal> {
        let mut client = self.peer(Purpose::Cluster, peer_address)?.max_decoding_message_size(BATCH_MESSAGE_BYTES_MAX);
        let response = client.fetch_entries(request).await;
        response.map(Response::into_inner).map_err(|status| refusal(peer_address, &status))
    }

    /// Asks the node at `peer_address` to drop its replica of an earlier membership.
    pub async fn drop_stale_replica(&self, peer_address: &str, request: DropFormerRequest) -> Result<(), Refusal> {
        let mut client = self.peer(Purpose::Cluster, peer_address)?;
        client.drop_former(request).await.map(drop).map_err(|status| refusal(peer_address, &status))
    }

    /// Describes the replicas on `callee`: those of one topic or, with an empty id, all.
    #[boxed]
    pub async fn describe_replicas(
        &self,
        callee: &Callee,
        topic_id: Bytes,
        limit: Duration,
    ) -> Result<DescribeReplicasResponse, Refusal> {
        let mut client = self.peer(Purpose::Replicas, &callee.peer_address)?;
        let call = DescribeReplicasCall { hello: self.hello_to(callee), topic_id };
        callee.call_within(limit, client.describe_replicas(call)).await
    }

    /// Describes the replicas with remote storage on `callee`.
    #[boxed]
    pub async fn describe_uploads(
        &self,
        callee: &Callee,
        request: DescribeUploadsRequest,
        limit: Duration,
    ) -> Result<DescribeUploadsResponse, Refusal> {
        let mut client = self.peer(Purpose::Replicas, &callee.peer_address)?;
        let request = DescribeUploadsRequest { hello: self.hello_to(callee), ..request };
        callee.call_within(limit, client.describe_uploads(request)).await
    }

    /// Reads the timestamps of records in the replicas of `callee`.
    #[boxed]
    pub async fn read_record_times(
        &self,
        callee: &Callee,
        records: Vec<RecordTime>,
        limit: Duration,
    ) -> Result<RecordTimes, Refusal> {
        let mut client = self.peer(Purpose::Replicas, &callee.peer_address)?;
        let request = ReadRecordTimesRequest { hello: self.hello_to(callee), records };
        callee.call_within(limit, client.read_record_times(request)).await
    }

    /// Measures the disk and the replicas of `callee`.
    #[boxed]
    pub async fn describe_usage(&self, callee: &Callee, limit: Duration) -> Result<DescribeUsageResponse, Refusal> {
        let mut client = self.peer(Purpose::Replicas, &callee.peer_address)?;
        let request = DescribeUsageRequest { hello: self.hello_to(callee) };
        callee.call_within(limit, client.describe_usage(request)).await
    }

    /// Has `callee` look for a manifest in its bucket.
    #[boxed]
    pub async fn probe_manifest(
        &self,
        callee: &Callee,
        request: ProbeManifestRequest,
        limit: Duration,
    ) -> Result<ProbeManifestResponse, Refusal> {
        let mut client = self.peer(Purpose::Replicas, &callee.peer_address)?;
        let request = ProbeManifestRequest { hello: self.hello_to(callee), ..request };
        callee.call_within(limit, client.probe_manifest(request)).await
    }

    /// Finds the records in the replicas of `callee` that a change of their topic would reach.
    #[boxed]
    pub async fn survey_records(
        &self,
        callee: &Callee,
        request: SurveyRecordsRequest,
        limit: Duration,
    ) -> Result<SurveyRecordsResponse, Refusal> {
        let mut client = self.peer(Purpose::Replicas, &callee.peer_address)?;
        let request = SurveyRecordsRequest { hello: self.hello_to(callee), ..request };
        callee.call_within(limit, client.survey_records(request)).await
    }

    /// Has `callee` take one step of an erasure's request.
    #[boxed]
    pub async fn prepare_erasure(
        &self,
        callee: &Callee,
        request: PrepareErasureRequest,
        limit: Duration,
    ) -> Result<PrepareErasureResponse, Refusal> {
        let mut client = self.peer(Purpose::Replicas, &callee.peer_address)?;
        let request = PrepareErasureRequest { hello: self.hello_to(callee), ..request };
        callee.call_within(limit, client.prepare_erasure(request)).await
    }

    /// Lists the consumer groups of the shards that `callee` leads.
    #[boxed]
    pub async fn list_groups(&self, callee: &Callee, limit: Duration) -> Result<ListGroupsResponse, Refusal> {
        let client = self.peer(Purpose::Groups, &callee.peer_address)?;
        let mut client = client.max_decoding_message_size(BATCH_MESSAGE_BYTES_MAX);
        callee.call_within(limit, client.list_groups(ListGroupsCall { hello: self.hello_to(callee) })).await
    }

    /// Describes a consumer group whose shard `callee` leads.
    #[boxed]
    pub async fn describe_group(&self, callee: &Callee, group: String) -> Result<DescribeGroupResponse, Refusal> {
        let mut client = self.peer(Purpose::Groups, &callee.peer_address)?;
        callee.call(client.describe_group(GroupCall { hello: self.hello_to(callee), group })).await
    }

    /// Asks how far a group whose shard `callee` leads has finished some partitions.
    #[boxed]
    pub async fn find_finished(
        &self,
        callee: &Callee,
        request: FindFinishedRequest,
    ) -> Result<FinishedOffsets, Refusal> {
        let mut client = self.peer(Purpose::Groups, &callee.peer_address)?;
        callee.call(client.find_finished(FindFinishedRequest { hello: self.hello_to(callee), ..request })).await
    }

    /// Sets the offsets of a consumer group whose shard `callee` leads.
    #[boxed]
    pub async fn reset_group(&self, callee: &Callee, request: ResetGroupRequest) -> Result<(), Refusal> {
        let mut client = self.peer(Purpose::Groups, &callee.peer_address)?;
        let call = ResetGroupCall { hello: self.hello_to(callee), request: Some(request) };
        callee.call(client.reset_group(call)).await.map(drop)
    }

    /// Deletes a consumer group whose shard `callee` leads.
    #[boxed]
    pub async fn delete_group(&self, callee: &Callee, group: String) -> Result<(), Refusal> {
        let mut client = self.peer(Purpose::Groups, &callee.peer_address)?;
        callee.call(client.delete_group(GroupCall { hello: self.hello_to(callee), group })).await.map(drop)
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
