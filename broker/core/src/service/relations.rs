//! Records a topic's companions for clients and queues, and reports a restored topic's ancestors.
//!
//! Dead-letter topics and replay journals are examples of companions.

use std::sync::Arc;

use busbar_machine::catalog::{
    Access, Ancestor, Catalog, Command, CompanionUpload, Companions, DerivedTopic, MATCH_PATTERNS, Operation,
    RelationCommand, Topic, TopicKind,
};
use busbar_macros::boxed;
use busbar_proto::{PartitionId, Reason, Refusal, TopicId, TopicName, ops};
use bytes::Bytes;

use super::{
    RequestContext,
    audit::Changes,
    authorization::{
        Authorizer,
        topics::{is_visible, unknown_topic},
    },
    derived_topics,
    pattern_exclusion::{Exclusion, exclude_if_empty, has_had_records},
    topic_configs::defaults::TopicDefaults,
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

    /// Records that a restore of `topic` needs `companion`. Returns the topics that a restore would still lack, because
    /// the caller may not turn on their remote storage.
    #[boxed]
    pub async fn add_companion(
        &self,
        context: &RequestContext,
        topic: &str,
        companion: &str,
    ) -> Result<Vec<String>, Refusal> {
        self.authorizer.require(context, Access::Publish(companion)).await?;
        self.authorizer.require(context, Access::Subscribe(topic)).await?;
        if topic == companion {
            return Err(Refusal::new(Reason::InvalidArgument, format!("topic '{topic}' can't be its own companion")));
        }

        self.require_existing(context, topic).await?;
        self.require_existing(context, companion).await?;

        let links = Links::new(&self.node, topic, companion, |access| self.authorizer.allows(context, access));
        if !links.are_stored(&self.node) {
            let resource = format!("{topic} {companion}");
            self.authorizer.audit().record(context, "topic.add_companion", &resource, links.store(&self.node)).await?;
        }

        let lacking = links.without_backup(&self.node).into_iter().map(|name| name.to_string());
        Ok(lacking.filter(|name| is_visible(&self.authorizer, context, name)).collect())
    }

    /// Excludes a topic for dead letters, replies or a journal from patterns. Returns true if patterns go on matching
    /// the topic, because it has had records or the caller may not alter it.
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

fn find(node: &LocalNode, name: &str) -> Option<Topic> {
    let topic = node.catalog.read(|catalog| catalog.topics().by_name(name).cloned());
    topic.filter(|topic| topic.kind == TopicKind::Records)
}

/// The entries that the catalog needs for one companion: the companion itself, and the journal of its replays.
pub(super) struct Links(Vec<Link>);

impl Links {
    /// `allows` decides for the principal that has chosen the companion. Missing topics get no entry.
    pub(super) fn new(node: &LocalNode, topic: &str, companion: &str, allows: impl Fn(Access<'_>) -> bool) -> Self {
        // A stored journal may have no entry yet. Without one it would get no backup before its next replay.
        let journal = DerivedTopic::journal_of(companion);

        let mut links = Vec::new();
        for (owner_name, companion_name) in [(topic, companion), (companion, journal.as_str())] {
            // A default name, such as `orders.dlq`, implies its owner without an entry.
            if Companions::default_owner(companion_name) == Some(owner_name) {
                continue;
            }
            let Some(owner) = find(node, owner_name) else { continue };
            let Some(companion) = find(node, companion_name) else { continue };

            // The cluster turns on the companion's remote storage only if the principal could do that itself.
            let may_alter = allows(Access::OnTopic(Operation::AlterConfigs, companion_name));
            let upload = if may_alter { CompanionUpload::Automatic } else { CompanionUpload::Manual };
            links.push(Link { owner, companion, upload });
        }
        Self(links)
    }

    pub(super) fn are_stored(&self, node: &LocalNode) -> bool {
        node.catalog.read(|catalog| self.0.iter().all(|link| link.is_stored(catalog)))
    }

    pub(super) async fn store(&self, node: &LocalNode) -> Result<(), Refusal> {
        for link in &self.0 {
            if !node.catalog.read(|catalog| link.is_stored(catalog)) {
                link.store(node).await?;
            }
        }
        Ok(())
    }

    /// The companions whose remote storage an operator has to turn on.
    pub(super) fn without_backup(&self, node: &LocalNode) -> Vec<TopicName> {
        let manual = self.0.iter().filter(|link| link.upload == CompanionUpload::Manual);
        let lacking = manual.filter(|link| node.catalog.read(|catalog| link.lacks_backup(catalog)));
        lacking.map(|link| link.companion.name.clone()).collect()
    }
}

struct Link {
    owner: Topic,
    companion: Topic,
    upload: CompanionUpload,
}

impl Link {
    fn lacks_backup(&self, catalog: &Catalog) -> bool {
        let topics = catalog.topics();
        topics.should_be_remote(&self.owner) && topics.lacks_backup(&self.companion)
    }

    fn is_stored(&self, catalog: &Catalog) -> bool {
        catalog.topics().companions().has(self.owner.id, &self.companion.name, self.upload)
    }

    async fn store(&self, node: &LocalNode) -> Result<(), Refusal> {
        let topic = self.owner.id;
        let companion = self.companion.name.clone();
        // A queue tries again with every dead letter, and refused commands would fill the catalog's log.
        node.catalog.read(|catalog| catalog.topics().companions().check_room(topic, &companion))?;
        self.lift_default_retention(node).await?;

        let command = RelationCommand::AddCompanion { topic, companion, upload: self.upload };
        node.catalog.submit(Command::Relation(command)).await.map(drop)
    }

    /// A topic got the cluster's default retention before anyone chose it for dead letters, which must not expire by
    /// default. This happens only at the first choice, so a retention that is set later stays.
    async fn lift_default_retention(&self, node: &LocalNode) -> Result<(), Refusal> {
        let name = &self.companion.name;
        let config = &self.companion.config;
        let may_alter = self.upload == CompanionUpload::Automatic;
        let was_chosen = node.catalog.read(|catalog| {
            let companions = catalog.topics().companions();
            if may_alter { companions.contains_automatic(name) } else { companions.contains(name) }
        });
        // A topic with a derived name gets no default, so its retention is someone's choice.
        let has_retention = config.retention_ms.is_some() || config.retention_bytes.is_some();
        if was_chosen || !has_retention || DerivedTopic::of(name.as_str()).is_some() {
            return Ok(());
        }

        // The right to publish is not enough to keep other people's records for longer.
        let may_lift = may_alter || !has_had_records(node, &self.companion).await?;
        let change = node.catalog.read(|catalog| TopicDefaults::of(catalog).lifted_retention(config));
        let Some(change) = change.filter(|_| may_lift) else {
            tracing::warn!(
                "the retention of {name} will delete the dead letters there; `busbar topic set` can lift it"
            );
            return Ok(());
        };

        derived_topics::alter(node, &self.companion, change).await?;
        tracing::info!(topic = %name, "lifted the default retention of a topic that is chosen for dead letters");
        Ok(())
    }
}
