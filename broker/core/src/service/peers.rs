//! Requests from other nodes, except Raft's own: forwarded catalog commands, joins, reports, repair data, and the
//! parts of clients' requests that only this node can handle.
//!
//! Nothing is authorized or audited here: peers are trusted, and the node that a client called has done both.

use std::{sync::Arc, time::Duration};

use busbar_machine::{
    group::queue,
    transaction::{Call, Reply},
};
use busbar_peer::{
    Checkpoint, Cleaned, DescribeUploadsRequest, DescribeUploadsResponse, DescribeUsageResponse, DropFormerRequest,
    FetchEntriesRequest, FetchEntriesResponse, FindFinishedRequest, FinishedOffsets, GetStopStateResponse, JoinRequest,
    JoinResponse, Leaders as LeaderReport, PrepareErasureRequest, PrepareErasureResponse, ProbeManifestRequest,
    ProbeManifestResponse, RecordTime, RecordTimes, SurveyQuestion, SurveyRecordsRequest, SurveyRecordsResponse,
};
use busbar_proto::{GroupId, LogIndex, LogPosition, NodeId, Reason, Refusal, TopicId, v1};
use busbar_storage::LogEngine;
use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::sync::OnceCell;

use super::{
    erasure,
    groups::{
        admin::{LedGroups, ResetOffsets},
        record_times,
    },
    join::join,
    loss::survey,
    queues, replica_states, trash, validate,
};
use crate::{
    cluster::{LocalNode, finished, flush, read_barrier, usage},
    controller::{
        cluster::quotas, remote::shared_bucket, replicas::stale_replica, retention::tombstones, transactions,
    },
    raft::{network::PeerHooks, recovery::repair},
};

/// Handles requests from peers. The peer listener starts before the rest of the node, so until [`PeerHandler::attach`]
/// only the log is served, and other requests get a retryable error.
pub struct PeerHandler {
    local: Arc<OnceCell<Arc<LocalNode>>>,
    engine: LogEngine,
}

impl PeerHandler {
    /// A handler that is not attached yet.
    pub fn new(engine: LogEngine) -> Self {
        Self { local: Arc::default(), engine }
    }

    /// Starts to serve all requests.
    pub fn attach(&self, local: Arc<LocalNode>) {
        // Set once, during the node's start.
        drop(self.local.set(local));
    }
}

fn attached(cell: &OnceCell<Arc<LocalNode>>) -> Result<Arc<LocalNode>, Refusal> {
    let starting = || Refusal::new(Reason::NoLeader, "the node is starting").retry_after(Duration::from_millis(100));
    cell.get().cloned().ok_or_else(starting)
}

/// The node, if it serves clients. Otherwise its state can't be trusted, because it may have lost its data directory.
/// Peers then get the same refusal as clients.
fn serving(cell: &OnceCell<Arc<LocalNode>>) -> Result<Arc<LocalNode>, Refusal> {
    let local = attached(cell)?;
    match local.refusal_to_serve() {
        Some(reason) => Err(Refusal::new(Reason::ShuttingDown, reason)),
        None => Ok(local),
    }
}

/// Like [`serving`], for the status, which works below the floor too.
fn started(cell: &OnceCell<Arc<LocalNode>>) -> Result<Arc<LocalNode>, Refusal> {
    let local = attached(cell)?;
    local.serving.refusal().map_or(Ok(local), |reason| Err(Refusal::new(Reason::ShuttingDown, reason)))
}

fn topic_id(bytes: &[u8]) -> Result<TopicId, Refusal> {
    let invalid = || Refusal::new(Reason::InvalidArgument, format!("a topic id has 16 bytes, not {}", bytes.len()));
    TopicId::from_slice(bytes).ok_or_else(invalid)
}

impl PeerHooks for PeerHandler {
    fn leaders(&self, node: NodeId, report: LeaderReport) {
        if let Some(local) = self.local.get() {
            let now = local.clock.now();
            // Record the disk state first: a node may receive leaderships as soon as it counts as alive.
            local.leaders.record_disk_state(node, now, report.disk_full);
            local.leaders.receive(node, now, report);
        }
    }

    fn compaction_progress(&self, node: NodeId, group: GroupId, report: Cleaned) {
        if let Some(local) = self.local.get() {
            tombstones::receive_report(local, node, group, report);
        }
    }

    fn demands(&self, node: NodeId, report: busbar_peer::Demands) {
        if let Some(local) = self.local.get() {
            quotas::receive_report(local, node, report);
        }
    }

    fn forward(&self, command: Bytes) -> BoxFuture<'static, Result<Bytes, Refusal>> {
        let cell = self.local.clone();
        Box::pin(async move { Ok(attached(&cell)?.catalog.propose_submitted(command).await?.encode()) })
    }

    fn read_index(&self) -> BoxFuture<'static, Result<LogPosition, Refusal>> {
        let cell = self.local.clone();
        Box::pin(async move { read_barrier::read_index(&*attached(&cell)?).await })
    }

    fn is_removed(&self, node: NodeId) -> bool {
        self.local.get().is_some_and(|local| local.catalog.read(|catalog| catalog.nodes().is_removed(node)))
    }

    fn has_disk_space(&self) -> bool {
        self.local.get().is_none_or(|local| !local.admission.disk.is_full())
    }

    fn checkpoint(&self, group: GroupId, at: LogIndex) -> BoxFuture<'static, Result<Option<Checkpoint>, Refusal>> {
        let cell = self.local.clone();
        Box::pin(async move { checkpoint_for(&*attached(&cell)?, group, at).await })
    }

    fn entries(&self, request: FetchEntriesRequest) -> BoxFuture<'static, FetchEntriesResponse> {
        let engine = self.engine.clone();
        Box::pin(async move { repair::serve_fetch(&engine, request).await })
    }

    fn drop_stale_replica(&self, request: DropFormerRequest) -> BoxFuture<'static, Result<(), Refusal>> {
        let cell = self.local.clone();
        Box::pin(async move { stale_replica::drop_stale_replica(attached(&cell)?, request).await })
    }

    fn join(&self, request: JoinRequest) -> BoxFuture<'static, Result<JoinResponse, Refusal>> {
        let cell = self.local.clone();
        Box::pin(async move { join(&*attached(&cell)?, request).await })
    }

    fn stop_state(&self) -> Result<GetStopStateResponse, Refusal> {
        let local = attached(&self.local)?;
        let unavailable = local.replicas.sets().into_iter().filter(|set| set.is_key_index_unavailable());
        Ok(local.serving.stop_state(unavailable.map(|set| set.group_id().get()).collect()))
    }

    fn describe_replicas(&self, topic: &[u8]) -> Result<v1::DescribeReplicasResponse, Refusal> {
        let topic = (!topic.is_empty()).then(|| topic_id(topic)).transpose()?;
        Ok(v1::DescribeReplicasResponse { replicas: replica_states::local_states(&*started(&self.local)?, topic) })
    }

    fn describe_uploads(&self, request: &DescribeUploadsRequest) -> Result<DescribeUploadsResponse, Refusal> {
        Ok(flush::survey::respond(&*serving(&self.local)?, request))
    }

    fn read_record_times(&self, records: Vec<RecordTime>) -> BoxFuture<'static, Result<RecordTimes, Refusal>> {
        let cell = self.local.clone();
        Box::pin(async move {
            let node = serving(&cell)?;
            Ok(record_times::read_local(&node, records).await)
        })
    }

    fn describe_usage(&self) -> BoxFuture<'static, Result<DescribeUsageResponse, Refusal>> {
        let cell = self.local.clone();
        Box::pin(async move { usage::describe(&serving(&cell)?).await })
    }

    fn probe_manifest(
        &self,
        request: ProbeManifestRequest,
    ) -> BoxFuture<'static, Result<ProbeManifestResponse, Refusal>> {
        let cell = self.local.clone();
        Box::pin(async move {
            let node = serving(&cell)?;
            Ok(shared_bucket::probe(&node, topic_id(&request.topic_id)?, &request).await)
        })
    }

    fn survey_records(
        &self,
        request: SurveyRecordsRequest,
    ) -> BoxFuture<'static, Result<SurveyRecordsResponse, Refusal>> {
        let cell = self.local.clone();
        Box::pin(async move {
            let node = serving(&cell)?;
            let topic = topic_id(&request.topic_id)?;
            if request.question() == SurveyQuestion::Unsettled {
                return trash::survey_unsettled(&node, topic, topic_id(&request.journal_id)?, &request.ranges).await;
            }
            if request.question() == SurveyQuestion::Copies {
                return super::settled::survey_copies(&node, topic, &request.ranges).await;
            }
            Ok(survey::respond(&node, topic, &request).await)
        })
    }

    fn prepare_erasure(
        &self,
        request: PrepareErasureRequest,
    ) -> BoxFuture<'static, Result<PrepareErasureResponse, Refusal>> {
        let cell = self.local.clone();
        Box::pin(async move { erasure::leader::respond(&serving(&cell)?, request).await })
    }

    fn list_groups(&self) -> Result<v1::ListGroupsResponse, Refusal> {
        Ok(LedGroups::new(serving(&self.local)?).list())
    }

    fn describe_group(&self, group: String) -> BoxFuture<'static, Result<v1::DescribeGroupResponse, Refusal>> {
        let cell = self.local.clone();
        Box::pin(async move { LedGroups::new(serving(&cell)?).describe(&validate::group_name(&group)?).await })
    }

    fn find_finished(&self, request: FindFinishedRequest) -> BoxFuture<'static, Result<FinishedOffsets, Refusal>> {
        let cell = self.local.clone();
        Box::pin(async move {
            let node = serving(&cell)?;
            finished::respond(&node, topic_id(&request.topic_id)?, &request).await
        })
    }

    fn reset_group(&self, request: v1::ResetGroupRequest) -> BoxFuture<'static, Result<(), Refusal>> {
        let cell = self.local.clone();
        Box::pin(async move { LedGroups::new(serving(&cell)?).reset(&ResetOffsets::parse(&request)?).await })
    }

    fn transact(&self, call: Call) -> BoxFuture<'static, Result<Reply, Refusal>> {
        let cell = self.local.clone();
        Box::pin(async move { transactions::serve(&*serving(&cell)?, call).await })
    }

    fn call_queue(&self, call: queue::Call) -> BoxFuture<'static, Result<queue::Reply, Refusal>> {
        let cell = self.local.clone();
        Box::pin(async move { queues::coordinator::serve(&*serving(&cell)?, call).await })
    }

    fn delete_group(&self, group: String) -> BoxFuture<'static, Result<(), Refusal>> {
        let cell = self.local.clone();
        Box::pin(async move { LedGroups::new(serving(&cell)?).delete(&validate::group_name(&group)?).await })
    }
}

/// A checkpoint of a group at or after entry `at`, for a peer that has lost its own.
async fn checkpoint_for(local: &LocalNode, group: GroupId, at: LogIndex) -> Result<Option<Checkpoint>, Refusal> {
    let found = match group {
        GroupId::CATALOG => local.catalog.group().checkpoint_for(at).await,
        group => {
            let replica = local.replicas.get(group);
            match replica {
                Some(replica) => replica.group().checkpoint_for(at).await,
                None => Ok(None),
            }
        }
    };
    found.map_err(|error| Refusal::new(Reason::Internal, error.to_string()))
}
