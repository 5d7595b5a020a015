//! Authorizes and audits consumer group administration on the node that the client called, and removes from its
//! responses the groups and topics that the caller may not see.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use busbar_machine::catalog::{Access, Operation};
use busbar_macros::boxed;
use busbar_proto::{GroupName, Refusal, v1};

use super::admin::{GroupAdminHandler, ResetOffsets};
use crate::{
    cluster::LocalNode,
    service::{
        RequestContext,
        audit::{Changes, topic_name},
        authorization::{Authorizer, topics},
        validate,
    },
};

/// How long a reset or a deletion waits for the offsets that it replaces, which only its audit record needs.
const OLD_OFFSETS_WAIT: Duration = Duration::from_secs(2);

/// A [`GroupAdminHandler`] for clients.
pub struct AuthorizedGroupAdmin {
    node: Arc<LocalNode>,
    admin: GroupAdminHandler,
    authorizer: Arc<Authorizer>,
}

impl AuthorizedGroupAdmin {
    pub(crate) fn new(node: Arc<LocalNode>, authorizer: Arc<Authorizer>) -> Self {
        Self { admin: GroupAdminHandler::new(node.clone()), node, authorizer }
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

        let changes = self.changes_of_reset(context, &request, direct).await;
        let reset = self.admin.reset(context, request, direct);
        self.authorizer.audit().record_changes(context, ("group.reset", group.as_str()), changes, reset).await
    }

    /// The offsets of a reset, with those that they replace if the coordinator reports them in time.
    #[boxed]
    async fn changes_of_reset(&self, context: &RequestContext, request: &ResetOffsets, direct: bool) -> Changes {
        let described = self.describe_for_audit(context, &request.group, direct).await;
        let mut committed = BTreeMap::new();
        for partition in described.iter().flat_map(|described| &described.partitions) {
            if let Some(commit) = &partition.committed {
                committed.insert((partition.topic.as_str(), partition.partition), commit.offset);
            }
        }

        let mut changes = Changes::default();
        for entry in &request.entries {
            let topic = self.node.catalog.read(|catalog| topic_name(catalog, entry.key.topic));
            let partition = entry.key.partition.get();
            let name = format!("{topic}/{partition} offset");
            if described.is_some() {
                changes.replace(&name, committed.get(&(topic.as_str(), partition)).copied(), Some(entry.offset.get()));
            } else {
                changes.set(&name, entry.offset.get());
            }
        }
        changes
    }

    #[boxed]
    pub async fn delete(&self, context: &RequestContext, group: &GroupName, direct: bool) -> Result<(), Refusal> {
        let name = group.as_str();
        self.authorizer.require(context, Access::OnGroup(Operation::Delete, name)).await?;

        let described = self.describe_for_audit(context, group, direct).await;
        let mut changes = Changes::default();
        for partition in described.iter().flat_map(|described| &described.partitions) {
            if let Some(commit) = &partition.committed {
                changes.replace(
                    &format!("{}/{} offset", partition.topic, partition.partition),
                    Some(commit.offset),
                    None,
                );
            }
        }

        let delete = self.admin.delete(context, group, direct);
        self.authorizer.audit().record_changes(context, ("group.delete", name), changes, delete).await
    }

    /// The group before a change; `None` unless its coordinator reports it in time.
    #[boxed]
    async fn describe_for_audit(
        &self,
        context: &RequestContext,
        group: &GroupName,
        direct: bool,
    ) -> Option<v1::DescribeGroupResponse> {
        tokio::time::timeout(OLD_OFFSETS_WAIT, self.admin.describe(context, group, direct)).await.ok()?.ok()
    }
}
