//! The `Topics` service of `busbar.ops.v1`: translates requests about a topic's partition count.

use std::sync::Arc;

use busbar_proto::ops::{
    GetPartitionCountsRequest, GetPartitionCountsResponse, GrowTopicRequest, GrowTopicResponse,
    topics_server::{Topics, TopicsServer},
};
use tonic::{Request, Response, Status};

use super::convert;
use crate::service::Broker;

/// A request holds at most a topic's name and a number.
const REQUEST_BYTES_MAX: usize = 4 << 10;

pub(super) fn server(broker: Arc<Broker>) -> TopicsServer<TopicsService> {
    TopicsServer::new(TopicsService { broker }).max_decoding_message_size(REQUEST_BYTES_MAX)
}

pub(super) struct TopicsService {
    broker: Arc<Broker>,
}

#[tonic::async_trait]
impl Topics for TopicsService {
    async fn grow_topic(&self, request: Request<GrowTopicRequest>) -> Result<Response<GrowTopicResponse>, Status> {
        let (context, request) = convert::split(request);
        self.broker.topics.grow(&context, request.name, request.partitions).await?;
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
}
