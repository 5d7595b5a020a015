//! Calls about a consumer group's canary, which only the group's coordinator knows.

use busbar_proto::{
    Reason, Refusal,
    ops::{DescribeCanaryRequest, DescribeCanaryResponse, LiftRollbackRequest, canaries_client::CanariesClient},
};
use futures::future::BoxFuture;
use tonic::{Code, Response};

use super::coordinator::{Lookup, call_coordinator};
use crate::{cluster::Cluster, error::ClientError};

/// See [`Admin::describe_canary`](crate::Admin::describe_canary).
pub(crate) fn describe(cluster: &Cluster, group: String) -> BoxFuture<'_, Result<DescribeCanaryResponse, ClientError>> {
    Box::pin(async move {
        let mut request = DescribeCanaryRequest::default();
        request.group = group;
        let request = &request;

        let send = |channel| async move {
            match CanariesClient::new(channel).describe_canary(request.clone()).await {
                // A broker of the first release has no canaries.
                Err(status) if status.code() == Code::Unimplemented => Ok(Response::new(Default::default())),
                response => response,
            }
        };
        call_coordinator(cluster, "describe the group's canary", Lookup::Existing(&request.group), send).await
    })
}

/// See [`Admin::lift_canary_rollback`](crate::Admin::lift_canary_rollback).
pub(crate) fn lift_rollback(cluster: &Cluster, group: String) -> BoxFuture<'_, Result<bool, ClientError>> {
    Box::pin(async move {
        let mut request = LiftRollbackRequest::default();
        request.group = group;
        let request = &request;

        let send = |channel| async move {
            match CanariesClient::new(channel).lift_rollback(request.clone()).await {
                Err(status) if status.code() == Code::Unimplemented => {
                    let message = "the group's coordinator is too old for this: apply a new version of the policy";
                    Err(Refusal::new(Reason::FailedPrecondition, message).to_status())
                }
                response => response,
            }
        };
        Ok(call_coordinator(cluster, "lift the canary's rollback", Lookup::Existing(&request.group), send)
            .await?
            .lifted)
    })
}
