//! An operator's edits of a consumer group, which only its coordinator serves.

use std::time::Duration;

use busbar_proto::{
    filter::Filter,
    ops::{
        CreateGroupRequest, EvictMemberRequest, EvictMemberResponse, ForgetTopicRequest, LiftEvictionsRequest,
        ListScheduledRequest, ListScheduledResponse, SetGroupFilterRequest, SkipRecordRequest, SkipRecordResponse,
    },
    v1::DescribeGroupResponse,
};
use futures::future::BoxFuture;

use super::{
    Admin,
    coordinator::{Lookup, call_coordinator},
};
use crate::{cluster::Cluster, error::ClientError};

/// How long a change of the filter waits for the members that must release their partitions. It is a little longer
/// than their default revoke timeout.
const RELEASE_WAIT: Duration = Duration::from_secs(12);
const RELEASE_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// See [`Admin::skip_record`](crate::Admin::skip_record).
pub(super) fn skip(
    cluster: &Cluster,
    request: SkipRecordRequest,
) -> BoxFuture<'_, Result<SkipRecordResponse, ClientError>> {
    Box::pin(async move {
        let lookup = Lookup::Existing(&request.group);
        call_coordinator(cluster, "skip the record", lookup, &request).await
    })
}

/// See [`Admin::list_scheduled`](crate::Admin::list_scheduled).
pub(super) fn list_scheduled(
    cluster: &Cluster,
    request: ListScheduledRequest,
) -> BoxFuture<'_, Result<ListScheduledResponse, ClientError>> {
    Box::pin(async move {
        let lookup = Lookup::Existing(&request.group);
        call_coordinator(cluster, "list the scheduled records", lookup, &request).await
    })
}

/// See [`Admin::create_group`](crate::Admin::create_group).
pub(super) fn create(cluster: &Cluster, group: String) -> BoxFuture<'_, Result<(), ClientError>> {
    Box::pin(async move {
        let mut request = CreateGroupRequest::default();
        request.group = group;

        let lookup = Lookup::New(&request.group);
        call_coordinator(cluster, "create the consumer group", lookup, &request).await?;
        Ok(())
    })
}

/// See [`Admin::set_group_filter`].
pub(super) fn set_filter<'a>(
    admin: &'a Admin,
    group: &'a str,
    filter: Option<&'a str>,
) -> BoxFuture<'a, Result<DescribeGroupResponse, ClientError>> {
    Box::pin(async move {
        filter.map(str::parse::<Filter>).transpose()?;
        let mut request = SetGroupFilterRequest::default();
        group.clone_into(&mut request.group);
        filter.unwrap_or_default().clone_into(&mut request.filter);

        let cluster: &Cluster = &admin.cluster;
        call_coordinator(cluster, "set the filter", Lookup::New(group), &request).await?;

        // Until a member has released a partition, its own filter decides which records are done there.
        let deadline = cluster.env.now() + RELEASE_WAIT;
        loop {
            let described = admin.describe_group(group).await?;
            let waits = |id: u64| described.filter.as_ref().is_some_and(|filter| filter.waiting_members.contains(&id));
            let is_released = !described.partitions.iter().any(|state| waits(state.member_id));
            if is_released || cluster.env.now() >= deadline {
                return Ok(described);
            }
            crate::time::sleep(RELEASE_CHECK_INTERVAL).await;
        }
    })
}

/// See [`Admin::forget_topic`](crate::Admin::forget_topic).
pub(super) fn forget_topic(cluster: &Cluster, request: ForgetTopicRequest) -> BoxFuture<'_, Result<(), ClientError>> {
    Box::pin(async move {
        let lookup = Lookup::Existing(&request.group);
        call_coordinator(cluster, "delete the offsets", lookup, &request).await?;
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
        call_coordinator(cluster, "evict the member", lookup, &request).await
    })
}

/// See [`Admin::lift_evictions`](crate::Admin::lift_evictions).
pub(super) fn lift_evictions(cluster: &Cluster, group: String) -> BoxFuture<'_, Result<bool, ClientError>> {
    Box::pin(async move {
        let mut request = LiftEvictionsRequest::default();
        request.group = group;

        // Any node serves this call, because a ban outlasts its group.
        Ok(cluster.ask("lift the evictions", &request).await?.lifted)
    })
}
