//! The `Deliveries` service of `busbar.ops.v1`: translates questions about a record, and the members' answers.
//!
//! For `busbar why`, `inspect_record` asks the group member that owns a partition what has become of a record. Members
//! long-poll `poll_inspections` for such questions, and hand in their answers with the next poll.

use std::sync::Arc;

use busbar_broker::service::{
    Broker,
    groups::{
        inspection::{InspectRecord, PollInspections},
        scheduled::ListScheduled,
    },
    validate,
};
use busbar_macros::grpc_service;
use busbar_proto::{
    MemberId, Offset, PartitionId,
    ops::{
        CheckSealRequest, CheckSealResponse, FindErasedRequest, FindErasedResponse, InspectRecordRequest,
        InspectRecordResponse, ListScheduledRequest, ListScheduledResponse, PollInspectionsRequest,
        PollInspectionsResponse, SealRecordRequest, SealRecordResponse,
        deliveries_server::{Deliveries, DeliveriesServer},
    },
};
use tonic::{Request, Response, Status};

use super::convert;

/// Enough for all answers that a member may send at once.
const REQUEST_BYTES_MAX: usize = 64 << 10;

pub(super) fn server(broker: Arc<Broker>) -> DeliveriesServer<DeliveriesService> {
    DeliveriesServer::new(DeliveriesService { broker }).max_decoding_message_size(REQUEST_BYTES_MAX)
}

pub(super) struct DeliveriesService {
    broker: Arc<Broker>,
}

#[grpc_service]
impl Deliveries for DeliveriesService {
    async fn inspect_record(
        &self,
        request: Request<InspectRecordRequest>,
    ) -> Result<Response<InspectRecordResponse>, Status> {
        let (context, request) = convert::split(request);
        let request = InspectRecord {
            group: validate::group_name(&request.group)?,
            topic: validate::topic_name(&request.topic)?,
            partition: PartitionId::new(request.partition),
            offset: Offset::new(request.offset),
        };
        Ok(Response::new(self.broker.inspections.inspect(&context, request).await?))
    }

    async fn list_scheduled(
        &self,
        request: Request<ListScheduledRequest>,
    ) -> Result<Response<ListScheduledResponse>, Status> {
        let (context, ListScheduledRequest { group, topic, limit, after, .. }) = convert::split(request);
        let topic = if topic.is_empty() { None } else { Some(validate::topic_name(&topic)?) };
        let request = ListScheduled { group: validate::group_name(&group)?, topic, limit: limit as usize, after };
        Ok(Response::new(self.broker.scheduled.list(&context, &request).await?))
    }

    async fn seal_record(&self, request: Request<SealRecordRequest>) -> Result<Response<SealRecordResponse>, Status> {
        let (context, request) = convert::split(request);
        let topic = convert::topic_id(&request.topic_id)?;
        let partition = PartitionId::new(request.partition);
        let seal = self.broker.seals.seal(&context, topic, partition, Offset::new(request.offset)).await?;
        let mut response = SealRecordResponse::default();
        response.seal = seal.unwrap_or_default();
        Ok(Response::new(response))
    }

    async fn find_erased(&self, request: Request<FindErasedRequest>) -> Result<Response<FindErasedResponse>, Status> {
        let (context, request) = convert::split(request);
        let topic = convert::topic_id(&request.topic_id)?;
        Ok(Response::new(self.broker.fetch.find_erased(&context, topic, &request).await?))
    }

    async fn check_seal(&self, request: Request<CheckSealRequest>) -> Result<Response<CheckSealResponse>, Status> {
        let (context, request) = convert::split(request);
        let topic = convert::topic_id(&request.topic_id)?;
        let mut response = CheckSealResponse::default();
        response.is_valid = self.broker.seals.check(&context, topic, &request.digest, &request.seal).await?;
        Ok(Response::new(response))
    }

    async fn poll_inspections(
        &self,
        request: Request<PollInspectionsRequest>,
    ) -> Result<Response<PollInspectionsResponse>, Status> {
        let (context, PollInspectionsRequest { group, member_id, instance, answers, .. }) = convert::split(request);
        let request = PollInspections {
            group: validate::group_name(&group)?,
            member: MemberId::new(member_id),
            instance,
            answers,
        };
        let mut response = PollInspectionsResponse::default();
        response.questions = self.broker.inspections.poll(&context, request).await?;
        Ok(Response::new(response))
    }
}
