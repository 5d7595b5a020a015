//! The state of a rebalance. The catalog's leader plans it ([`Layout`](crate::catalog::Layout)) and starts a
//! few moves at a time. The plan is not stored: any leader can compute the rest of it from the current placement.
//!
//! Invariant: each command names its rebalance, so a late duplicate neither restarts nor ends another one.

use busbar_proto::{GroupId, NodeId};
use serde::{Deserialize, Serialize};

use super::{PlacedSet, Placement, Targets};
use crate::catalog::{Applied, Changed, Nodes, Outcome, Unchanged, count};

/// The moves in one command. With the longest ids they take two thirds of a command's 64 KiB.
pub const MOVES_PER_COMMAND_MAX: usize = 256;

/// The cluster's latest rebalance.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Rebalance {
    /// Rebalances are numbered from 1.
    pub number: u64,
    /// Whether the rebalance is still running.
    pub state: RebalanceState,
    /// The number of moves that the rebalance has started.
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

impl Placement {
    /// The latest rebalance, which may have ended.
    pub fn rebalance(&self) -> Option<&Rebalance> {
        self.rebalance.as_ref()
    }

    /// The rebalance that is running.
    pub fn running_rebalance(&self) -> Option<&Rebalance> {
        self.rebalance().filter(|rebalance| rebalance.state == RebalanceState::Running)
    }

    /// The sets that the latest rebalance is moving now.
    pub fn rebalance_moves(&self) -> impl Iterator<Item = &PlacedSet> {
        self.rebalance().into_iter().flat_map(|rebalance| &rebalance.moves).filter_map(|(group, move_id)| {
            self.set(*group).filter(|set| set.move_id == *move_id && set.moving_to.is_some())
        })
    }

    /// Starts rebalance `number` if it is the next one and none is running.
    pub(in crate::catalog) fn start_rebalance(&mut self, number: u64, planned: u32) -> Applied {
        let last = self.rebalance().map_or(0, |rebalance| rebalance.number);
        if self.running_rebalance().is_some() || number != last + 1 {
            return Unchanged(Outcome::RebalanceRecorded { number: last });
        }
        let state = RebalanceState::Running;
        self.rebalance = Some(Rebalance { number, state, started: 0, waiting: planned, moves: Vec::new() });
        Changed(Outcome::RebalanceRecorded { number })
    }

    /// Starts the next planned `moves` of rebalance `number`, and records how many are still `waiting`. The placement
    /// may have changed since the plan was made, so obsolete moves are skipped.
    pub(in crate::catalog) fn continue_rebalance(
        &mut self,
        number: u64,
        moves: Vec<PlannedMove>,
        waiting: u32,
        nodes: &Nodes,
    ) -> Applied {
        let Some(mut rebalance) = self.running_rebalance().filter(|running| running.number == number).cloned() else {
            return Unchanged(Outcome::RebalanceRecorded { number });
        };

        let started_before = rebalance.started;
        let waiting_before = rebalance.waiting;
        // Forget the moves that have ended.
        rebalance.moves = self.rebalance_moves().map(|set| (set.group, set.move_id)).collect();

        for PlannedMove { group, after, to } in moves {
            let Some(set) = self.sets.get_mut(&group) else { continue };
            let has_other_move = set.move_id != after || set.moving_to.is_some();
            if has_other_move || set.replicas == to || set.check_target(&to, nodes, "").is_err() {
                continue;
            }

            let move_id = set.start_move(to, &mut self.counts);
            rebalance.moves.push((group, move_id));
            rebalance.started = rebalance.started.saturating_add(1);
            set.pinned = false;
        }

        rebalance.waiting = waiting;
        if rebalance.started == started_before && rebalance.waiting == waiting_before {
            return Unchanged(Outcome::RebalanceRecorded { number });
        }

        self.rebalance = Some(rebalance);
        Changed(Outcome::RebalanceRecorded { number })
    }

    /// Ends the rebalance, and cancels its moves that are in progress.
    pub(in crate::catalog) fn end_rebalance(&mut self, number: u64, state: RebalanceState, nodes: &Nodes) -> Applied {
        if self.running_rebalance().is_none_or(|running| running.number != number) {
            return Unchanged(Outcome::RebalanceEnded { cancelled: 0 });
        }

        // A drain has left alone the moves that already take a replica off its node, so those must go on.
        let moving = self.rebalance_moves().filter(|set| !set.replicas.iter().any(|node| nodes.is_draining(*node)));
        let undone: Targets = moving.map(|set| (set.group, set.replicas.clone())).collect();
        let cancelled = count(undone.len());
        self.start_moves(undone);
        if let Some(rebalance) = &mut self.rebalance {
            rebalance.started = rebalance.started.saturating_sub(cancelled);
            rebalance.state = state;
            rebalance.waiting = 0;
        }
        Changed(Outcome::RebalanceEnded { cancelled })
    }
}
