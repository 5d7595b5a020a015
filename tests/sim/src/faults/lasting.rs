//! The faults under which availability is checked.
//!
//! Invariant: under a single one, every Raft group keeps a connected quorum, which the clients can reach.

use std::{ops::Range, time::Duration};

use super::{Fault, Kind, Victim};
use crate::{net::MachineId, rng::SimRng};

/// How long a flapping link stays down or up. The range covers both sides of the nodes' timeouts.
const FLAP_MS: Range<u64> = 200..4_000;

/// A fault that lasts for a whole phase.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum LastingFault {
    /// The link between two nodes is cut
    Cut,
    /// It is cut in one direction
    OneWayCut,
    /// It is cut and restored every few seconds
    FlappingLink,
    /// A node's disk and its links to its peers are slow
    SlowNode,
    /// Only clients can reach a node
    Isolate,
    /// A node is killed
    Kill,
    /// Several nodes of five or seven fail, while an operator gives commands
    Overlap,
}

impl LastingFault {
    /// Those that are one fault.
    pub const SINGLE: [Self; 6] =
        [Self::Cut, Self::OneWayCut, Self::FlappingLink, Self::SlowNode, Self::Isolate, Self::Kill];

    /// Draws the victims of a single fault, and returns the plan for the time `during`.
    pub fn plan(self, rng: &mut SimRng, nodes: u8, during: Range<Duration>) -> Vec<Fault> {
        let first = rng.within(0..nodes.into()) as u8;
        let distance = rng.within(1..nodes.into()) as u8;
        let one = MachineId(first + 1);
        let other = MachineId((first + distance) % nodes + 1);
        let kind = match self {
            Self::Cut | Self::FlappingLink => Kind::Cut(one, other, true),
            Self::OneWayCut => Kind::Cut(one, other, false),
            Self::SlowNode => Kind::SlowNode(one),
            Self::Isolate => Kind::Isolate(one),
            Self::Kill => Kind::Kill(Victim::Node(one)),
            Self::Overlap => unreachable!("its victims depend on the placement"),
        };
        let mut at = during.start;
        let mut plan = Vec::new();
        while at < during.end {
            let lasts = if self == Self::FlappingLink { rng.ms(FLAP_MS) } else { during.end - at };
            plan.push(Fault { at, lasts, kind });
            at += lasts + rng.ms(FLAP_MS);
        }
        plan
    }
}
