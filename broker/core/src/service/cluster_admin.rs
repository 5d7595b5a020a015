//! Cluster administration: move partitions, drain nodes and remove nodes.
//!
//! Several partitions of a topic can share one Raft group, and then move together.

use std::sync::Arc;

use busbar_machine::catalog::{Access, Command, PlacedSet, Reassignment};
use busbar_proto::{NodeId, PartitionId, Refusal};

use super::{
    audit::Changes,
    authorization::Authorizer,
    context::RequestContext,
    loss::{self, Consent},
    topics::confirm_catalog,
};
use crate::cluster::{LocalNode, node_removal, storage_quotas};

/// Submits placement changes to the catalog. The controllers carry them out.
pub struct ClusterAdminHandler {
    node: Arc<LocalNode>,
    authorizer: Arc<Authorizer>,
}

impl ClusterAdminHandler {
    pub(crate) fn new(node: Arc<LocalNode>, authorizer: Arc<Authorizer>) -> Self {
        Self { node, authorizer }
    }

    /// Starts to move a partition.
    pub async fn move_partition(
        &self,
        context: &RequestContext,
        topic: String,
        partition: PartitionId,
        to: Vec<NodeId>,
        consent: Consent,
    ) -> Result<(), Refusal> {
        if consent == Consent::Withheld {
            self.authorizer.require(context, Access::Admin).await?;
            confirm_catalog(&self.node).await?;
            loss::check_move(&self.node, &topic, partition, &to)?;
        }

        let command = Command::MovePartition { topic: topic.clone(), partition, to: to.clone() };
        self.start_move(context, &topic, partition, &to, command).await
    }

    /// Starts to move the Raft group of `partition`, unless that would undo the move of a partition that is not named.
    /// Only Kafka's protocol asks for this, so it has consent to delete replicas.
    pub async fn reassign(
        &self,
        context: &RequestContext,
        topic: &str,
        partition: PartitionId,
        wanted: Reassignment,
    ) -> Result<(), Refusal> {
        let to = wanted.to.clone();
        self.start_move(context, topic, partition, &to, Command::Reassign(wanted)).await
    }

    /// `to` has the replicas that `command` asks for.
    async fn start_move(
        &self,
        context: &RequestContext,
        topic: &str,
        partition: PartitionId,
        to: &[NodeId],
        command: Command,
    ) -> Result<(), Refusal> {
        let resource = format!("{topic}/{partition}");
        let from = self
            .node
            .catalog
            .read(|catalog| Some(catalog.set_of(catalog.topics().by_name(topic)?.id, partition)?.replicas.clone()));
        let before = from.as_deref().map(<[NodeId]>::len);
        let after = to.len();
        let mut changes = Changes::default();
        changes.replace("replicas", from.as_deref().map(node_list), Some(node_list(to)));

        let start = async {
            let has_partition = |set: &PlacedSet| set.members().any(|member| member == partition);
            storage_quotas::check_replicas(&self.node, topic, after, has_partition).await?;
            let max = self.node.config.limits.replicas_max;
            self.node.catalog.read(|catalog| catalog.check_room_to_hand_down(topic, after, &command, max))?;
            self.node.catalog.submit(command).await
        };
        self.authorizer.require(context, Access::Admin).await?;
        let audit = self.authorizer.audit();
        let _ = audit.record_changes(context, ("partition.move", resource.as_str()), changes, start).await?;
        if let Some(before) = before.filter(|before| after < *before) {
            tracing::warn!(partition = resource, before, after, "a move deletes replicas of a partition");
        }
        Ok(())
    }

    /// Starts to move all replicas off a node. Returns the number of moves.
    pub async fn drain_node(&self, context: &RequestContext, node: NodeId) -> Result<u32, Refusal> {
        let drain = node_removal::drain(&self.node, node);
        self.authorizer.change(context, Access::Admin, ("node.drain", &node.to_string()), drain).await
    }

    /// Removes a node that has no replicas.
    pub async fn remove_node(&self, context: &RequestContext, node: NodeId) -> Result<(), Refusal> {
        let remove = node_removal::remove(&self.node, node);
        self.authorizer.change(context, Access::Admin, ("node.remove", &node.to_string()), remove).await
    }
}

pub(super) fn node_list(nodes: &[NodeId]) -> String {
    nodes.iter().map(NodeId::to_string).collect::<Vec<_>>().join(",")
}
