//! The interface through which the peer server reaches the layers above Raft.

use busbar_machine::{
    group::queue,
    transaction::{Call, Reply},
};
use busbar_peer::{
    Checkpoint, Cleaned, DescribeUploadsRequest, DescribeUploadsResponse, DescribeUsageResponse, DropFormerRequest,
    FetchEntriesRequest, FetchEntriesResponse, FindFinishedRequest, FinishedOffsets, GetStopStateResponse, JoinRequest,
    JoinResponse, Leaders, PrepareErasureRequest, PrepareErasureResponse, ProbeManifestRequest, ProbeManifestResponse,
    RecordTime, RecordTimes, SurveyRecordsRequest, SurveyRecordsResponse,
};
use busbar_proto::{GroupId, LogIndex, LogPosition, NodeId, Refusal, v1};
use bytes::Bytes;
use futures::future::BoxFuture;

/// Handles the peer messages that are not part of Raft.
pub trait PeerHooks: Send + Sync + 'static {
    /// A node reports which groups it leads.
    fn leaders(&self, node: NodeId, report: Leaders);
    /// A node reports the compaction progress of its replica of a partition.
    fn compaction_progress(&self, node: NodeId, group: GroupId, report: Cleaned);
    /// A node reports its demand for rate limits.
    fn demands(&self, node: NodeId, report: busbar_peer::Demands);
    /// A node forwards a catalog command.
    fn forward(&self, command: Bytes) -> BoxFuture<'static, Result<Bytes, Refusal>>;
    /// A node asks for the catalog's read index.
    fn read_index(&self) -> BoxFuture<'static, Result<LogPosition, Refusal>>;
    /// Whether this node knows that `node` was permanently removed from the cluster.
    fn is_removed(&self, node: NodeId) -> bool;
    /// Whether the disk has free space for records that a leader replicates to this node.
    fn has_disk_space(&self) -> bool;
    /// A new node wants to join.
    fn join(&self, request: JoinRequest) -> BoxFuture<'static, Result<JoinResponse, Refusal>>;
    /// A node that is about to stop asks whether this node is leaving too.
    fn stop_state(&self) -> Result<GetStopStateResponse, Refusal>;
    /// Returns a group's state at the given entry or a later one.
    fn checkpoint(&self, group: GroupId, at: LogIndex) -> BoxFuture<'static, Result<Option<Checkpoint>, Refusal>>;
    /// Returns copies of log entries that are damaged on a peer. The peer is known to belong to this cluster.
    fn entries(&self, request: FetchEntriesRequest) -> BoxFuture<'static, FetchEntriesResponse>;
    /// Drops this node's replica of an earlier membership, at the request of a leader in this cluster.
    fn drop_stale_replica(&self, request: DropFormerRequest) -> BoxFuture<'static, Result<(), Refusal>>;
    /// Describes this node's replicas of one topic or, with an empty id, of all.
    fn describe_replicas(&self, topic_id: &[u8]) -> Result<v1::DescribeReplicasResponse, Refusal>;
    /// Describes this node's replicas that have remote storage, after carrying out any order of a flush.
    fn describe_uploads(&self, request: &DescribeUploadsRequest) -> Result<DescribeUploadsResponse, Refusal>;
    /// Reads the timestamps of records in this node's replicas.
    fn read_record_times(&self, records: Vec<RecordTime>) -> BoxFuture<'static, Result<RecordTimes, Refusal>>;
    /// Measures this node's disk and replicas.
    fn describe_usage(&self) -> BoxFuture<'static, Result<DescribeUsageResponse, Refusal>>;
    /// Looks for a leader's manifest in this node's bucket.
    fn probe_manifest(
        &self,
        request: ProbeManifestRequest,
    ) -> BoxFuture<'static, Result<ProbeManifestResponse, Refusal>>;
    /// Finds the records in this node's replicas that a change of their topic would reach.
    fn survey_records(
        &self,
        request: SurveyRecordsRequest,
    ) -> BoxFuture<'static, Result<SurveyRecordsResponse, Refusal>>;
    /// Takes one step of an erasure's request, in the partitions that this node leads.
    fn prepare_erasure(
        &self,
        request: PrepareErasureRequest,
    ) -> BoxFuture<'static, Result<PrepareErasureResponse, Refusal>>;
    /// Lists the consumer groups of the shards that this node leads.
    fn list_groups(&self) -> Result<v1::ListGroupsResponse, Refusal>;
    /// Describes a consumer group whose shard this node leads.
    fn describe_group(&self, group: String) -> BoxFuture<'static, Result<v1::DescribeGroupResponse, Refusal>>;
    /// Says how far a group whose shard this node leads has finished some partitions.
    fn find_finished(&self, request: FindFinishedRequest) -> BoxFuture<'static, Result<FinishedOffsets, Refusal>>;
    /// Sets the offsets of a consumer group whose shard this node leads.
    fn reset_group(&self, request: v1::ResetGroupRequest) -> BoxFuture<'static, Result<(), Refusal>>;
    /// Serves a call about transactions as the leader of their shard or of participants.
    fn transact(&self, call: Call) -> BoxFuture<'static, Result<Reply, Refusal>>;
    /// Serves a call about a queue as the leader of its shard or of a partition.
    fn call_queue(&self, call: queue::Call) -> BoxFuture<'static, Result<queue::Reply, Refusal>>;
    /// Deletes a consumer group whose shard this node leads.
    fn delete_group(&self, group: String) -> BoxFuture<'static, Result<(), Refusal>>;
}
