//! The state of a rebalance. The catalog's leader plans it ([`super::planner`]) and starts a few moves at a time. The
//! plan is not stored: any leader can compute the rest of it from the current placement.
//!
//! Invariant: each command names its rebalance, so a late duplicate neither restarts nor ends another one.

use busbar_proto::{GroupId, NodeId};
use serde::{Deserialize, Serialize};

use super::{Catalog, Outcome, Partition};

/// The moves in one command. With the longest ids they take two thirds of a command's 64 KiB.
pub const MOVES_PER_COMMAND_MAX: usize = 256;

/// The cluster's latest rebalance.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Rebalance {
    /// Rebalances are numbered from 1.
    pub number: u64,
    /// Whether it is still running.
    pub state: RebalanceState,
    /// The number of moves that it has started.
    pub started: u32,
    /// The number of planned moves that it has not started.
    pub waiting: u32,
    /// The group and the number of each of its moves that may still be in progress.
    moves: Vec<(GroupId, u64)>,
}

/// Whether a rebalance is running, or how it ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RebalanceState {
    /// The catalog's leader is starting its moves.
    Running,
    /// Nothing was left to move.
    Finished,
    /// An operator has cancelled it.
    Cancelled,
}

/// One move of a rebalance.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PlannedMove {
    /// The partition's Raft group.
    pub group: GroupId,
    /// The number of the partition's last move when this one was planned. After another move, this one is obsolete.
    pub after: u64,
    /// The new replicas, preferred leader first.
    pub to: Vec<NodeId>,
}

impl Catalog {
    /// The latest rebalance, which may have ended.
    pub fn rebalance(&self) -> Option<&Rebalance> {
        self.rebalance.as_ref()
    }

    /// The rebalance that is running.
    pub fn running_rebalance(&self) -> Option<&Rebalance> {
        self.rebalance().filter(|rebalance| rebalance.state == RebalanceState::Running)
    }

    /// The partitions that the latest rebalance is moving now.
    pub fn rebalance_moves(&self) -> impl Iterator<Item = &Partition> {
        self.rebalance().into_iter().flat_map(|rebalance| &rebalance.moves).filter_map(|(group, move_id)| {
            self.partition(*group).filter(|known| known.move_id == *move_id && known.moving_to.is_some())
        })
    }

    /// Starts rebalance `number` if it is the next one and none is running.
    pub(super) fn start_rebalance(&mut self, number: u64, planned: u32) -> Outcome {
        let last = self.rebalance().map_or(0, |rebalance| rebalance.number);
        if self.running_rebalance().is_some() || number != last + 1 {
            return Outcome::RebalanceRecorded { number: last };
        }
        let state = RebalanceState::Running;
        self.rebalance = Some(Rebalance { number, state, started: 0, waiting: planned, moves: Vec::new() });
        self.version += 1;
        Outcome::RebalanceRecorded { number }
    }

    /// Starts those of the moves that are not obsolete.
    pub(super) fn continue_rebalance(&mut self, number: u64, moves: Vec<PlannedMove>, waiting: u32) -> Outcome {
        let Some(mut rebalance) = self.running_rebalance().filter(|running| running.number == number).cloned() else {
            return Outcome::RebalanceRecorded { number };
        };
        let before = (rebalance.started, rebalance.waiting);
        rebalance.moves = self.rebalance_moves().map(|known| (known.group, known.move_id)).collect();
        for PlannedMove { group, after, to } in moves {
            let unmoved = self.partition(group).filter(|known| known.move_id == after && known.moving_to.is_none());
            if unmoved.is_some_and(|known| known.replicas != to && self.check_target(known, &to).is_ok()) {
                rebalance.moves.push((group, self.start_move(group, to)));
                rebalance.started = rebalance.started.saturating_add(1);
            }
        }
        rebalance.waiting = waiting;
        if (rebalance.started, rebalance.waiting) != before {
            self.rebalance = Some(rebalance);
            self.version += 1;
        }
        Outcome::RebalanceRecorded { number }
    }

    /// Ends the rebalance, and cancels its moves that are in progress.
    pub(super) fn end_rebalance(&mut self, number: u64, state: RebalanceState) -> Outcome {
        if self.running_rebalance().is_none_or(|running| running.number != number) {
            return Outcome::RebalanceEnded { cancelled: 0 };
        }
        // A drain has left alone the moves that already take a replica off its node, so those must go on.
        let is_draining = |node: &NodeId| self.nodes.get(node).is_some_and(|node| node.draining);
        let moving = self.rebalance_moves().filter(|known| !known.replicas.iter().any(is_draining));
        let undone: Vec<(GroupId, Vec<NodeId>)> = moving.map(|known| (known.group, known.replicas.clone())).collect();
        let cancelled = super::count(undone.len());
        for (group, replicas) in undone {
            self.start_move(group, replicas);
        }
        if let Some(rebalance) = &mut self.rebalance {
            rebalance.started = rebalance.started.saturating_sub(cancelled);
            (rebalance.state, rebalance.waiting) = (state, 0);
        }
        self.version += 1;
        Outcome::RebalanceEnded { cancelled }
    }
}
