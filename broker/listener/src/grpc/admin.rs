//! The `Admin` service: translates requests for the topic, describe and cluster handlers.
//!
//! `AdminRead` waits until this node has all committed metadata, or else marks the response as possibly stale.

use std::sync::Arc;

use busbar_broker::service::{Broker, loss::Consent, validate};
use busbar_macros::grpc_service;
use busbar_proto::{
    NodeId, PartitionId,
    v1::{
        AlterTopicRequest, AlterTopicResponse, CreateTopicRequest, CreateTopicResponse, DeleteTopicRequest,
        DeleteTopicResponse, DescribeClusterRequest, DescribeClusterResponse, DescribeReplicasRequest,
        DescribeReplicasResponse, DescribeTopicRequest, DescribeTopicResponse, DrainNodeRequest, DrainNodeResponse,
        ListTopicsRequest, ListTopicsResponse, MovePartitionRequest, MovePartitionResponse, RemoveNodeRequest,
        RemoveNodeResponse, admin_server::Admin,
    },
};
use tonic::{Request, Response, Status};

use super::{admin_read::AdminRead, convert};

pub(super) struct AdminService {
    broker: Arc<Broker>,
}

impl AdminService {
    pub(super) fn new(broker: Arc<Broker>) -> Self {
        Self { broker }
    }
}

#[grpc_service]
impl Admin for AdminService {
    async fn create_topic(
        &self,
        request: Request<CreateTopicRequest>,
    ) -> Result<Response<CreateTopicResponse>, Status> {
        let (context, request) = convert::split(request);
        let name = validate::topic_name(&request.name)?;
        let config = convert::topic_config(request.config.as_ref())?;
        let topic = self.broker.topics.create(&context, name, request.partitions, config).await?;
        Ok(Response::new(CreateTopicResponse { topic: Some(topic) }))
    }

    async fn delete_topic(
        &self,
        request: Request<DeleteTopicRequest>,
    ) -> Result<Response<DeleteTopicResponse>, Status> {
        let (context, request) = convert::split(request);
        let topics = &self.broker.topics;
        let DeleteTopicRequest { name, purge } = request;
        let deleted = if purge { topics.purge(&context, name).await } else { topics.delete(&context, name).await };
        Ok(Response::new(deleted?))
    }

    async fn alter_topic(&self, request: Request<AlterTopicRequest>) -> Result<Response<AlterTopicResponse>, Status> {
        let (context, request) = convert::split(request);
        let change = convert::config_change(&request);
        let consent = Consent::of(request.allow_data_loss);
        let topic = self.broker.topics.alter(&context, request.name, change, consent).await?;
        Ok(Response::new(AlterTopicResponse { topic: Some(topic) }))
    }

    async fn describe_topic(
        &self,
        request: Request<DescribeTopicRequest>,
    ) -> Result<Response<DescribeTopicResponse>, Status> {
        let read = AdminRead::begin(&self.broker, request.metadata()).await;
        let (context, request) = convert::split(request);
        // If the metadata is current, the handler also waits briefly for elections. A partition that still has no
        // leader reports a follower's offsets, which may lag, so the response is marked as possibly stale.
        let described = self.broker.describe.topic(&context, &request.name, read.is_current()).await;
        let lacks_leader = described.iter().flat_map(|topic| &topic.partitions).any(|state| state.leader == 0);
        read.stale_if(lacks_leader).respond(described)
    }

    async fn list_topics(&self, request: Request<ListTopicsRequest>) -> Result<Response<ListTopicsResponse>, Status> {
        let read = AdminRead::begin(&self.broker, request.metadata()).await;
        let (context, _) = convert::split(request);
        read.respond(self.broker.topics.list(&context).await)
    }

    async fn describe_cluster(
        &self,
        request: Request<DescribeClusterRequest>,
    ) -> Result<Response<DescribeClusterResponse>, Status> {
        let read = AdminRead::begin(&self.broker, request.metadata()).await;
        let (context, _) = convert::split(request);
        read.respond(self.broker.describe.cluster(&context).await)
    }

    async fn describe_replicas(
        &self,
        request: Request<DescribeReplicasRequest>,
    ) -> Result<Response<DescribeReplicasResponse>, Status> {
        let (context, DescribeReplicasRequest { topic_id: id }) = convert::split(request);
        let topic = if id.is_empty() { None } else { Some(convert::topic_id(&id)?) };
        Ok(Response::new(DescribeReplicasResponse { replicas: self.broker.describe.replicas(&context, topic).await? }))
    }

    async fn move_partition(
        &self,
        request: Request<MovePartitionRequest>,
    ) -> Result<Response<MovePartitionResponse>, Status> {
        let (context, MovePartitionRequest { topic, partition, to, allow_data_loss }) = convert::split(request);
        let partition = PartitionId::new(partition);
        let to: Vec<NodeId> = to.into_iter().map(NodeId::new).collect();
        self.broker.cluster_admin.move_partition(&context, topic, partition, to, Consent::of(allow_data_loss)).await?;
        Ok(Response::new(MovePartitionResponse {}))
    }

    async fn drain_node(&self, request: Request<DrainNodeRequest>) -> Result<Response<DrainNodeResponse>, Status> {
        let (context, request) = convert::split(request);
        let moves = self.broker.cluster_admin.drain_node(&context, NodeId::new(request.node)).await?;
        Ok(Response::new(DrainNodeResponse { moves }))
    }

    async fn remove_node(&self, request: Request<RemoveNodeRequest>) -> Result<Response<RemoveNodeResponse>, Status> {
        let (context, request) = convert::split(request);
        self.broker.cluster_admin.remove_node(&context, NodeId::new(request.node)).await?;
        Ok(Response::new(RemoveNodeResponse {}))
    }
}
