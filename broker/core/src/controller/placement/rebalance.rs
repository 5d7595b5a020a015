//! Runs the rebalance that the catalog records: plans it, and starts its moves a few at a time.
//!
//! The plan is only in the memory of the catalog's leader. It is computed again by a new leader, when the nodes change,
//! and when it is used up. The rebalance ends when a new plan is empty.

use std::{
    collections::VecDeque,
    sync::Arc,
    time::{Duration, Instant},
};

use busbar_machine::catalog::{Catalog, Command, MOVES_PER_COMMAND_MAX, Node, PlacedSet, PlannedMove};
use busbar_proto::Refusal;

use crate::cluster::{
    LocalNode,
    placement::{Excluded, Goal, plan_rebalance},
};

const TICK: Duration = Duration::from_millis(200);
/// How long a rebalance pauses for a node that has become unreachable. A restart should not undo the copies to that
/// node.
const RESTART_GRACE: Duration = Duration::from_secs(15);
/// How long the end of a rebalance waits for leader transfers and for other moves, while none of them completes.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs the rebalance while this node leads the catalog, the Raft group with the cluster's metadata.
pub(crate) struct Rebalancer {
    node: Arc<LocalNode>,
    plan: Option<Plan>,
}

/// The moves that are left, and what they were planned for.
struct Plan {
    number: u64,
    nodes: Vec<Node>,
    excluded: Excluded,
    moves: VecDeque<PlannedMove>,
    /// When a node that takes part became unreachable.
    paused_at: Option<Instant>,
    /// The fewest unsettled partitions since the last move, and when that number was reached.
    unsettled: Option<(usize, Instant)>,
}

impl Plan {
    /// Whether to wait for a node to come back.
    fn is_paused(&mut self, excluded: &Excluded, now: Instant) -> bool {
        let has_lost = excluded.unreachable.iter().any(|node| {
            !self.excluded.unreachable.contains(node)
                && self.nodes.iter().any(|known| known.id == *node && !known.draining)
        });
        if !has_lost {
            self.paused_at = None;
            return false;
        }
        let paused_at = *self.paused_at.get_or_insert(now);
        now.saturating_duration_since(paused_at) < RESTART_GRACE
    }

    /// Whether to wait for `unsettled` partitions: yes while their number has reached a new low within
    /// [`SETTLE_TIMEOUT`].
    fn is_settling(&mut self, unsettled: usize, now: Instant) -> bool {
        let (fewest, since) = self.unsettled.get_or_insert((unsettled, now));
        if unsettled < *fewest {
            *fewest = unsettled;
            *since = now;
        }
        unsettled > 0 && now.saturating_duration_since(*since) < SETTLE_TIMEOUT
    }

    /// Starts as many moves as fit beside those `in_flight`, and records in the catalog how many still wait.
    async fn start_moves(&mut self, local: &LocalNode, in_flight: usize) -> Result<(), Refusal> {
        let free = (local.config.moves.in_flight_max as usize).saturating_sub(in_flight);
        let count = self.moves.len().min(free).min(MOVES_PER_COMMAND_MAX);
        let moves: Vec<PlannedMove> = self.moves.drain(..count).collect();

        let waiting = u32::try_from(self.moves.len()).unwrap_or(u32::MAX);
        let recorded = local.catalog.read(|catalog| catalog.placement().rebalance().map(|rebalance| rebalance.waiting));
        if moves.is_empty() && recorded == Some(waiting) {
            return Ok(());
        }
        propose(local, Command::ContinueRebalance { number: self.number, moves, waiting }).await
    }
}

impl Rebalancer {
    pub(crate) fn new(node: Arc<LocalNode>) -> Self {
        Self { node, plan: None }
    }

    pub(crate) async fn run(mut self) {
        loop {
            tokio::time::sleep(TICK).await;
            let catalog = &self.node.catalog;
            let running = catalog.read(|catalog| catalog.placement().running_rebalance().map(|running| running.number));
            let number = running.filter(|_| catalog.group().leadership().is_self);
            self.plan.take_if(|plan| Some(plan.number) != number);

            if let Some(number) = number
                && let Err(refusal) = self.advance(number).await
            {
                tracing::warn!(%refusal, "a step of the rebalance failed; retrying");
                self.plan = None;
            }
        }
    }

    /// One tick of rebalance `number`: cancels stuck moves, plans if the plan is outdated or used up, and starts as
    /// many moves as `moves.in_flight_max` allows.
    async fn advance(&mut self, number: u64) -> Result<(), Refusal> {
        let local = &self.node;
        let excluded = Excluded::of(local);
        let now = local.clock.now();
        if self.plan.as_mut().is_some_and(|plan| plan.is_paused(&excluded, now)) {
            return Ok(());
        }

        for cancel in local.catalog.read(|catalog| cancel_stuck_moves(catalog, &excluded)) {
            tracing::warn!(?cancel, "the target of a move is unreachable or has a full disk");
            // Refused if the move has finished meanwhile.
            drop(local.catalog.propose(cancel.encode()).await?);
        }

        let (nodes, in_flight): (Vec<Node>, usize) = local
            .catalog
            .read(|catalog| (catalog.nodes().iter().cloned().collect(), catalog.placement().rebalance_moves().count()));
        if self.plan.as_ref().is_some_and(|plan| plan.nodes != nodes || plan.excluded != excluded) {
            self.plan = None;
        }

        let Some(plan) = &mut self.plan else {
            let moves = plan_rebalance(local, &excluded, Goal::CountsAndWeights).await?.into();
            let plan = self.plan.insert(Plan { number, nodes, excluded, moves, paused_at: None, unsettled: None });
            return plan.start_moves(local, in_flight).await;
        };

        if plan.moves.is_empty() {
            // The plan is used up. Its moves and leader transfers must finish before the next plan is made.
            if in_flight > 0 || plan.is_settling(count_unsettled(local, &excluded), now) {
                return Ok(());
            }

            // A follow-up plan evens out only counts. Sizes and traffic keep changing, so following them might never
            // end.
            let moves = plan_rebalance(local, &excluded, Goal::Counts).await?;
            if moves.is_empty() {
                tracing::info!(number, "the rebalance is complete");
                return propose(local, Command::FinishRebalance { number }).await;
            }
            plan.moves = moves.into();
            plan.unsettled = None;
        }

        plan.start_moves(local, in_flight).await
    }
}

/// Proposes on this node only. `submit` would forward to a new leader, and then two nodes would start moves.
async fn propose(local: &LocalNode, command: Command) -> Result<(), Refusal> {
    local.catalog.propose(command.encode()).await?.into_result().map(drop)
}

/// The commands that cancel the rebalance's moves to excluded nodes.
fn cancel_stuck_moves(catalog: &Catalog, excluded: &Excluded) -> Vec<Command> {
    let stuck =
        catalog.placement().rebalance_moves().filter(|known| known.joining().any(|node| excluded.contains(node)));
    stuck.map(|known| Command::CancelMove { group: known.group, move_id: known.move_id }).collect()
}

/// The partitions that are moving, or whose preferred leader could lead and does not yet.
fn count_unsettled(local: &LocalNode, excluded: &Excluded) -> usize {
    let is_unsettled = |known: &&PlacedSet| {
        let preferred = known.replicas.first().copied().filter(|node| !excluded.contains(*node));
        let leader = local.leaders.leader(known.group).map(|(leader, _)| leader);
        known.moving_to.is_some() || (preferred.is_some() && leader != preferred)
    };
    local.catalog.read(|catalog| catalog.placement().sets().filter(is_unsettled).count())
}

#[cfg(test)]
mod tests {
    use busbar_proto::NodeId;

    use super::*;
    use crate::env::{Clock, SystemClock};

    fn unreachable(nodes: &[u64]) -> Excluded {
        Excluded { unreachable: nodes.iter().copied().map(NodeId::new).collect(), full: Vec::new() }
    }

    /// A plan for nodes 1 to 3, without node 3.
    fn plan() -> Plan {
        let mut catalog = Catalog::new();
        for _ in 1..=3 {
            let _ =
                catalog.apply(Command::RegisterNode { node: None, address: "a:1".into(), peer_address: "a:2".into() });
        }
        let nodes = catalog.nodes().iter().cloned().collect();
        let excluded = unreachable(&[3]);
        Plan { number: 1, nodes, excluded, moves: VecDeque::new(), paused_at: None, unsettled: None }
    }

    #[test]
    fn a_rebalance_pauses_briefly_for_a_node_that_takes_part() {
        let mut plan = plan();
        let now = SystemClock.now();
        assert!(!plan.is_paused(&unreachable(&[3, 4]), now), "neither takes part");
        assert!(plan.is_paused(&unreachable(&[2, 3]), now));
        assert!(!plan.is_paused(&unreachable(&[3]), now), "it is back");
        assert!(plan.is_paused(&unreachable(&[2]), now + RESTART_GRACE), "a second outage has its own grace period");
        assert!(!plan.is_paused(&unreachable(&[2]), now + RESTART_GRACE * 2));
    }

    #[test]
    fn the_end_waits_only_while_partitions_settle() {
        let mut plan = plan();
        let now = SystemClock.now();
        assert!(plan.is_settling(5, now));
        assert!(plan.is_settling(4, now + SETTLE_TIMEOUT));
        assert!(!plan.is_settling(0, now + SETTLE_TIMEOUT));
        assert!(!plan.is_settling(4, now + SETTLE_TIMEOUT * 2));
    }
}
