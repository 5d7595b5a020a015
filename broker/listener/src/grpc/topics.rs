//! The `Topics` service of `busbar.ops.v1`: translates requests about a topic's partitions and their Raft groups.

use std::sync::Arc;

use busbar_broker::service::{Broker, validate};
use busbar_machine::catalog::{Growth, NewTopic};
use busbar_proto::{
    ops::{
        CreateTopicRequest, GetPartitionCountsRequest, GetPartitionCountsResponse, GrowTopicRequest, GrowTopicResponse,
        ListPartitionSetsRequest, ListPartitionSetsResponse,
        topics_server::{Topics, TopicsServer},
    },
    v1::CreateTopicResponse,
};
use tonic::{Request, Response, Status};

use super::{admin_read::AdminRead, convert};

/// A request holds at most a topic's name and a few numbers.
const REQUEST_BYTES_MAX: usize = 4 << 10;

pub(super) fn server(broker: Arc<Broker>) -> TopicsServer<TopicsService> {
    TopicsServer::new(TopicsService { broker }).max_decoding_message_size(REQUEST_BYTES_MAX)
}

pub(super) struct TopicsService {
    broker: Arc<Broker>,
}

#[tonic::async_trait]
impl Topics for TopicsService {
    async fn create_topic(
        &self,
        request: Request<CreateTopicRequest>,
    ) -> Result<Response<CreateTopicResponse>, Status> {
        let (context, request) = convert::split(request);
        let (topic, raft_groups) = (request.topic.unwrap_or_default(), chosen(request.raft_groups));
        let (name, config) = (validate::topic_name(&topic.name)?, convert::topic_config(topic.config.as_ref())?);
        let wanted = NewTopic { partitions: topic.partitions, config, raft_groups, ..NewTopic::default() };
        let created = self.broker.topics.create_with(&context, name, wanted).await?;
        Ok(Response::new(CreateTopicResponse { topic: Some(created) }))
    }

    async fn grow_topic(&self, request: Request<GrowTopicRequest>) -> Result<Response<GrowTopicResponse>, Status> {
        let (context, request) = convert::split(request);
        let (partitions, raft_groups) = (request.partitions, chosen(request.raft_groups));
        let growth = Growth { partitions, raft_groups, ..Growth::default() };
        self.broker.topics.grow(&context, request.name, growth).await?;
        Ok(Response::new(GrowTopicResponse::default()))
    }

    async fn get_partition_counts(
        &self,
        request: Request<GetPartitionCountsRequest>,
    ) -> Result<Response<GetPartitionCountsResponse>, Status> {
        let (context, request) = convert::split(request);
        let mut response = GetPartitionCountsResponse::default();
        response.counts = self.broker.topics.partition_counts(&context, convert::topic_id(&request.topic_id)?).await?;
        Ok(Response::new(response))
    }

    async fn list_partition_sets(
        &self,
        request: Request<ListPartitionSetsRequest>,
    ) -> Result<Response<ListPartitionSetsResponse>, Status> {
        let read = AdminRead::begin(&self.broker, request.metadata()).await;
        let (context, request) = convert::split(request);
        read.respond(self.broker.describe.partition_sets(&context, &request.name).await.map(|sets| {
            let mut response = ListPartitionSetsResponse::default();
            response.sets = sets;
            response
        }))
    }
}

/// 0 leaves the number of Raft groups to the node.
fn chosen(raft_groups: u32) -> Option<u32> {
    (raft_groups > 0).then_some(raft_groups)
}
