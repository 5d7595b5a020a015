//! The `GroupOffsets` service.

use std::{sync::Arc, time::Duration};

use busbar_broker::service::{
    Broker,
    groups::{edits::SkipRecord, evictions::EvictMember},
    validate,
};
use busbar_macros::grpc_service;
use busbar_proto::{
    Offset, PartitionId, limits,
    ops::{
        CreateGroupRequest, CreateGroupResponse, EvictMemberRequest, EvictMemberResponse, ForgetTopicRequest,
        ForgetTopicResponse, LiftEvictionsRequest, LiftEvictionsResponse, PrepareReplayRequest, PrepareReplayResponse,
        SetGroupFilterRequest, SetGroupFilterResponse, SkipRecordRequest, SkipRecordResponse,
        group_offsets_server::{GroupOffsets, GroupOffsetsServer},
    },
};
use tonic::{Request, Response, Status};

use super::convert;

/// A record of a `PrepareReplayRequest` takes at most 32 bytes.
const REQUEST_BYTES_MAX: usize = (4 << 10) + limits::FILTER_BYTES_MAX + 32 * limits::REREAD_RECORDS_MAX;

pub(super) struct GroupOffsetsService {
    broker: Arc<Broker>,
}

pub(super) fn server(broker: Arc<Broker>) -> GroupOffsetsServer<GroupOffsetsService> {
    GroupOffsetsServer::new(GroupOffsetsService { broker }).max_decoding_message_size(REQUEST_BYTES_MAX)
}

#[grpc_service]
impl GroupOffsets for GroupOffsetsService {
    async fn skip_record(&self, request: Request<SkipRecordRequest>) -> Result<Response<SkipRecordResponse>, Status> {
        let (context, request) = convert::split(request);
        let skip = SkipRecord {
            group: validate::group_name(&request.group)?,
            topic: validate::topic_name(&request.topic)?,
            partition: PartitionId::new(request.partition),
            offset: Offset::new(request.offset),
            force: request.force,
            dry_run: request.dry_run,
        };
        Ok(Response::new(self.broker.group_edits.skip(&context, &skip).await?))
    }

    async fn create_group(
        &self,
        request: Request<CreateGroupRequest>,
    ) -> Result<Response<CreateGroupResponse>, Status> {
        let (context, request) = convert::split(request);
        self.broker.group_edits.create(&context, &validate::group_name(&request.group)?).await?;
        Ok(Response::new(CreateGroupResponse::default()))
    }

    async fn set_group_filter(
        &self,
        request: Request<SetGroupFilterRequest>,
    ) -> Result<Response<SetGroupFilterResponse>, Status> {
        let (context, request) = convert::split(request);
        let group = validate::group_name(&request.group)?;
        self.broker.group_edits.set_filter(&context, &group, validate::group_filter(&request.filter)?).await?;
        Ok(Response::new(SetGroupFilterResponse::default()))
    }

    async fn forget_topic(
        &self,
        request: Request<ForgetTopicRequest>,
    ) -> Result<Response<ForgetTopicResponse>, Status> {
        let (context, request) = convert::split(request);
        let group = validate::group_name(&request.group)?;
        let topic = validate::topic_name(&request.topic)?;
        self.broker.forgetting.forget(&context, &group, &topic, request.dry_run).await?;
        Ok(Response::new(ForgetTopicResponse::default()))
    }

    async fn evict_member(
        &self,
        request: Request<EvictMemberRequest>,
    ) -> Result<Response<EvictMemberResponse>, Status> {
        let (context, request) = convert::split(request);
        let eviction = EvictMember {
            group: validate::group_name(&request.group)?,
            member: request.member,
            duration: Duration::from_millis(request.duration_ms),
            dry_run: request.dry_run,
        };
        Ok(Response::new(self.broker.evictions.evict(&context, &eviction).await?))
    }

    async fn lift_evictions(
        &self,
        request: Request<LiftEvictionsRequest>,
    ) -> Result<Response<LiftEvictionsResponse>, Status> {
        let (context, request) = convert::split(request);
        let mut response = LiftEvictionsResponse::default();
        response.lifted = self.broker.evictions.lift(&context, &validate::group_name(&request.group)?).await?;
        Ok(Response::new(response))
    }

    async fn prepare_replay(
        &self,
        request: Request<PrepareReplayRequest>,
    ) -> Result<Response<PrepareReplayResponse>, Status> {
        let (context, request) = convert::split(request);
        let group = validate::group_name(&request.group)?;
        let topic = validate::topic_name(&request.topic)?;
        let replays = &self.broker.replays;
        if !request.records.is_empty() {
            return Ok(Response::new(replays.find_rereads(&context, &group, &topic, &request.records).await?));
        }

        Ok(Response::new(replays.prepare(&context, &group, &topic, &request.topic_id, request.dry_run).await?))
    }
}
