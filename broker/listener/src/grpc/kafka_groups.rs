//! The `KafkaGroups` service.

use std::sync::Arc;

use busbar_broker::service::{Broker, groups::kafka::admin};
use busbar_macros::grpc_service;
use busbar_proto::ops::{
    DescribeKafkaGroupsRequest, DescribeKafkaGroupsResponse,
    kafka_groups_server::{KafkaGroups, KafkaGroupsServer},
};
use tonic::{Request, Response, Status};

use super::convert;

const REQUEST_BYTES_MAX: usize = 4 << 10;

pub(super) struct KafkaGroupsService {
    broker: Arc<Broker>,
}

pub(super) fn server(broker: Arc<Broker>) -> KafkaGroupsServer<KafkaGroupsService> {
    KafkaGroupsServer::new(KafkaGroupsService { broker }).max_decoding_message_size(REQUEST_BYTES_MAX)
}

#[grpc_service]
impl KafkaGroups for KafkaGroupsService {
    async fn describe_kafka_groups(
        &self,
        request: Request<DescribeKafkaGroupsRequest>,
    ) -> Result<Response<DescribeKafkaGroupsResponse>, Status> {
        let (context, request) = convert::split(request);
        let name = Some(request.group.as_str()).filter(|name| !name.is_empty());
        Ok(Response::new(admin::details(&self.broker.kafka_groups, &context, name).await?))
    }
}
