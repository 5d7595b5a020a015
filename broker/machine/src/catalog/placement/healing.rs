//! What the catalog records of healing, from feature level 11: why it last moved a set, and which sets are *pinned*
//! because an operator has placed them. The catalog's leader plans the moves ([`Layout`](crate::catalog::Layout)).
//!
//! *Healing* is the moves that a cluster makes without an operator.
//!
//! Invariant: healing moves a pinned set only to replace a replica on a node that is lost.

use std::fmt;

use busbar_proto::{NodeId, Refusal};
use serde::{Deserialize, Serialize};

use super::{Placement, PlannedMove};
use crate::catalog::{Applied, Nodes, Outcome, Topics, count};

/// The moves in one command. With the longest ids they take half of a command's 64 KiB.
pub const HEALING_MOVES_PER_COMMAND_MAX: usize = 128;

/// A change that concerns healing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum HealingCommand {
    /// Starts or redirects moves. Obsolete ones are skipped.
    Move {
        /// The moves.
        moves: Vec<HealingMove>,
        /// The proposer's clock, in milliseconds since the Unix epoch.
        now_ms: i64,
    },
    /// Lets healing move pinned sets again.
    Unpin {
        /// The topic of the sets; `None` = all topics.
        topic: Option<String>,
    },
}

/// A move, and why it is made.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HealingMove {
    /// The move.
    pub planned: PlannedMove,
    /// The move's cause.
    pub cause: MoveCause,
}

/// Why the planner moves a set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MoveCause {
    /// A replica is on this dead node.
    DeadNode(NodeId),
    /// The move in progress is redirected, because this target is down or has a full disk.
    LostTarget(NodeId),
    /// This node's disk fills while others have room.
    Disk(NodeId),
    /// Too many replicas are in one rack.
    Racks,
    /// This node has too few replicas.
    Replicas(NodeId),
    /// This node leads too few sets.
    Leaders(NodeId),
    /// This node stores too much.
    Bytes(NodeId),
    /// This node has too much traffic.
    Traffic(NodeId),
}

/// A set's last move, if healing has started it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Healed {
    /// Why the set was moved.
    pub cause: MoveCause,
    /// The replicas before.
    pub from: Vec<NodeId>,
    /// When the move started, in milliseconds since the Unix epoch.
    pub at_ms: i64,
}

impl MoveCause {
    /// Whether the move takes the set off a node that is lost.
    pub fn is_repair(self) -> bool {
        matches!(self, Self::DeadNode(_) | Self::LostTarget(_))
    }

    /// Whether the move evens out bytes or traffic.
    pub fn is_weight(self) -> bool {
        matches!(self, Self::Bytes(_) | Self::Traffic(_))
    }

    /// The cause's label in metrics.
    pub fn label(self) -> &'static str {
        match self {
            Self::DeadNode(_) => "dead_node",
            Self::LostTarget(_) => "lost_target",
            Self::Disk(_) => "disk",
            Self::Racks => "racks",
            Self::Replicas(_) => "replicas",
            Self::Leaders(_) => "leaders",
            Self::Bytes(_) => "bytes",
            Self::Traffic(_) => "traffic",
        }
    }
}

impl fmt::Display for MoveCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::DeadNode(node) => write!(f, "node {node} is dead"),
            Self::LostTarget(node) => write!(f, "it was moving to node {node}, which is down or has a full disk"),
            Self::Disk(node) => write!(f, "the disk of node {node} is filling, and others have room"),
            Self::Racks => f.write_str("too many of its replicas are in one rack"),
            Self::Replicas(node) => write!(f, "node {node} has less than its share of replicas"),
            Self::Leaders(node) => write!(f, "node {node} has less than its share of leaders"),
            Self::Bytes(node) => write!(f, "node {node} stores more than its share of bytes"),
            Self::Traffic(node) => write!(f, "node {node} has more than its share of traffic"),
        }
    }
}

impl Placement {
    pub(in crate::catalog) fn apply_healing(
        &mut self,
        command: HealingCommand,
        nodes: &Nodes,
        topics: &Topics,
    ) -> Result<Applied, Refusal> {
        let mut sets = 0;
        match command {
            HealingCommand::Move { moves, now_ms } => {
                for wanted in moves {
                    sets += usize::from(self.start_healing(wanted, now_ms, nodes));
                }
            }
            HealingCommand::Unpin { topic } => {
                let topic = topic.map(|name| topics.require(&name)).transpose()?;
                for set in self.sets.values_mut().filter(|set| topic.is_none_or(|topic| topic.id == set.topic)) {
                    sets += usize::from(set.pinned);
                    set.pinned = false;
                    set.requested_for.clear();
                }
            }
        }
        Ok(Applied::changed_if(sets > 0, Outcome::SetsChanged { sets: count(sets) }))
    }

    /// Below level 11 nothing records who has moved a set, so it may have been an operator. Shards are left out: they
    /// move by themselves as a cluster grows.
    pub(in crate::catalog) fn pin_moved_sets(&mut self, topics: &Topics) {
        let shards = topics.groups_topic().map(|topic| topic.id);
        for set in self.sets.values_mut() {
            set.pinned = set.move_id > 0 && Some(set.topic) != shards;
        }
    }

    /// Returns false if the move is obsolete.
    fn start_healing(&mut self, HealingMove { planned, cause }: HealingMove, at_ms: i64, nodes: &Nodes) -> bool {
        let Some(set) = self.sets.get_mut(&planned.group).filter(|set| set.move_id == planned.after) else {
            return false;
        };

        let may_move = cause.is_repair() || (!set.pinned && set.moving_to.is_none());
        if !may_move || set.target() == planned.to || set.check_target(&planned.to, nodes, "").is_err() {
            return false;
        }

        set.start_move(planned.to, &mut self.counts);
        set.healed = Some(Healed { cause, from: set.replicas.clone(), at_ms });
        true
    }
}
