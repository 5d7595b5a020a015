//! Topic administration: create, list, alter and delete.

use std::{sync::Arc, time::Duration};

use busbar_machine::catalog::{Command, ConfigChange, Outcome, TopicConfig, TopicKind};
use busbar_proto::{Reason, Refusal, TopicId, TopicName, v1};

use super::{context::RequestContext, views};
use crate::cluster::LocalNode;

/// How long this node waits to apply a change that the catalog's leader has committed.
const APPLIED_WAIT: Duration = Duration::from_secs(10);

/// How long topic creation waits for the partitions' leaders before it responds anyway.
const LEADERS_WAIT: Duration = Duration::from_secs(10);

/// Changes topics through the catalog.
pub(crate) struct TopicHandler {
    node: Arc<LocalNode>,
}

impl TopicHandler {
    pub(crate) fn new(node: Arc<LocalNode>) -> Self {
        Self { node }
    }

    /// Creates a topic and waits until its partitions have leaders.
    pub(crate) async fn create(
        &self,
        _context: &RequestContext,
        name: TopicName,
        partitions: u32,
        config: TopicConfig,
    ) -> Result<v1::Topic, Refusal> {
        let id = TopicId::from_bytes(rand::random());
        let command = Command::CreateTopic {
            name: name.as_str().to_owned(),
            id,
            partitions,
            config,
            unreachable: self.node.unreachable_nodes(),
            node_replicas_max: Some(self.node.config.limits.replicas_max),
        };
        let _: Outcome = self.node.catalog.submit(command).await?;
        self.node.catalog.wait_until(LEADERS_WAIT, |catalog| catalog.topic_by_id(id).is_some()).await;
        let mut watch = self.node.leaders.watch();
        let all_led = watch.wait_for(|_| self.has_leaders(id));
        let _ = tokio::time::timeout(LEADERS_WAIT, all_led).await;
        let gone = || Refusal::new(Reason::UnknownTopic, format!("topic {name} was deleted meanwhile"));
        self.node
            .catalog
            .read(|catalog| Ok(views::topic(&self.node, catalog, catalog.topic_by_id(id).ok_or_else(gone)?)))
    }

    fn has_leaders(&self, topic: TopicId) -> bool {
        self.node.catalog.read(|catalog| {
            let found = catalog.topic_by_id(topic);
            found.is_none_or(|topic| topic.partitions.iter().all(|group| self.node.leaders.leader(*group).is_some()))
        })
    }

    /// Lists all topics except the internal ones.
    pub(crate) fn list(&self, _context: &RequestContext) -> v1::ListTopicsResponse {
        self.node.catalog.read(|catalog| v1::ListTopicsResponse {
            topics: catalog
                .topics()
                .filter(|topic| topic.kind == TopicKind::Records)
                .map(|topic| views::topic(&self.node, catalog, topic))
                .collect(),
        })
    }

    /// Changes the settings of the topic that currently has this name, and waits until this node has applied the
    /// change.
    pub(crate) async fn alter(
        &self,
        _context: &RequestContext,
        name: String,
        change: ConfigChange,
    ) -> Result<v1::Topic, Refusal> {
        let id = self.node.catalog.read(|catalog| catalog.topic_by_name(&name).map(|topic| topic.id));
        let command = Command::AlterTopic { name: name.clone(), id, number: rand::random(), change };
        let (id, changes) = match self.node.catalog.submit(command).await? {
            Outcome::TopicAltered { id, changes } => (id, changes),
            other => {
                return Err(Refusal::new(Reason::Internal, format!("unexpected response from the catalog: {other:?}")));
            }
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
    pub(crate) async fn delete(&self, _context: &RequestContext, name: String) -> Result<(), Refusal> {
        let id = self.node.catalog.read(|catalog| catalog.topic_by_name(&name).map(|topic| topic.id));
        self.node.catalog.submit(Command::DeleteTopic { name, id }).await.map(drop)
    }
}
