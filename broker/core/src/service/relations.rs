//! Serves the requests that link a topic to its owner, and those that report a topic's owners and ancestors.

use std::sync::Arc;

use busbar_machine::catalog::{
    Access, Ancestor, Catalog, DerivedTopic, Link, MATCH_PATTERNS, Operation, Role, Tie, Topic,
};
use busbar_macros::boxed;
use busbar_proto::{PartitionId, Reason, Refusal, TopicId, ops};
use bytes::Bytes;

use super::{
    RequestContext,
    audit::Changes,
    authorization::{
        Authorizer,
        topics::{is_visible, unknown_topic},
    },
    linking::{self, Choice, find},
    pattern_exclusion::{Exclusion, exclude_if_empty},
    validate,
};
use crate::cluster::{LocalNode, local_node::unknown_topic_id};

/// Serves the requests about relations between topics.
pub struct RelationHandler {
    node: Arc<LocalNode>,
    authorizer: Arc<Authorizer>,
}

impl RelationHandler {
    pub(crate) fn new(node: Arc<LocalNode>, authorizer: Arc<Authorizer>) -> Self {
        Self { node, authorizer }
    }

    /// Records what a topic was chosen for.
    #[boxed]
    pub async fn link(
        &self,
        context: &RequestContext,
        request: &ops::LinkTopicRequest,
    ) -> Result<ops::LinkTopicResponse, Refusal> {
        let topic = validate::topic_name(&request.topic)?;
        let owner = if request.owner.is_empty() { None } else { Some(validate::topic_name(&request.owner)?) };
        let role = match request.role() {
            ops::TopicRole::DeadLetters => Role::DeadLetters,
            ops::TopicRole::Journal => Role::Journal,
            ops::TopicRole::Replies => Role::Replies,
            ops::TopicRole::Shadow => Role::Shadow,
            _ => {
                let message = "a link needs a role: dead letters, journal, replies or shadow";
                return Err(Refusal::new(Reason::InvalidArgument, message));
            }
        };
        let owner = owner.as_ref().map(|name| name.as_str());
        self.link_as(context, owner, role, topic.as_str()).await
    }

    /// Like [`Self::link`], for the clients of 0.7.0, which state no role. Returns the topics that a restore would lack.
    #[boxed]
    pub async fn add_companion(
        &self,
        context: &RequestContext,
        topic: &str,
        companion: &str,
    ) -> Result<Vec<String>, Refusal> {
        let linked = self.link_as(context, Some(topic), Role::of_companion(topic, companion), companion).await?;
        Ok(linked.without_backup)
    }

    async fn link_as(
        &self,
        context: &RequestContext,
        owner: Option<&str>,
        role: Role,
        topic: &str,
    ) -> Result<ops::LinkTopicResponse, Refusal> {
        self.authorizer.require(context, Access::Publish(topic)).await?;
        if let Some(owner) = owner {
            self.authorizer.require(context, Access::Subscribe(owner)).await?;
            if owner == topic {
                return Err(Refusal::new(Reason::InvalidArgument, format!("topic '{topic}' can't own itself")));
            }
            self.require_existing(context, owner).await?;
        }
        self.require_existing(context, topic).await?;

        let may_alter = |name: &str| self.authorizer.allows(context, Access::OnTopic(Operation::AlterConfigs, name));
        let choice = Choice { topic, owners: owner.as_slice(), role, may_alter: &may_alter };
        let linked = linking::link(&self.node, &choice).await?;
        if linked.is_changed {
            let resource = owner.map_or_else(|| topic.to_owned(), |owner| format!("{owner} {topic}"));
            let mut changes = Changes::default();
            changes.set("role", format_args!("{role:?}"));
            self.authorizer.audit().write_change(context, ("topic.add_companion", resource.as_str()), &changes, None);
        }

        let lacking = linked.without_backup.iter().map(|name| name.to_string());
        let mut response = ops::LinkTopicResponse::default();
        response.still_matches = linked.still_matches;
        response.without_backup = lacking.filter(|name| is_visible(&self.authorizer, context, name)).collect();
        Ok(response)
    }

    /// The links in which the topic `name` is the owner or is owned; all links if the name is empty. The caller gets
    /// only the names that it may see.
    #[boxed]
    pub async fn links(&self, context: &RequestContext, name: &str) -> Result<ops::ListTopicLinksResponse, Refusal> {
        self.authorizer.admit(context).await?;
        let may_see = |name: &str| is_visible(&self.authorizer, context, name);

        let mut response = ops::ListTopicLinksResponse::default();
        if name.is_empty() || may_see(name) {
            response.links = self.node.catalog.read(|catalog| link_views(catalog, name));
        }
        response.links.retain(|link| may_see(&link.topic));
        for link in response.links.iter_mut().filter(|link| !link.owner.is_empty() && !may_see(&link.owner)) {
            link.owner.clear();
        }
        response.links.sort_by(|a, b| (&a.topic, &a.owner, a.role).cmp(&(&b.topic, &b.owner, b.role)));
        response.links.dedup_by(|a, b| (&a.topic, &a.owner, a.role) == (&b.topic, &b.owner, b.role));
        Ok(response)
    }

    /// Excludes a topic from patterns, for the clients of 0.7.0. Returns true if patterns go on matching the topic,
    /// because it has had records or the caller may not alter it.
    #[boxed]
    pub async fn exclude_from_patterns(&self, context: &RequestContext, topic: &str) -> Result<bool, Refusal> {
        self.authorizer.require(context, Access::Publish(topic)).await?;
        self.require_existing(context, topic).await?;

        let may_alter = self.authorizer.allows(context, Access::OnTopic(Operation::AlterConfigs, topic));
        let exclusion = exclude_if_empty(&self.node, topic, may_alter).await?;
        if exclusion == Exclusion::Made {
            let mut changes = Changes::default();
            changes.set(MATCH_PATTERNS, false);
            self.authorizer.audit().write_change(context, ("topic.alter", topic), &changes, None);
        }
        Ok(matches!(exclusion, Exclusion::HasRecords | Exclusion::NotAllowed))
    }

    async fn require_existing(&self, context: &RequestContext, name: &str) -> Result<(), Refusal> {
        if find(&self.node, name).is_none() {
            self.authorizer.catch_up().await?;
            find(&self.node, name).ok_or_else(|| unknown_topic(&self.authorizer, context, name))?;
        }
        Ok(())
    }

    /// Audits that the caller is about to discard dead letters of `topic`, by an entry in the topic's journal.
    #[boxed]
    pub async fn announce_discard(&self, context: &RequestContext, topic: &str, letters: u64) -> Result<(), Refusal> {
        let journal = DerivedTopic::journal_of(topic);
        self.authorizer.require(context, Access::Subscribe(topic)).await?;
        self.authorizer.require(context, Access::Publish(&journal)).await?;

        let resource = format!("{topic} letters={letters}");
        self.authorizer.audit().change(context, "dlq.discard", &resource, &Ok(()));
        Ok(())
    }

    /// The topics that a topic was restored from, nearest first.
    #[boxed]
    pub async fn ancestors(&self, context: &RequestContext, id: TopicId) -> Result<Vec<ops::TopicAncestor>, Refusal> {
        self.authorizer.admit(context).await?;
        if self.node.catalog.read(|catalog| catalog.topics().by_id(id).is_none()) {
            self.authorizer.catch_up().await?;
        }
        self.authorizer.require_topic(context, id, |name| Access::DescribeTopic(name)).await?;

        self.node.catalog.read(|catalog| {
            let topic = catalog.topics().by_id(id).ok_or_else(|| unknown_topic_id(id))?;
            // The lineage is not complete yet, and the caller would take stored progress for another topic's.
            if topic.config.remote.is_restoring {
                return Err(Refusal::new(Reason::NoLeader, format!("topic '{}' is being restored", topic.name)));
            }
            Ok(catalog.ancestors(id).map(|ancestor| ancestor_view(topic, ancestor)).collect())
        })
    }
}

fn ancestor_view(topic: &Topic, ancestor: &Ancestor) -> ops::TopicAncestor {
    let end_of = |partition| ancestor.ends.get(&PartitionId::new(partition)).map_or(0, |end| end.get());

    let mut view = ops::TopicAncestor::default();
    view.topic_id = Bytes::copy_from_slice(ancestor.id.as_bytes());
    view.shared_ends = (0..topic.partition_count()).map(end_of).collect();
    view
}

fn link_views(catalog: &Catalog, name: &str) -> Vec<ops::TopicLink> {
    let topics = catalog.topics();
    let table = topics.ownership();
    let rows: Vec<(TopicId, Link)> = match topics.by_name(name) {
        Some(topic) => {
            table.links_of(topic.id).iter().map(|link| (topic.id, *link)).chain(table.owned_by(topic.id)).collect()
        }
        None if name.is_empty() => table.iter().collect(),
        None => Vec::new(),
    };
    rows.into_iter().filter_map(|(id, link)| Some(link_view(catalog, topics.by_id(id)?, link))).collect()
}

fn link_view(catalog: &Catalog, topic: &Topic, link: Link) -> ops::TopicLink {
    let topics = catalog.topics();
    let owner = link.owner.and_then(|id| topics.by_id(id));

    let mut view = ops::TopicLink::default();
    view.topic = topic.name.to_string();
    view.owner = owner.map(|owner| owner.name.to_string()).unwrap_or_default();
    view.moves_with_owner =
        link.tie == Tie::Derived && owner.is_some_and(|owner| !topics.is_shared(topic.id, owner.id));
    view.set_role(match link.role {
        Role::DeadLetters => ops::TopicRole::DeadLetters,
        Role::Journal => ops::TopicRole::Journal,
        Role::Replays => ops::TopicRole::Replays,
        Role::Replies => ops::TopicRole::Replies,
        Role::Shadow => ops::TopicRole::Shadow,
    });
    view
}
