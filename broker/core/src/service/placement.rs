//! Rebalances, cancelled moves and ended drains, and the description of where replicas are.
//!
//! Healing does not balance a pinned Raft group. The first node in a list of replicas is the preferred leader. A set's
//! partitions move together.

use std::{cmp::Reverse, collections::BTreeMap, sync::Arc, time::Duration};

use busbar_machine::catalog::{Access, Catalog, Command, HealingCommand, Outcome, PlannedMove, RebalanceState};
use busbar_macros::boxed;
use busbar_planted::{Bug, planted};
use busbar_proto::{NodeId, PartitionId, Reason, Refusal, ops};

use super::{audit::Changes, authorization::Authorizer, cluster_admin::node_list, context::RequestContext};
use crate::cluster::{
    LocalNode, healing,
    placement::{Excluded, Goal, plan_rebalance, wait_for_racks},
    usability::{Fault, Usability},
};

/// The moves that a response lists. With the longest topic names they take a quarter of a message.
const MOVES_LISTED_MAX: usize = 10_000;
/// The entries of each list in the status of healing.
const HEALING_LISTED_MAX: usize = 100;
/// How long this node waits to apply a change, so that the caller's next request sees it.
const APPLIED_WAIT: Duration = Duration::from_secs(5);

/// Plans rebalances and submits placement changes to the catalog. The controllers carry them out.
pub struct PlacementHandler {
    node: Arc<LocalNode>,
    authorizer: Arc<Authorizer>,
}

impl PlacementHandler {
    pub(crate) fn new(node: Arc<LocalNode>, authorizer: Arc<Authorizer>) -> Self {
        Self { node, authorizer }
    }

    /// Describes the nodes' racks and loads, and the latest rebalance.
    pub async fn describe(&self, context: &RequestContext) -> Result<ops::DescribePlacementResponse, Refusal> {
        self.authorizer.require(context, Access::Monitor).await?;
        let mut response = ops::DescribePlacementResponse::default();
        self.node.catalog.read(|catalog| {
            response.nodes = node_placements(catalog).into_values().collect();
            response.rebalance = rebalance_progress(catalog);
        });
        response.healing = healing_status(&self.node);

        let usability = Usability::of(&self.node);
        let with_fault = |fault| usability.with_fault(fault).into_iter().map(NodeId::get).collect();
        response.stalled_nodes = with_fault(Fault::Stalled);
        // The planted bug is deliberate, for the simulator's self-test.
        if !planted(Bug::StatusHidesFullDisks) {
            response.full_nodes = with_fault(Fault::DiskFull);
        }

        let now = self.node.clock.now();
        let nodes = response.nodes.iter().map(|placement| placement.node);
        response.unreported_nodes = nodes.filter(|node| !self.node.leaders.is_alive(NodeId::new(*node), now)).collect();

        response.catalog_voters_changing = self.node.catalog.group().is_joint_consensus();
        response.catalog_voters = self.node.catalog.group().members().0.into_iter().map(NodeId::get).collect();
        Ok(response)
    }

    /// The racks of the nodes that have one. Like metadata, they need no right.
    pub async fn racks(&self, context: &RequestContext) -> Result<ops::ListRacksResponse, Refusal> {
        self.authorizer.admit(context).await?;
        let mut response = ops::ListRacksResponse::default();
        self.node.catalog.read(|catalog| {
            for (id, rack) in catalog.nodes().iter().filter_map(|node| Some((node.id, node.rack.clone()?))) {
                let mut listed = ops::NodeRack::default();
                listed.node = id.get();
                listed.rack = rack;
                response.racks.push(listed);
            }
        });
        Ok(response)
    }

    /// Plans a rebalance, and starts it unless this is a dry run or there is nothing to move.
    #[boxed]
    pub async fn rebalance(&self, context: &RequestContext, dry_run: bool) -> Result<ops::RebalanceResponse, Refusal> {
        if dry_run {
            self.authorizer.require(context, Access::Admin).await?;
            return self.plan(dry_run).await;
        }
        self.authorizer.change(context, Access::Admin, ("rebalance.start", "cluster"), self.plan(dry_run)).await
    }

    async fn plan(&self, dry_run: bool) -> Result<ops::RebalanceResponse, Refusal> {
        let catalog = &self.node.catalog;
        if !dry_run {
            self.catch_up().await?;
        }

        wait_for_racks(&self.node).await;
        let excluded = Excluded::of(&self.node);
        let moves = plan_rebalance(&self.node, &excluded, Goal::CountsAndWeights).await?;
        let (mut response, last_number) = catalog.read(|catalog| {
            (describe_plan(catalog, &excluded, &moves), catalog.placement().rebalance().map_or(0, |last| last.number))
        });

        // The response has the number of the running rebalance, or 0.
        let is_already_running = response.number != 0;
        if !dry_run && !is_already_running && !moves.is_empty() {
            let start = Command::StartRebalance { number: last_number + 1, planned: response.planned };
            response.number = match catalog.submit(start).await? {
                Outcome::RebalanceRecorded { number } => number,
                other => return Err(unexpected(&other)),
            };
            let is_applied =
                |catalog: &Catalog| catalog.placement().rebalance().is_some_and(|known| known.number > last_number);
            catalog.wait_until(APPLIED_WAIT, is_applied).await;
        }
        Ok(response)
    }

    /// Cancels the running rebalance. Returns the number of cancelled moves, or `None` if no rebalance is running.
    pub async fn cancel_rebalance(&self, context: &RequestContext) -> Result<Option<u32>, Refusal> {
        self.authorizer.change(context, Access::Admin, ("rebalance.cancel", "cluster"), self.end_rebalance()).await
    }

    async fn end_rebalance(&self) -> Result<Option<u32>, Refusal> {
        self.catch_up().await?;
        let catalog = &self.node.catalog;
        let running = |catalog: &Catalog| catalog.placement().running_rebalance().map(|running| running.number);
        let Some(number) = catalog.read(running) else { return Ok(None) };

        let outcome = catalog.submit(Command::CancelRebalance { number }).await?;
        let Outcome::RebalanceEnded { cancelled } = outcome else { return Err(unexpected(&outcome)) };
        catalog.wait_until(APPLIED_WAIT, |catalog| running(catalog) != Some(number)).await;
        Ok(Some(cancelled))
    }

    /// Cancels a partition's move. Returns the replicas that it returns to.
    pub async fn cancel_move(
        &self,
        context: &RequestContext,
        topic: &str,
        partition: PartitionId,
    ) -> Result<Vec<NodeId>, Refusal> {
        let resource = format!("{topic}/{partition}");
        self.authorizer.require(context, Access::Admin).await?;

        let mut changes = Changes::default();
        self.node.catalog.read(|catalog| {
            if let Some(set) = catalog.topics().by_name(topic).and_then(|topic| catalog.set_of(topic.id, partition)) {
                changes.replace("target replicas", Some(node_list(set.target())), Some(node_list(&set.replicas)));
            }
        });
        let cancel = self.end_move(topic, partition);
        self.authorizer
            .audit()
            .record_changes(context, ("partition.cancel_move", resource.as_str()), changes, cancel)
            .await
    }

    async fn end_move(&self, topic: &str, partition: PartitionId) -> Result<Vec<NodeId>, Refusal> {
        self.catch_up().await?;
        let catalog = &self.node.catalog;
        let known = catalog.read(|catalog| {
            let topic = catalog.topics().require(topic)?;
            let known = catalog.set_of(topic.id, partition).cloned();
            known.ok_or_else(|| topic.unknown_partition(partition))
        })?;

        let outcome = catalog.submit(Command::CancelMove { group: known.group, move_id: known.move_id }).await?;
        let Outcome::MoveStarted { group, move_id } = outcome else { return Err(unexpected(&outcome)) };
        let is_applied =
            |catalog: &Catalog| catalog.placement().set(group).is_none_or(|known| known.move_id >= move_id);
        catalog.wait_until(APPLIED_WAIT, is_applied).await;
        Ok(known.replicas)
    }

    /// Ends a node's drain. Returns the number of cancelled moves.
    pub async fn undrain_node(&self, context: &RequestContext, node: NodeId) -> Result<u32, Refusal> {
        self.authorizer.change(context, Access::Admin, ("node.undrain", &node.to_string()), self.end_drain(node)).await
    }

    async fn end_drain(&self, node: NodeId) -> Result<u32, Refusal> {
        let catalog = &self.node.catalog;
        let outcome = catalog.submit(Command::UndrainNode { node }).await?;
        let Outcome::DrainEnded { cancelled } = outcome else { return Err(unexpected(&outcome)) };
        catalog.wait_until(APPLIED_WAIT, |catalog| catalog.nodes().get(node).is_none_or(|known| !known.draining)).await;
        Ok(cancelled)
    }

    /// Lets healing balance the pinned groups of a topic, or of all. Returns their number.
    pub async fn unpin(&self, context: &RequestContext, topic: Option<String>) -> Result<u32, Refusal> {
        let resource = topic.clone().unwrap_or_else(|| "cluster".to_owned());
        let unpin = self.node.catalog.submit(Command::Healing(HealingCommand::Unpin { topic }));
        match self.authorizer.change(context, Access::Admin, ("partition.unpin", &resource), unpin).await? {
            Outcome::SetsChanged { sets } => Ok(sets),
            other => Err(unexpected(&other)),
        }
    }

    /// Waits until the local catalog is current, because rebalances and cancellations are computed from it.
    async fn catch_up(&self) -> Result<(), Refusal> {
        if !self.node.catalog.catch_up().await {
            let message = "this node can't read the latest catalog: is a quorum of the cluster's nodes running?";
            return Err(Refusal::new(Reason::NoLeader, message));
        }
        Ok(())
    }
}

fn unexpected(outcome: &Outcome) -> Refusal {
    Refusal::new(Reason::Internal, format!("unexpected response from the catalog: {outcome:?}"))
}

fn count(items: usize) -> u32 {
    u32::try_from(items).unwrap_or(u32::MAX)
}

/// Counts each node's sets and preferred leaderships as they will be after the running moves. `leaving` counts the
/// replicas that the node will lose, including `abandoned` ones: the targets of a move that was redirected.
fn node_placements(catalog: &Catalog) -> BTreeMap<NodeId, ops::NodePlacement> {
    let mut nodes = BTreeMap::new();
    for node in catalog.nodes().iter() {
        let placement: &mut ops::NodePlacement = nodes.entry(node.id).or_default();
        placement.node = node.id.get();
        placement.rack = node.rack.clone().unwrap_or_default();
        placement.draining = node.draining;
    }

    for partition in catalog.placement().sets() {
        let target = partition.target();
        for (rank, node) in target.iter().enumerate() {
            nodes.entry(*node).and_modify(|placement| {
                placement.replicas += 1;
                placement.leaders += u32::from(rank == 0);
            });
        }
        for node in partition.replicas.iter().chain(&partition.abandoned).filter(|node| !target.contains(node)) {
            nodes.entry(*node).and_modify(|placement| placement.leaving += 1);
        }
    }
    nodes
}

pub(super) fn rebalance_progress(catalog: &Catalog) -> Option<ops::RebalanceProgress> {
    let rebalance = catalog.placement().rebalance()?;
    let mut progress = ops::RebalanceProgress::default();
    progress.set_state(match rebalance.state {
        RebalanceState::Running => ops::RebalanceState::Running,
        RebalanceState::Finished => ops::RebalanceState::Finished,
        RebalanceState::Cancelled => ops::RebalanceState::Cancelled,
    });
    progress.number = rebalance.number;
    progress.moving = count(catalog.placement().rebalance_moves().count());
    progress.done = rebalance.started.saturating_sub(progress.moving);
    progress.waiting = rebalance.waiting;
    Some(progress)
}

/// What healing has moved, and what it can't move. `None` if healing is turned off.
fn healing_status(node: &LocalNode) -> Option<ops::HealingStatus> {
    let ids = |nodes: &[NodeId]| nodes.iter().map(|node| node.get()).collect();
    let mut status = ops::HealingStatus::default();
    status.after_ms = Some(node.config.cluster.heal_after_ms.get()).filter(|after| *after > 0)?;
    status.active = healing::dead_after(node).is_some();
    status.dead_nodes = ids(&healing::dead_nodes(node));
    status.unrelieved_disks = healing::unrelieved_disks(node);

    let unhealed = healing::unhealed(node);
    status.unhealed = count(unhealed.len());
    for healing::Unhealed { name, node, obstacle } in unhealed.into_iter().take(HEALING_LISTED_MAX) {
        status.first_unhealed.push(format!("{name} on node {node}: {obstacle}"));
    }

    node.catalog.read(|catalog| {
        let pinned = || catalog.placement().sets().filter(|set| set.pinned);
        status.pinned = count(pinned().count());
        status.first_pinned = pinned().take(HEALING_LISTED_MAX).map(|set| set.name(catalog.topics())).collect();
        let mut moved: Vec<_> =
            catalog.placement().sets().filter_map(|set| Some((set, set.healed.as_ref()?))).collect();
        // Running moves come first, and then the most recent ones.
        moved.sort_by_key(|(set, healed)| (set.moving_to.is_none(), Reverse(healed.at_ms)));
        for (set, healed) in moved.into_iter().take(HEALING_LISTED_MAX) {
            let mut listed = ops::HealingMove::default();
            listed.partitions = set.name(catalog.topics());
            listed.from = ids(&healed.from);
            listed.to = ids(set.target());
            listed.reason = healed.cause.to_string();
            listed.time_ms = healed.at_ms;
            listed.done = set.moving_to.is_none();
            status.moves.push(listed);
        }
    });
    Some(status)
}

/// Adds `change` to the planned replica count of each node in `replicas`, and to the leader count of the first.
fn adjust_counts(nodes: &mut BTreeMap<NodeId, ops::PlannedNode>, replicas: &[NodeId], change: i32) {
    for (rank, id) in replicas.iter().enumerate() {
        let Some(node) = nodes.get_mut(id) else { continue };
        node.replicas_after = node.replicas_after.saturating_add_signed(change);
        if rank == 0 {
            node.leaders_after = node.leaders_after.saturating_add_signed(change);
        }
    }
}

/// Lists the planned moves, and each node's replicas and leaders before and after them.
fn describe_plan(catalog: &Catalog, excluded: &Excluded, moves: &[PlannedMove]) -> ops::RebalanceResponse {
    let mut response = ops::RebalanceResponse::default();
    let mut nodes = BTreeMap::new();
    for (id, before) in node_placements(catalog) {
        let node: &mut ops::PlannedNode = nodes.entry(id).or_default();
        node.replicas_after = before.replicas;
        node.leaders_after = before.leaders;
        node.unreachable = excluded.unreachable.contains(&id);
        node.disk_full = excluded.full.contains(&id);
        node.before = Some(before);
    }

    for planned in moves {
        let Some(partition) = catalog.placement().set(planned.group) else { continue };
        adjust_counts(&mut nodes, &planned.to, 1);
        adjust_counts(&mut nodes, partition.target(), -1);

        response.planned += 1;
        response.copies += count(planned.to.iter().filter(|node| !partition.replicas.contains(node)).count());
        if response.moves.len() < MOVES_LISTED_MAX {
            let mut listed = ops::PlannedMove::default();
            listed.topic =
                catalog.topics().by_id(partition.topic).map(|topic| topic.name.to_string()).unwrap_or_default();
            listed.partition = partition.partition.get();
            listed.moves_along = partition.members().skip(1).map(PartitionId::get).collect();
            listed.from = partition.replicas.iter().map(|node| node.get()).collect();
            listed.to = planned.to.iter().map(|node| node.get()).collect();
            response.moves.push(listed);
        }
    }

    response.number = catalog.placement().running_rebalance().map_or(0, |running| running.number);
    response.nodes = nodes.into_values().collect();
    response
}
