//! The `Canaries` service: translates requests for the canary handler.
//!
//! Members report the outcomes of their deliveries, so that a failing canary can be rolled back.

use std::{sync::Arc, time::Duration};

use busbar_broker::{
    groups::{canary::Report, failure_rate::Outcomes},
    service::{Broker, validate},
};
use busbar_macros::grpc_service;
use busbar_proto::{
    MemberId, Reason, Refusal, headers,
    ops::{
        DescribeCanaryRequest, DescribeCanaryResponse, LiftRollbackRequest, LiftRollbackResponse,
        ReportOutcomesRequest, ReportOutcomesResponse, ReportProgressResponse,
        canaries_server::{Canaries, CanariesServer},
    },
    policy::Canary,
};
use tonic::{Request, Response, Status, metadata::MetadataMap};

use super::convert;

const REQUEST_BYTES_MAX: usize = 4 << 10;

pub(super) struct CanariesService {
    broker: Arc<Broker>,
}

pub(super) fn server(broker: Arc<Broker>) -> CanariesServer<CanariesService> {
    CanariesServer::new(CanariesService { broker }).max_decoding_message_size(REQUEST_BYTES_MAX)
}

/// The version that a member's stream names in its metadata; empty if it names none.
pub(super) fn member_version(metadata: &MetadataMap) -> Result<String, Refusal> {
    let Some(value) = metadata.get(headers::MEMBER_VERSION) else { return Ok(String::new()) };
    let invalid = || Refusal::new(Reason::InvalidArgument, format!("a member's version is {}", Canary::VERSION_RULE));
    value.to_str().ok().filter(|text| Canary::is_version(text)).map(str::to_owned).ok_or_else(invalid)
}

#[grpc_service]
impl Canaries for CanariesService {
    async fn report_outcomes(
        &self,
        request: Request<ReportOutcomesRequest>,
    ) -> Result<Response<ReportOutcomesResponse>, Status> {
        self.report_progress(request).await.map(|_| Response::new(ReportOutcomesResponse::default()))
    }

    /// Records a member's report, and responds with the topics in which the member is a canary. There the member must
    /// make no dead letters: it *withholds* the records that it gives up, which wait for a stable member.
    async fn report_progress(
        &self,
        request: Request<ReportOutcomesRequest>,
    ) -> Result<Response<ReportProgressResponse>, Status> {
        let (context, request) = convert::split(request);
        let group = validate::group_name(&request.group)?;
        let member = MemberId::new(request.member_id);
        let failures = u64::from(request.failed);
        let outcomes = Outcomes { deliveries: u64::from(request.succeeded) + failures, failures };
        let [stalled, lease] = [request.stalled_ms, request.lease_ms].map(Duration::from_millis);
        let report = Report { outcomes, stalled, lease, has_withheld_records: request.has_withheld_records };

        let mut response = ReportProgressResponse::default();
        response.canary_topics = self.broker.canaries.report(&context, &group, member, report).await?;
        Ok(Response::new(response))
    }

    async fn lift_rollback(
        &self,
        request: Request<LiftRollbackRequest>,
    ) -> Result<Response<LiftRollbackResponse>, Status> {
        let (context, request) = convert::split(request);
        let mut response = LiftRollbackResponse::default();
        response.lifted = self.broker.canaries.lift_rollback(&context, &validate::group_name(&request.group)?).await?;
        Ok(Response::new(response))
    }

    async fn describe_canary(
        &self,
        request: Request<DescribeCanaryRequest>,
    ) -> Result<Response<DescribeCanaryResponse>, Status> {
        let (context, request) = convert::split(request);
        let group = validate::group_name(&request.group)?;

        let mut response = self.broker.canaries.describe(&context, &group).await?;
        response.pause = self.broker.inspections.describe_pause(&context, &group).await?;
        response.bans = self.broker.evictions.describe(&group);
        Ok(Response::new(response))
    }
}
