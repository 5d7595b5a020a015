//! Topic administration: create, list, alter, grow and delete.

use std::{sync::Arc, time::Duration};

use busbar_machine::catalog::{Access, Command, ConfigChange, Outcome, Topic, TopicConfig, TopicKind};
use busbar_proto::{Reason, Refusal, TopicId, TopicName, v1};

use super::{
    authorization::{
        Authorizer,
        topics::{filter_hint, is_visible, require_creation},
    },
    context::RequestContext,
    views,
};
use crate::cluster::{LocalNode, placement::wait_for_racks};

/// How long this node waits to apply a change that the catalog's leader has committed.
const APPLIED_WAIT: Duration = Duration::from_secs(10);

/// How long the creation or growth of a topic waits for the partitions' leaders before it responds anyway.
const LEADERS_WAIT: Duration = Duration::from_secs(10);

/// Changes topics through the catalog.
pub(crate) struct TopicHandler {
    node: Arc<LocalNode>,
    authorizer: Arc<Authorizer>,
}

impl TopicHandler {
    pub(crate) fn new(node: Arc<LocalNode>, authorizer: Arc<Authorizer>) -> Self {
        Self { node, authorizer }
    }

    /// Creates a topic and waits until its partitions have leaders.
    pub(crate) async fn create(
        &self,
        context: &RequestContext,
        name: TopicName,
        partitions: u32,
        config: TopicConfig,
    ) -> Result<v1::Topic, Refusal> {
        require_creation(&self.authorizer, context, name.as_str(), partitions, &config).await?;
        wait_for_racks(&self.node).await;
        let id = TopicId::from_bytes(rand::random());
        let command = Command::CreateTopic {
            name: name.as_str().to_owned(),
            id,
            partitions,
            config,
            unreachable: self.node.unreachable_nodes(),
            node_replicas_max: Some(self.node.config.limits.replicas_max),
            properties: Default::default(),
            assignments: Vec::new(),
        };
        let _: Outcome = self.submit(context, "topic.create", name.as_str(), command).await?;
        self.node.catalog.wait_until(LEADERS_WAIT, |catalog| catalog.topic_by_id(id).is_some()).await;
        self.wait_for_leaders(id).await;
        let gone = || Refusal::new(Reason::UnknownTopic, format!("topic {name} was deleted meanwhile"));
        self.node
            .catalog
            .read(|catalog| Ok(views::topic(&self.node, catalog, catalog.topic_by_id(id).ok_or_else(gone)?)))
    }

    /// Adds partitions to the topic that currently has this name, and waits until they have leaders.
    pub(crate) async fn grow(&self, context: &RequestContext, name: String, partitions: u32) -> Result<(), Refusal> {
        self.authorizer.require(context, Access::ManageTopic(&name)).await?;
        wait_for_racks(&self.node).await;
        let command = Command::GrowTopic {
            id: self.node.catalog.read(|catalog| catalog.topic_by_name(&name).map(|topic| topic.id)),
            name: name.clone(),
            partitions,
            unreachable: self.node.unreachable_nodes(),
            node_replicas_max: self.node.config.limits.replicas_max,
            assignments: Vec::new(),
        };
        let id = match self.submit(context, "topic.grow", &name, command).await? {
            Outcome::TopicGrown { id } => id,
            other => return Err(unexpected(&other)),
        };
        let is_grown = |topic: &Topic| topic.partitions.len() >= partitions as usize;
        self.node.catalog.wait_until(APPLIED_WAIT, |catalog| catalog.topic_by_id(id).is_some_and(is_grown)).await;
        self.wait_for_leaders(id).await;
        Ok(())
    }

    /// Every partition count that a topic has had, with each growth that was committed before this call.
    pub(crate) async fn partition_counts(&self, context: &RequestContext, id: TopicId) -> Result<Vec<u32>, Refusal> {
        self.authorizer.admit(context).await?;
        if !self.node.catalog.catch_up().await {
            let message = "this node can't confirm that its catalog is current: is a quorum of the nodes running?";
            return Err(Refusal::new(Reason::NoLeader, message));
        }
        self.authorizer.require_topic(context, id, |name| Access::DescribeTopic(name)).await?;
        let counts = self.node.catalog.read(|catalog| Some(catalog.topic_by_id(id)?.partition_counts().collect()));
        counts.ok_or_else(|| Refusal::new(Reason::UnknownTopic, format!("no topic has the id {id}: it was deleted")))
    }

    /// Runs and audits an authorized change of a topic.
    async fn submit(
        &self,
        context: &RequestContext,
        action: &str,
        name: &str,
        command: Command,
    ) -> Result<Outcome, Refusal> {
        let submitted = self.authorizer.audit().record(context, action, name, self.node.catalog.submit(command)).await;
        submitted.map_err(|refusal| filter_hint(&self.authorizer, context, name, refusal))
    }

    async fn wait_for_leaders(&self, topic: TopicId) {
        let mut watch = self.node.leaders.watch();
        let all_led = watch.wait_for(|_| self.has_leaders(topic));
        let _ = tokio::time::timeout(LEADERS_WAIT, all_led).await;
    }

    fn has_leaders(&self, topic: TopicId) -> bool {
        self.node.catalog.read(|catalog| {
            let found = catalog.topic_by_id(topic);
            found.is_none_or(|topic| topic.partitions.iter().all(|group| self.node.leaders.leader(*group).is_some()))
        })
    }

    /// Lists the topics that the caller may see, except the internal ones.
    pub(crate) async fn list(&self, context: &RequestContext) -> Result<v1::ListTopicsResponse, Refusal> {
        self.authorizer.admit(context).await?;
        Ok(self.node.catalog.read(|catalog| v1::ListTopicsResponse {
            topics: catalog
                .topics()
                .filter(|topic| topic.kind == TopicKind::Records)
                .filter(|topic| is_visible(&self.authorizer, context, topic.name.as_str()))
                .map(|topic| views::topic(&self.node, catalog, topic))
                .collect(),
        }))
    }

    /// Changes the settings of the topic that currently has this name, and waits until this node has applied the
    /// change.
    pub(crate) async fn alter(
        &self,
        context: &RequestContext,
        name: String,
        change: ConfigChange,
    ) -> Result<v1::Topic, Refusal> {
        self.authorizer.require(context, Access::ManageTopic(&name)).await?;
        let id = self.node.catalog.read(|catalog| catalog.topic_by_name(&name).map(|topic| topic.id));
        let command = Command::AlterTopic { name: name.clone(), id, number: rand::random(), change };
        let (id, changes) = match self.submit(context, "topic.alter", &name, command).await? {
            Outcome::TopicAltered { id, changes } => (id, changes),
            other => return Err(unexpected(&other)),
        };
        let mut altered = None;
        let is_known = self.node.catalog.wait_until(APPLIED_WAIT, |catalog| {
            let topic = catalog.topic_by_id(id).filter(|topic| topic.changes.count() >= changes);
            altered = topic.map(|topic| views::topic(&self.node, catalog, topic));
            altered.is_some()
        });
        is_known.await;
        altered.ok_or_else(|| {
            let message = format!(
                "topic '{name}' was altered, but has since been deleted or this node lags behind: describe it to check"
            );
            Refusal::new(Reason::OutcomeUnknown, message)
        })
    }

    /// Deletes the topic that currently has this name.
    pub(crate) async fn delete(&self, context: &RequestContext, name: String) -> Result<(), Refusal> {
        self.authorizer.require(context, Access::ManageTopic(&name)).await?;
        let id = self.node.catalog.read(|catalog| catalog.topic_by_name(&name).map(|topic| topic.id));
        self.submit(context, "topic.delete", &name, Command::DeleteTopic { name: name.clone(), id }).await.map(drop)
    }
}

fn unexpected(outcome: &Outcome) -> Refusal {
    Refusal::new(Reason::Internal, format!("unexpected response from the catalog: {outcome:?}"))
}
