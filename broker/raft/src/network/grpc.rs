//! The gRPC service for the unary calls between nodes. It checks the caller and delegates to [`PeerHooks`].

use std::sync::Arc;

use busbar_machine::{group::queue, transaction::Call};
use busbar_peer::{
    CallQueueRequest, CallQueueResponse, Checkpoint, CheckpointChunk, DescribeReplicasCall, DescribeSeedRequest,
    DescribeSeedResponse, DescribeUploadsRequest, DescribeUploadsResponse, DescribeUsageRequest, DescribeUsageResponse,
    DropFormerRequest, DropFormerResponse, FetchCheckpointRequest, FetchCheckpointResponse, FetchEntriesRequest,
    FetchEntriesResponse, FindFinishedRequest, FinishedOffsets, ForwardCommandRequest, ForwardCommandResponse,
    GetStopStateRequest, GetStopStateResponse, GroupCall, Hello, JoinRequest, JoinResponse, ListGroupsCall,
    LocateRequest, LocateResponse, PrepareErasureRequest, PrepareErasureResponse, ProbeManifestRequest,
    ProbeManifestResponse, ReadIndexRequest, ReadIndexResponse, ReadRecordTimesRequest, RecordTimes, ResetGroupCall,
    SurveyRecordsRequest, SurveyRecordsResponse, TransactRequest, TransactResponse,
    peer_server::{Peer, PeerServer as GrpcServer},
    seed_server::{Seed, SeedServer},
};
use busbar_proto::{GroupId, LogIndex, limits, v1};
use futures::{StreamExt as _, stream::BoxStream};
use tokio::sync::watch;
use tonic::{Request, Response, Status};

use super::{checkpoint_chunks, hooks::PeerHooks, server::PeerServer};

/// Tells empty nodes what this node knows of a cluster. It needs no node id.
pub struct SeedService(watch::Receiver<DescribeSeedResponse>);

impl SeedService {
    /// Creates the tonic service, which responds with the current `state`.
    pub fn new(state: watch::Receiver<DescribeSeedResponse>) -> SeedServer<Self> {
        SeedServer::new(Self(state))
    }
}

#[tonic::async_trait]
impl Seed for SeedService {
    async fn describe_seed(&self, _: Request<DescribeSeedRequest>) -> Result<Response<DescribeSeedResponse>, Status> {
        Ok(Response::new(self.0.borrow().clone()))
    }
}

/// The gRPC service.
pub struct PeerService<H> {
    server: PeerServer<H>,
    hooks: Arc<H>,
}

impl<H: PeerHooks> PeerService<H> {
    /// Creates the tonic service with its message size limits.
    pub fn new(server: PeerServer<H>) -> GrpcServer<Self> {
        let hooks = server.hooks().clone();
        GrpcServer::new(Self { server, hooks })
            // A dead letter may be a large batch.
            .max_decoding_message_size(limits::BATCH_MESSAGE_BYTES_MAX)
            .max_encoding_message_size(limits::BATCH_MESSAGE_BYTES_MAX)
    }

    /// Checks that the caller is a node of this cluster.
    fn check(&self, hello: Option<&Hello>) -> Result<(), Status> {
        let hello = hello.ok_or_else(|| Status::invalid_argument("the request has no hello"))?;
        self.server.check_call(hello).map_err(Status::permission_denied)
    }

    async fn checkpoint(&self, request: FetchCheckpointRequest) -> Result<Option<Checkpoint>, Status> {
        self.check(request.hello.as_ref())?;
        Ok(self.hooks.checkpoint(GroupId::new(request.group), LogIndex::new(request.from_index)).await?)
    }
}

#[tonic::async_trait]
impl<H: PeerHooks> Peer for PeerService<H> {
    async fn forward_command(
        &self,
        request: Request<ForwardCommandRequest>,
    ) -> Result<Response<ForwardCommandResponse>, Status> {
        let ForwardCommandRequest { command, hello } = request.into_inner();
        self.check(hello.as_ref())?;
        let outcome = self.hooks.forward(command).await?;
        Ok(Response::new(ForwardCommandResponse { outcome }))
    }

    async fn read_index(&self, request: Request<ReadIndexRequest>) -> Result<Response<ReadIndexResponse>, Status> {
        self.check(request.get_ref().hello.as_ref())?;
        let at = self.hooks.read_index().await?;
        Ok(Response::new(ReadIndexResponse { term: at.term.get(), index: at.index.get() }))
    }

    async fn transact(&self, request: Request<TransactRequest>) -> Result<Response<TransactResponse>, Status> {
        let TransactRequest { hello, call } = request.into_inner();
        self.check(hello.as_ref())?;
        let call = Call::decode(&call).map_err(|error| Status::invalid_argument(error.to_string()))?;
        Ok(Response::new(TransactResponse { reply: self.hooks.transact(call).await?.encode() }))
    }

    async fn call_queue(&self, request: Request<CallQueueRequest>) -> Result<Response<CallQueueResponse>, Status> {
        let CallQueueRequest { hello, call } = request.into_inner();
        self.check(hello.as_ref())?;
        let call = queue::Call::decode(&call).map_err(|error| Status::invalid_argument(error.to_string()))?;
        Ok(Response::new(CallQueueResponse { reply: self.hooks.call_queue(call).await?.encode() }))
    }

    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<JoinResponse>, Status> {
        Ok(Response::new(self.hooks.join(request.into_inner()).await?))
    }

    async fn get_stop_state(
        &self,
        request: Request<GetStopStateRequest>,
    ) -> Result<Response<GetStopStateResponse>, Status> {
        self.check(request.get_ref().hello.as_ref())?;
        Ok(Response::new(self.hooks.stop_state()?))
    }

    async fn fetch_checkpoint(
        &self,
        request: Request<FetchCheckpointRequest>,
    ) -> Result<Response<FetchCheckpointResponse>, Status> {
        let mut checkpoint = self.checkpoint(request.into_inner()).await?;
        let is_too_large = checkpoint.take_if(|found| !checkpoint_chunks::fits_one_message(found)).is_some();
        Ok(Response::new(FetchCheckpointResponse { checkpoint, is_too_large }))
    }

    type FetchCheckpointChunksStream = BoxStream<'static, Result<CheckpointChunk, Status>>;

    async fn fetch_checkpoint_chunks(
        &self,
        request: Request<FetchCheckpointRequest>,
    ) -> Result<Response<Self::FetchCheckpointChunksStream>, Status> {
        let chunks = self.checkpoint(request.into_inner()).await?.into_iter().flat_map(checkpoint_chunks::split);
        Ok(Response::new(futures::stream::iter(chunks).map(Ok).boxed()))
    }

    async fn fetch_entries(
        &self,
        request: Request<FetchEntriesRequest>,
    ) -> Result<Response<FetchEntriesResponse>, Status> {
        let request = request.into_inner();
        self.check(request.hello.as_ref())?;
        Ok(Response::new(self.hooks.entries(request).await))
    }

    async fn drop_former(&self, request: Request<DropFormerRequest>) -> Result<Response<DropFormerResponse>, Status> {
        let request = request.into_inner();
        self.check(request.hello.as_ref())?;
        self.hooks.drop_stale_replica(request).await?;
        Ok(Response::new(DropFormerResponse {}))
    }

    async fn locate(&self, request: Request<LocateRequest>) -> Result<Response<LocateResponse>, Status> {
        let hello = request.into_inner().hello.ok_or_else(|| Status::invalid_argument("the request has no hello"))?;
        Ok(Response::new(self.server.locate(&hello)))
    }

    async fn describe_replicas(
        &self,
        request: Request<DescribeReplicasCall>,
    ) -> Result<Response<v1::DescribeReplicasResponse>, Status> {
        let DescribeReplicasCall { hello, topic_id } = request.into_inner();
        self.check(hello.as_ref())?;
        Ok(Response::new(self.hooks.describe_replicas(&topic_id)?))
    }

    async fn describe_uploads(
        &self,
        request: Request<DescribeUploadsRequest>,
    ) -> Result<Response<DescribeUploadsResponse>, Status> {
        self.check(request.get_ref().hello.as_ref())?;
        Ok(Response::new(self.hooks.describe_uploads(request.get_ref())?))
    }

    async fn read_record_times(
        &self,
        request: Request<ReadRecordTimesRequest>,
    ) -> Result<Response<RecordTimes>, Status> {
        self.check(request.get_ref().hello.as_ref())?;
        Ok(Response::new(self.hooks.read_record_times(request.into_inner().records).await?))
    }

    async fn describe_usage(
        &self,
        request: Request<DescribeUsageRequest>,
    ) -> Result<Response<DescribeUsageResponse>, Status> {
        self.check(request.get_ref().hello.as_ref())?;
        Ok(Response::new(self.hooks.describe_usage().await?))
    }

    async fn probe_manifest(
        &self,
        request: Request<ProbeManifestRequest>,
    ) -> Result<Response<ProbeManifestResponse>, Status> {
        self.check(request.get_ref().hello.as_ref())?;
        Ok(Response::new(self.hooks.probe_manifest(request.into_inner()).await?))
    }

    async fn survey_records(
        &self,
        request: Request<SurveyRecordsRequest>,
    ) -> Result<Response<SurveyRecordsResponse>, Status> {
        self.check(request.get_ref().hello.as_ref())?;
        Ok(Response::new(self.hooks.survey_records(request.into_inner()).await?))
    }

    async fn prepare_erasure(
        &self,
        request: Request<PrepareErasureRequest>,
    ) -> Result<Response<PrepareErasureResponse>, Status> {
        self.check(request.get_ref().hello.as_ref())?;
        Ok(Response::new(self.hooks.prepare_erasure(request.into_inner()).await?))
    }

    async fn list_groups(&self, request: Request<ListGroupsCall>) -> Result<Response<v1::ListGroupsResponse>, Status> {
        self.check(request.get_ref().hello.as_ref())?;
        Ok(Response::new(self.hooks.list_groups()?))
    }

    async fn find_finished(&self, request: Request<FindFinishedRequest>) -> Result<Response<FinishedOffsets>, Status> {
        self.check(request.get_ref().hello.as_ref())?;
        Ok(Response::new(self.hooks.find_finished(request.into_inner()).await?))
    }

    async fn describe_group(&self, request: Request<GroupCall>) -> Result<Response<v1::DescribeGroupResponse>, Status> {
        let GroupCall { hello, group } = request.into_inner();
        self.check(hello.as_ref())?;
        Ok(Response::new(self.hooks.describe_group(group).await?))
    }

    async fn reset_group(&self, request: Request<ResetGroupCall>) -> Result<Response<v1::ResetGroupResponse>, Status> {
        let ResetGroupCall { hello, request } = request.into_inner();
        self.check(hello.as_ref())?;
        self.hooks.reset_group(request.unwrap_or_default()).await?;
        Ok(Response::new(v1::ResetGroupResponse {}))
    }

    async fn delete_group(&self, request: Request<GroupCall>) -> Result<Response<v1::DeleteGroupResponse>, Status> {
        let GroupCall { hello, group } = request.into_inner();
        self.check(hello.as_ref())?;
        self.hooks.delete_group(group).await?;
        Ok(Response::new(v1::DeleteGroupResponse {}))
    }
}
