//! Authorizes and audits consumer group administration on the node that the client called, and removes from its
//! responses the groups and topics that the caller may not see.

use std::sync::Arc;

use busbar_machine::catalog::{Access, Operation};
use busbar_macros::boxed;
use busbar_proto::{GroupName, Refusal, v1};

use super::admin::{GroupAdminHandler, ResetOffsets};
use crate::{
    cluster::LocalNode,
    service::{
        RequestContext,
        authorization::{Authorizer, topics},
        validate,
    },
};

/// A [`GroupAdminHandler`] for clients.
pub struct AuthorizedGroupAdmin {
    admin: GroupAdminHandler,
    authorizer: Arc<Authorizer>,
}

impl AuthorizedGroupAdmin {
    pub(crate) fn new(node: Arc<LocalNode>, authorizer: Arc<Authorizer>) -> Self {
        Self { admin: GroupAdminHandler::new(node), authorizer }
    }

    #[boxed]
    pub async fn list(&self, context: &RequestContext, direct: bool) -> Result<v1::ListGroupsResponse, Refusal> {
        self.authorizer.admit(context).await?;
        let mut listing = self.admin.list(context, direct).await;
        listing.groups.retain(|summary| self.authorizer.allows(context, Access::DescribeGroup(&summary.group)));
        for summary in &mut listing.groups {
            summary.topics.retain(|topic| topics::is_visible(&self.authorizer, context, topic));
        }
        Ok(listing)
    }

    #[boxed]
    pub async fn describe(
        &self,
        context: &RequestContext,
        group: &GroupName,
        direct: bool,
    ) -> Result<v1::DescribeGroupResponse, Refusal> {
        self.authorizer.require(context, Access::DescribeGroup(group.as_str())).await?;
        let mut described = self.admin.describe(context, group, direct).await?;

        let is_visible = |topic: &String| topics::is_visible(&self.authorizer, context, topic);
        described.partitions.retain(|partition| is_visible(&partition.topic));
        described.members.iter_mut().for_each(|member| member.topics.retain(is_visible));
        Ok(described)
    }

    #[boxed]
    pub async fn watch_readers(
        &self,
        context: &RequestContext,
        request: &v1::WatchReadersRequest,
    ) -> Result<v1::WatchReadersResponse, Refusal> {
        let group = validate::group_name(&request.group)?;
        let topic = validate::topic_name(&request.topic)?;
        self.authorizer.require(context, Access::Publish(topic.as_str())).await?;
        self.admin.watch_readers(&group, &topic, request).await
    }

    #[boxed]
    pub async fn reset(&self, context: &RequestContext, request: ResetOffsets, direct: bool) -> Result<(), Refusal> {
        let group = request.group.clone();
        self.authorizer.require(context, Access::Group(group.as_str())).await?;
        topics::require_readable(
            &self.authorizer,
            context,
            request.entries.iter().map(|entry| entry.key.topic).collect(),
        )
        .await?;

        let reset = self.admin.reset(context, request, direct);
        self.authorizer.audit().record(context, "group.reset", group.as_str(), reset).await
    }

    #[boxed]
    pub async fn delete(&self, context: &RequestContext, group: &GroupName, direct: bool) -> Result<(), Refusal> {
        let name = group.as_str();
        let delete = self.admin.delete(context, group, direct);
        self.authorizer.change(context, Access::OnGroup(Operation::Delete, name), ("group.delete", name), delete).await
    }
}
