//! Metadata for clients: nodes, topics and partition leaders, as this node sees them.

use std::{collections::BTreeSet, sync::Arc};

use busbar_machine::catalog::TopicKind;
use busbar_proto::{NodeId, Reason, Refusal, v1};
use tokio::sync::watch;

use super::{context::RequestContext, views};
use crate::cluster::{LocalNode, serving::Target};

/// Responds to metadata requests from this node's state, without calling other nodes.
pub(crate) struct MetadataHandler {
    node: Arc<LocalNode>,
}

impl MetadataHandler {
    pub(crate) fn new(node: Arc<LocalNode>) -> Self {
        Self { node }
    }

    /// This node's id, and its cluster's if it serves one. Waits briefly while the node starts. Cancel safe.
    pub(crate) async fn identify(&self) -> (NodeId, Option<String>) {
        self.node.serving.wait_started().await;
        (self.node.id(), self.node.identity.cluster_id().filter(|_| self.node.refusal_to_serve().is_none()))
    }

    /// Checks that this node may handle a request. `cluster_id` is from [`MetadataHandler::identify`].
    pub(crate) fn admit(&self, target: &Target, cluster_id: Option<&str>) -> Result<(), Refusal> {
        match self.node.refusal_to_serve() {
            Some(reason) => Err(Refusal::new(Reason::ShuttingDown, reason)),
            None => target.check(cluster_id, self.node.id()),
        }
    }

    /// The cluster as this node sees it, limited to `topics` unless that is empty. Unknown names are left out. Internal
    /// topics are included only by name.
    pub(crate) fn get(&self, _context: &RequestContext, topics: &[String]) -> v1::MetadataResponse {
        let wanted: BTreeSet<&str> = topics.iter().map(String::as_str).collect();
        let version = *self.node.leaders.watch().borrow();
        self.node.catalog.read(|catalog| {
            let topics = catalog.topics().filter(|topic| match wanted.is_empty() {
                true => topic.kind == TopicKind::Records,
                false => wanted.contains(topic.name.as_str()),
            });
            v1::MetadataResponse {
                cluster: self.node.config.cluster.name.clone(),
                version,
                nodes: views::nodes(&self.node, catalog),
                topics: topics.map(|topic| views::topic(&self.node, catalog, topic)).collect(),
                answered_by: self.node.id().get(),
                time_ms: 0,
            }
        })
    }

    /// The error for an unknown topic. It suggests the closest existing name.
    pub(crate) fn unknown_topic(&self, _context: &RequestContext, name: &str) -> Refusal {
        self.node.catalog.read(|catalog| catalog.unknown_topic(name))
    }

    /// A version that changes whenever the metadata may have changed.
    pub(crate) fn watch(&self, _context: &RequestContext) -> watch::Receiver<u64> {
        self.node.leaders.watch()
    }
}
