//! Healing: the catalog's leader measures the cluster in rounds, plans, and starts the moves a few at a time.
//!
//! ```text
//!   dead replicas, full disks   planned in every round, and replace any other plan
//!   balance                     planned when the nodes have been steady and healing's own moves are done
//! ```
//! A balancing plan is carried out to its end, because half of an exchange would look like uneven counts.

use std::{
    collections::VecDeque,
    sync::Arc,
    time::{Duration, Instant},
};

use busbar_machine::catalog::{
    Command, HEALING_MOVES_PER_COMMAND_MAX, HealingCommand, HealingMove, HealingPlanner, Health, MoveCause, Node,
    PlacedSet,
};
use busbar_proto::{NodeId, Reason, Refusal};

use super::obstacles::Obstacles;
use crate::cluster::{
    LocalNode, healing,
    placement::Excluded,
    usability::{Fault, Usability},
    usage,
};

const TICK: Duration = Duration::from_millis(250);
/// Rounds are `cluster.heal_after_ms` divided by this number apart, and at most [`ROUND_MAX`].
const ROUNDS_UNTIL_DEAD: u32 = 10;
const ROUND_MAX: Duration = Duration::from_secs(30);
/// The longest wait for the nodes to settle. Longer than a restart, and than the time between two nodes of a deployment
/// or of a scale-up.
pub(super) const SETTLE_MAX: Duration = Duration::from_secs(60);
/// How long an obstacle lasts before it is reported. Less than [`ROUND_MAX`], so that the second round reports it.
const GRACE_MAX: Duration = Duration::from_secs(20);

/// Plans and starts replica moves while this node leads the catalog, the Raft group with the cluster's metadata.
pub(crate) struct Healer {
    node: Arc<LocalNode>,
    /// The moves that have not started.
    plan: VecDeque<HealingMove>,
    /// Whether `plan` deals with dead replicas or full disks, rather than with balance.
    is_urgent: bool,
    next_round: Instant,
    /// The nodes at the last tick.
    seen: Option<NodeStates>,
    /// Nothing is balanced before this time.
    steady_at: Instant,
    obstacles: Obstacles,
}

#[derive(Clone, PartialEq, Eq)]
struct NodeStates {
    nodes: Vec<Node>,
    excluded: Excluded,
    dead: Vec<NodeId>,
}

impl Healer {
    pub(crate) fn new(node: Arc<LocalNode>) -> Self {
        let now = node.clock.now();
        Self {
            node,
            plan: VecDeque::new(),
            is_urgent: false,
            next_round: now,
            seen: None,
            steady_at: now,
            obstacles: Obstacles::default(),
        }
    }

    pub(crate) async fn run(mut self) {
        loop {
            tokio::time::sleep(TICK).await;
            let Some(dead_after) = healing::dead_after(&self.node) else { continue };
            let states = self.observe(dead_after);
            if !self.node.leaders.leads_with_quorum(self.node.catalog.group(), self.node.clock.now()) {
                self.plan.clear();
                self.obstacles.clear(&self.node);
            } else if let Err(refusal) = self.advance(states, dead_after).await {
                tracing::warn!(%refusal, "a step of healing failed; planning again");
                self.plan.clear();
            }
        }
    }

    /// Drops the plan if the nodes have changed.
    fn observe(&mut self, dead_after: Duration) -> NodeStates {
        let states = NodeStates {
            nodes: self.node.catalog.read(|catalog| catalog.nodes().iter().cloned().collect()),
            excluded: Excluded::of(&self.node),
            dead: healing::dead_nodes(&self.node),
        };
        if self.seen.as_ref() != Some(&states) {
            let now = self.node.clock.now();
            let was_dead = |node: &&Node| self.seen.as_ref().is_some_and(|seen| seen.dead.contains(&node.id));
            // A node that was dead may fail again, so it must run for longer before it gets replicas back.
            let has_returned = states.nodes.iter().filter(was_dead).any(|node| !states.dead.contains(&node.id));
            let wait = if has_returned { dead_after } else { dead_after.min(SETTLE_MAX) };
            self.steady_at = self.steady_at.max(now + wait);
            self.next_round = now;
            self.plan.clear();
            self.seen = Some(states.clone());
        }
        states
    }

    async fn advance(&mut self, states: NodeStates, dead_after: Duration) -> Result<(), Refusal> {
        let now = self.node.clock.now();
        if now >= self.next_round {
            self.next_round = now + (dead_after / ROUNDS_UNTIL_DEAD).min(ROUND_MAX);
            self.plan_round(&states, dead_after).await?;
        }

        // An operator's rebalance replaces healing's own balancing plan.
        if !self.is_urgent && self.is_rebalancing() {
            self.plan.clear();
        }
        if self.plan.is_empty() {
            return Ok(());
        }
        self.start_moves(&states).await
    }

    /// Measures the cluster, plans, and reports what can't be healed. Urgent moves replace any plan. Balancing is
    /// planned only while the nodes are steady and no plan or rebalance is in progress.
    async fn plan_round(&mut self, states: &NodeStates, dead_after: Duration) -> Result<(), Refusal> {
        let local = self.node.clone();
        let (usage, unmeasured) = usage::gather(&local, &states.excluded.unreachable).await;
        let mut health = Health {
            unreachable: [&states.excluded.unreachable[..], &unmeasured].concat(),
            down: healing::down_for(&local, dead_after.min(SETTLE_MAX)),
            dead: states.dead.clone(),
            full: states.excluded.full.clone(),
            now_ms: local.clock.unix_ms(),
            ..Health::default()
        };

        // An urgent plan is made anew in each round.
        if self.is_urgent {
            self.plan.clear();
        }
        let may_balance = self.may_balance(states, &health);

        let usability = Usability::of(&local);
        let mut planner = local.catalog.read(|catalog| {
            let sets = catalog.placement().sets();
            health.in_sync =
                sets.filter_map(|set| Some((set.group, working_replicas(&local, &usability, set)?))).collect();
            HealingPlanner::new(catalog, health, &usage)
        });

        let planned = local.tasks.spawn_blocking(move || {
            let urgent = planner.urgent_moves();
            let is_urgent = !urgent.is_empty();
            let moves = if may_balance && !is_urgent { planner.balancing_moves() } else { urgent };
            (moves, is_urgent, planner.unrelieved_disks())
        });
        let (moves, is_urgent, disks) =
            planned.await.map_err(|error| Refusal::new(Reason::Internal, error.to_string()))?;

        let grace = dead_after.min(GRACE_MAX);
        let is_rebuilding = moves.iter().any(|wanted| wanted.cause.is_repair());
        let unhealed = if is_rebuilding { Vec::new() } else { healing::unhealed(&local) };
        self.obstacles.report_dead(&local, unhealed, grace);
        self.obstacles.report_disks(&local, disks, grace);

        if !moves.is_empty() {
            self.plan = moves.into();
            self.is_urgent = is_urgent;
        }
        Ok(())
    }

    /// Whether the nodes are steady, and no plan, rebalance or move of healing is in progress.
    fn may_balance(&self, states: &NodeStates, health: &Health) -> bool {
        let is_restarting = |node: &Node| health.unreachable.contains(&node.id) && !health.dead.contains(&node.id);
        let is_steady = self.node.clock.now() >= self.steady_at && !states.nodes.iter().any(is_restarting);
        is_steady && self.plan.is_empty() && !self.is_rebalancing() && self.in_flight(states) == 0
    }

    async fn start_moves(&mut self, states: &NodeStates) -> Result<(), Refusal> {
        let local = &*self.node;
        // Each leader limits its own copies, so urgent moves may use the copy slots of all nodes.
        let nodes = if self.is_urgent { states.nodes.len() } else { 1 };
        let free = (local.config.moves.in_flight_max as usize * nodes).saturating_sub(self.in_flight(states));
        let count = self.plan.len().min(free).min(HEALING_MOVES_PER_COMMAND_MAX);
        let mut moves: Vec<HealingMove> = self.plan.drain(..count).collect();
        // A replica may have fallen behind since the plan was made.
        moves.retain(|wanted| wanted.cause.is_repair() || is_whole(local, wanted));
        if moves.is_empty() {
            return Ok(());
        }
        propose_moves(local, &moves).await
    }

    fn is_rebalancing(&self) -> bool {
        self.node.catalog.read(|catalog| catalog.placement().running_rebalance().is_some())
    }

    /// The number of healing's moves in progress. Stuck moves don't count, so that they hold up no other moves.
    fn in_flight(&self, states: &NodeStates) -> usize {
        let is_running = |set: &&PlacedSet| {
            set.healed.is_some()
                && set.moving_to.is_some()
                && self.node.leaders.leader(set.group).is_some()
                && !set.joining().any(|node| states.excluded.contains(node))
        };
        self.node.catalog.read(|catalog| catalog.placement().sets().filter(is_running).count())
    }
}

/// Starts or redirects at most [`HEALING_MOVES_PER_COMMAND_MAX`] moves, and reports them.
pub(super) async fn propose_moves(local: &LocalNode, moves: &[HealingMove]) -> Result<(), Refusal> {
    let command = Command::Healing(HealingCommand::Move { moves: moves.to_vec(), now_ms: local.clock.unix_ms() });
    // Not `submit`: after a change of leader, two nodes would start moves.
    local.catalog.propose(command.encode()).await?.into_result().map(drop)?;
    moves.iter().for_each(|wanted| report(local, wanted));
    Ok(())
}

/// The replicas that are in sync, if the group has a quorum. An idle group does not notice a disk that hangs.
fn working_replicas(local: &LocalNode, usability: &Usability, set: &PlacedSet) -> Option<Vec<NodeId>> {
    let stalled = usability.with_fault(Fault::Stalled);
    let mut in_sync = local.leaders.in_sync(set.group)?;
    in_sync.retain(|node| !stalled.contains(node));
    let working = set.replicas.iter().filter(|node| !stalled.contains(node)).count();
    (working * 2 > set.replicas.len()).then_some(in_sync)
}

/// Whether all replicas of the group to move are in sync. A replica that moves to relieve its disk is exempt, because a
/// replica on a full disk falls behind.
fn is_whole(local: &LocalNode, wanted: &HealingMove) -> bool {
    let in_sync = local.leaders.in_sync(wanted.planned.group).unwrap_or_default();
    let is_fit = |node: &NodeId| in_sync.contains(node) || wanted.cause == MoveCause::Disk(*node);
    let are_in_sync = |set: &PlacedSet| set.replicas.iter().all(is_fit);
    local.catalog.read(|catalog| catalog.placement().set(wanted.planned.group).is_some_and(are_in_sync))
}

/// Logs and counts a move, unless the catalog has skipped it.
fn report(local: &LocalNode, HealingMove { planned, cause }: &HealingMove) {
    let started = local.catalog.read(|catalog| {
        let set = catalog.placement().set(planned.group).filter(|set| set.move_id == planned.after + 1)?;
        Some((set.name(catalog.topics()), set.healed.as_ref()?.from.clone()))
    });
    let Some((partitions, from)) = started else { return };
    let [from, to] = [&from, &planned.to].map(|nodes| nodes.iter().map(|node| node.get()).collect::<Vec<_>>());
    tracing::info!(partitions, ?from, ?to, reason = %cause, "healing moves a Raft group");
    *local.metrics.healing_moves.lock().entry(cause.label()).or_default() += 1;
}
