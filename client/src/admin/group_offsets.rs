//! An operator's edits of a consumer group, which only its coordinator serves.

use busbar_proto::ops::{
    CreateGroupRequest, EvictMemberRequest, EvictMemberResponse, ForgetTopicRequest, LiftEvictionsRequest,
    SkipRecordRequest, SkipRecordResponse,
};
use futures::future::BoxFuture;

use super::coordinator::{Lookup, call_coordinator};
use crate::{
    cluster::{Call, Cluster, Repeat, rpc::Rpc as _},
    error::ClientError,
};

/// See [`Admin::skip_record`](crate::Admin::skip_record).
pub(super) fn skip(
    cluster: &Cluster,
    request: SkipRecordRequest,
) -> BoxFuture<'_, Result<SkipRecordResponse, ClientError>> {
    Box::pin(async move {
        let lookup = Lookup::Existing(&request.group);
        call_coordinator(cluster, "skip the record", lookup, |channel| request.send(channel)).await
    })
}

/// See [`Admin::create_group`](crate::Admin::create_group).
pub(super) fn create(cluster: &Cluster, group: String) -> BoxFuture<'_, Result<(), ClientError>> {
    Box::pin(async move {
        let mut request = CreateGroupRequest::default();
        request.group = group;

        let lookup = Lookup::New(&request.group);
        call_coordinator(cluster, "create the consumer group", lookup, |channel| request.send(channel)).await?;
        Ok(())
    })
}

/// See [`Admin::forget_topic`](crate::Admin::forget_topic).
pub(super) fn forget_topic(cluster: &Cluster, request: ForgetTopicRequest) -> BoxFuture<'_, Result<(), ClientError>> {
    Box::pin(async move {
        let lookup = Lookup::Existing(&request.group);
        call_coordinator(cluster, "delete the offsets", lookup, |channel| request.send(channel)).await?;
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
        call_coordinator(cluster, "evict the member", lookup, |channel| request.send(channel)).await
    })
}

/// See [`Admin::lift_evictions`](crate::Admin::lift_evictions).
pub(super) fn lift_evictions(cluster: &Cluster, group: String) -> BoxFuture<'_, Result<bool, ClientError>> {
    Box::pin(async move {
        let mut request = LiftEvictionsRequest::default();
        request.group = group;

        // Any node serves this call, because a ban outlasts its group.
        let call = Call { what: "lift the evictions", repeat: Repeat::Safe, timeout: cluster.request_timeout };
        Ok(cluster.call(call, |channel| request.send(channel)).await?.lifted)
    })
}
