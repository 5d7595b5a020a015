//! The `Schedule` service: the due records of a partition. Its calls are charged as those of `Keys` are.

use std::sync::Arc;

use busbar_broker::service::Broker;
use busbar_macros::grpc_service;
use busbar_proto::{
    Refusal,
    limits::{BATCH_MESSAGE_BYTES_MAX, MESSAGE_BYTES_MAX},
    v1::{
        DueRecordsRequest, DueRecordsResponse,
        schedule_server::{Schedule, ScheduleServer},
    },
};
use tonic::{Request, Response, Status};

use super::{convert, keys::Call};

pub(super) struct ScheduleService {
    broker: Arc<Broker>,
}

pub(super) fn server(broker: Arc<Broker>) -> ScheduleServer<ScheduleService> {
    ScheduleServer::new(ScheduleService { broker })
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(BATCH_MESSAGE_BYTES_MAX)
}

impl ScheduleService {
    async fn read(&self, call: &Call, request: &DueRecordsRequest) -> Result<DueRecordsResponse, Refusal> {
        let topic = convert::topic_id(&request.topic_id)?;
        self.broker.fetch.due_records(&call.context, topic, request, &mut call.records()).await
    }
}

#[grpc_service]
impl Schedule for ScheduleService {
    async fn due_records(&self, request: Request<DueRecordsRequest>) -> Result<Response<DueRecordsResponse>, Status> {
        let (call, request) = Call::admit(request)?;
        call.respond(|| self.read(&call, &request)).await
    }
}
