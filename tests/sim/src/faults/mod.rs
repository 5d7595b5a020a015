//! What goes wrong, and when. A plan is drawn from the seed before anything runs, so that single faults can be left out of
//! it while the others stay the same.
//!
//! Invariant: what loses or damages data for good never meets more than a minority of an entry's copies. So disks are lost,
//! or keep blocks badly, at one and the same place within a run, and rot meets each entry at one place only; everywhere else
//! Busbar would have to invent what is gone.

mod blocks;
mod plan;
mod rot;
mod trouble;

use std::{fmt, time::Duration};

pub use self::{blocks::Corruption, plan::Character, trouble::Trouble};
use crate::{net::Place, world::World};

/// One thing that goes wrong for a while.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fault {
    /// Since the beginning of the trouble.
    pub at: Duration,
    /// Until it is over.
    pub lasts: Duration,
    /// What it is.
    pub kind: Kind,
}

/// Whom it meets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Victim {
    /// That node.
    Node(Place),
    /// Whoever leads most partitions then.
    Leader,
    /// Every node.
    All,
}

/// See each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The process is killed: what it wrote stays.
    Kill(Victim),
    /// The power fails: what was not synced is gone, or half of it.
    PowerLoss(Victim),
    /// The power fails, and takes pieces with it of what was synced a moment before.
    Wreck(Victim),
    /// The power fails when the node has just stored a checkpoint: that may speak of more than its log has got.
    AtCheckpoint(Place),
    /// The process does not run.
    Freeze(Victim),
    /// Nothing gets from the first to the second, nor back if `true`.
    Cut(Place, Place, bool),
    /// Nobody but its clients reaches the node.
    Isolate(Place),
    /// Everything between two machines is late, some of it very.
    Storm(Place, Place),
    /// The way from the first to the second is narrow.
    Drip(Place, Place),
    /// All connections between two machines break.
    Reset(Place, Place),
    /// Syncs take long.
    SlowDisk(Place),
    /// A sync fails: the process must end.
    SyncError(Place),
    /// The disk has room for so many more bytes.
    FullDisk(Place, u64),
    /// The calendar jumps by so many milliseconds.
    Clock(Place, i64),
    /// The state store is lost while the node is down.
    LostState(Place),
    /// The disk is lost with all that is on it, and the node comes back with an empty one.
    LostDisk(Place),
    /// Some of what the node has stored is not what it wrote any more.
    Rot(Place),
    /// Some blocks of what the node has stored are not as it wrote them.
    Block(Place, Corruption),
    /// Nothing can be read from the disk.
    ReadErrors(Place),
    /// The node is stopped and started, as when a version is rolled out.
    Restart(Place),
    /// A partition gets other replicas, or another order of them.
    Move(u32),
}

impl Kind {
    /// As it is counted.
    pub fn name(self) -> &'static str {
        match self {
            Self::Kill(Victim::All) => "kill all",
            Self::Kill(Victim::Leader) => "kill leader",
            Self::Kill(Victim::Node(_)) => "kill",
            Self::PowerLoss(Victim::All) => "power loss of all",
            Self::PowerLoss(_) => "power loss",
            Self::Wreck(_) => "damaging power loss",
            Self::AtCheckpoint(_) => "power loss at a checkpoint",
            Self::Freeze(_) => "freeze",
            Self::Cut(.., true) => "cut",
            Self::Cut(.., false) => "one-way cut",
            Self::Isolate(_) => "isolate",
            Self::Storm(..) => "storm",
            Self::Drip(..) => "drip",
            Self::Reset(..) => "reset",
            Self::SlowDisk(_) => "slow disk",
            Self::SyncError(_) => "sync error",
            Self::FullDisk(..) => "full disk",
            Self::Clock(..) => "clock jump",
            Self::LostState(_) => "lost state store",
            Self::LostDisk(_) => "lost disk",
            Self::Rot(_) => "rot",
            Self::Block(_, Corruption::Stale) => "stale block",
            Self::Block(_, Corruption::Misdirected) => "misdirected write",
            Self::Block(_, Corruption::Misread) => "wrong reads",
            Self::Block(_, Corruption::Unreadable) => "unreadable block",
            Self::ReadErrors(_) => "read errors",
            Self::Restart(_) => "rolling restart",
            Self::Move(_) => "move",
        }
    }

    /// The node whose disk does not do what it should, but for a while.
    fn ails(self) -> Option<Place> {
        match self {
            Self::FullDisk(place, _) | Self::Rot(place) | Self::Block(place, _) | Self::ReadErrors(place) => {
                Some(place)
            }
            _ => None,
        }
    }

    /// Whether stored bytes are not what they were afterwards.
    pub fn spoils(self) -> bool {
        matches!(self, Self::Rot(_) | Self::Wreck(_) | Self::Block(..))
    }

    /// Whether the process ends with it, wherever it is.
    fn is_crash(self) -> bool {
        matches!(
            self,
            Self::Kill(_)
                | Self::PowerLoss(_)
                | Self::Wreck(_)
                | Self::AtCheckpoint(_)
                | Self::LostState(_)
                | Self::LostDisk(_)
        )
    }

    /// Whether the partitions that its victims lead need new leaders.
    pub fn takes_leaders(self) -> bool {
        self.is_crash() || matches!(self, Self::Freeze(_) | Self::Isolate(_) | Self::SyncError(_))
    }
}

impl Fault {
    /// Whether it happens now, once its time has come: some wait for a moment that is worse than others.
    pub fn is_due(&self, world: &World) -> bool {
        let Kind::AtCheckpoint(place) = self.kind else { return true };
        let disk = world.machines.iter().find(|machine| machine.place == place).map(|machine| &machine.disk);
        disk.and_then(|disk| disk.stored_at()).is_some_and(|at| at >= world.stepped_at())
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} for {:?}", self.kind, self.lasts)
    }
}
