//! An operator's edits of a consumer group, which only its coordinator serves.

use busbar_proto::{
    Reason, Refusal,
    ops::{
        CreateGroupRequest, EvictMemberRequest, EvictMemberResponse, ForgetTopicRequest, LiftEvictionsRequest,
        SkipRecordRequest, SkipRecordResponse,
    },
};
use futures::future::BoxFuture;
use tonic::{Code, Response, Status};

use super::coordinator::{Lookup, call_coordinator};
use crate::{
    cluster::{Call, Cluster, Repeat, channel::Channel, rpc::Rpc},
    error::ClientError,
};

/// See [`Admin::skip_record`](crate::Admin::skip_record).
pub(super) fn skip(
    cluster: &Cluster,
    request: SkipRecordRequest,
) -> BoxFuture<'_, Result<SkipRecordResponse, ClientError>> {
    Box::pin(async move {
        let lookup = Lookup::Existing(&request.group);
        call_coordinator(cluster, "skip the record", lookup, |channel| send(&request, channel, "0.5.0")).await
    })
}

/// See [`Admin::create_group`](crate::Admin::create_group).
pub(super) fn create(cluster: &Cluster, group: String) -> BoxFuture<'_, Result<(), ClientError>> {
    Box::pin(async move {
        let mut request = CreateGroupRequest::default();
        request.group = group;

        let lookup = Lookup::New(&request.group);
        call_coordinator(cluster, "create the consumer group", lookup, |channel| send(&request, channel, "0.5.0"))
            .await?;
        Ok(())
    })
}

/// See [`Admin::forget_topic`](crate::Admin::forget_topic).
pub(super) fn forget_topic(cluster: &Cluster, request: ForgetTopicRequest) -> BoxFuture<'_, Result<(), ClientError>> {
    Box::pin(async move {
        let lookup = Lookup::Existing(&request.group);
        call_coordinator(cluster, "delete the offsets", lookup, |channel| send(&request, channel, "0.6.0")).await?;
        Ok(())
    })
}

/// See [`Admin::evict_member`](crate::Admin::evict_member).
pub(super) fn evict(
    cluster: &Cluster,
    request: EvictMemberRequest,
) -> BoxFuture<'_, Result<EvictMemberResponse, ClientError>> {
    Box::pin(async move {
        let lookup = Lookup::Existing(&request.group);
        call_coordinator(cluster, "evict the member", lookup, |channel| send(&request, channel, "0.6.0")).await
    })
}

/// See [`Admin::lift_evictions`](crate::Admin::lift_evictions).
pub(super) fn lift_evictions(cluster: &Cluster, group: String) -> BoxFuture<'_, Result<bool, ClientError>> {
    Box::pin(async move {
        let mut request = LiftEvictionsRequest::default();
        request.group = group;

        // Any node serves this call, because a ban outlasts its group.
        let call = Call { what: "lift the evictions", repeat: Repeat::Safe, timeout: cluster.request_timeout };
        Ok(cluster.call(call, |channel| send(&request, channel, "0.6.0")).await?.lifted)
    })
}

/// `release` is the first one that has the call.
async fn send<R: Rpc>(request: &R, channel: Channel, release: &str) -> Result<Response<R::Response>, Status> {
    match request.send(channel).await {
        Err(status) if status.code() == Code::Unimplemented => {
            let message = format!("this change of a group needs Busbar {release} on all nodes");
            Err(Refusal::new(Reason::FailedPrecondition, message).to_status())
        }
        response => response,
    }
}
