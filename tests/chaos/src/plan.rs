//! The fault schedule. The same seed gives the same schedule. The victim of a fault (for example a partition's leader)
//! is chosen when the fault is injected, so two runs with one seed are similar but not identical.

use std::{fmt, time::Duration};

use clap::ValueEnum;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

/// A fault that can be injected into a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, ValueEnum)]
pub enum Fault {
    /// kill -9 of the node that leads a partition
    KillLeader,
    /// kill -9 of any node
    Kill,
    /// kill -9 of all nodes at once
    KillAll,
    /// SIGSTOP for longer than the failure timeout, then SIGCONT
    Pause,
    /// A node is cut off from the other nodes and from clients
    Cut,
    /// A node receives traffic, but nothing that it sends arrives
    OneWay,
    /// A node's connections stay open but deliver nothing
    HalfOpen,
    /// All traffic to and from a node is delayed by 100 ms
    Slow,
    /// Traffic to and from a node is limited to a few kilobytes per second
    Drip,
    /// All nodes are restarted gracefully, one at a time
    Rolling,
    /// A partition is moved to other replicas
    Membership,
    /// kill -9 of a node, then bit flips in its log files; always the same node, so that no record is lost on all
    /// replicas
    Rot,
    /// The nodes' disk is nearly full
    FullDisk,
    /// The link between two nodes delivers nothing; publishing must go on
    OneLink,
    /// The same for all links between a node and its peers, while clients still reach it
    Isolate,
}

/// The weight of each fault in the random choice. Kills have most of the weight.
const WEIGHTS: [(Fault, u32); 15] = [
    (Fault::KillLeader, 8),
    (Fault::Kill, 4),
    (Fault::KillAll, 1),
    (Fault::Pause, 2),
    (Fault::Cut, 2),
    (Fault::OneWay, 2),
    (Fault::HalfOpen, 1),
    (Fault::Slow, 1),
    (Fault::Drip, 1),
    (Fault::Rolling, 1),
    (Fault::Membership, 2),
    (Fault::Rot, 2),
    (Fault::FullDisk, 1),
    (Fault::OneLink, 2),
    (Fault::Isolate, 2),
];
/// The share of steps without a fault.
const QUIET: f64 = 0.25;
/// The share of the other steps that have two faults at once.
const DOUBLE: f64 = 0.25;
/// How long a fault is held: longer than the cluster needs to detect it.
const HOLD_MS: std::ops::Range<u64> = 800..3_500;
const RECOVERY_MS: std::ops::Range<u64> = 300..2_500;

impl Fault {
    /// Every kind of fault.
    pub const ALL: [Self; WEIGHTS.len()] = {
        let mut all = [Self::Kill; WEIGHTS.len()];
        let mut at = 0;
        while at < WEIGHTS.len() {
            all[at] = WEIGHTS[at].0;
            at += 1;
        }
        all
    };

    /// Whether the fault acts on links.
    pub(crate) fn needs_proxies(self) -> bool {
        self.is_partial_partition()
            || matches!(self, Self::Cut | Self::OneWay | Self::HalfOpen | Self::Slow | Self::Drip)
    }

    /// Whether the fault cuts only links between nodes, and leaves a quorum that all clients reach.
    pub(crate) fn is_partial_partition(self) -> bool {
        matches!(self, Self::OneLink | Self::Isolate)
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::KillLeader => "kill leader",
            Self::Kill => "kill any",
            Self::KillAll => "kill all",
            Self::Pause => "pause",
            Self::Cut => "cut",
            Self::OneWay => "cut one way",
            Self::HalfOpen => "half-open",
            Self::Slow => "slow link",
            Self::Drip => "slow drip",
            Self::Rolling => "rolling restart",
            Self::Membership => "membership change",
            Self::Rot => "bit rot",
            Self::FullDisk => "full disk",
            Self::OneLink => "one link",
            Self::Isolate => "isolate",
        })
    }
}

/// One step of the schedule: up to two simultaneous faults, held for `hold`, then healed and followed by `recovery`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Step {
    /// Each fault, with a random number that selects its victim.
    pub(crate) faults: Vec<(Fault, usize)>,
    pub(crate) hold: Duration,
    pub(crate) recovery: Duration,
}

impl Step {
    /// The same step with both durations multiplied by `times`.
    pub(crate) fn stretched(self, times: u32) -> Self {
        Self { hold: self.hold * times, recovery: self.recovery * times, ..self }
    }
}

/// An endless fault schedule.
#[derive(Debug)]
pub(crate) struct Plan {
    rng: StdRng,
    /// Each fault, repeated according to its weight.
    weighted: Vec<Fault>,
}

impl Plan {
    /// A schedule that uses only `faults`.
    pub(crate) fn new(seed: u64, faults: &[Fault]) -> Self {
        let weights = WEIGHTS.iter().filter(|(fault, _)| faults.contains(fault));
        let weighted = weights.flat_map(|(fault, weights)| std::iter::repeat_n(*fault, *weights as usize)).collect();
        Self { rng: StdRng::seed_from_u64(seed), weighted }
    }

    pub(crate) fn next(&mut self) -> Step {
        let rng = &mut self.rng;
        let count = match self.weighted.len() {
            0 => 0,
            _ if rng.random_bool(QUIET) => 0,
            _ => 1 + usize::from(rng.random_bool(DOUBLE)),
        };
        let mut faults = Vec::new();
        for _ in 0..count {
            faults.push((self.weighted[rng.random_range(0..self.weighted.len())], rng.random_range(0..1 << 16)));
        }
        // A rolling restart and a partial partition need all other nodes to be healthy.
        let is_alone = |fault: Fault| fault == Fault::Rolling || fault.is_partial_partition();
        if let Some(alone) = faults.iter().find(|(fault, _)| is_alone(*fault)).copied() {
            faults = vec![alone];
        }
        let hold = rng.random_range(HOLD_MS);
        let recovery = rng.random_range(RECOVERY_MS);
        Step { faults, hold: Duration::from_millis(hold), recovery: Duration::from_millis(recovery) }
    }

    /// The next step that has a fault, reduced to that one, with the node at this index as its victim.
    pub(crate) fn next_at(&mut self, index: usize) -> Step {
        let mut step = self.next();
        while step.faults.is_empty() && !self.weighted.is_empty() {
            step = self.next();
        }
        step.faults.truncate(1);
        for (fault, draw) in &mut step.faults {
            *draw = index;
            if matches!(fault, Fault::Kill | Fault::KillLeader) {
                // `KillLeader` would choose its own victim.
                *fault = Fault::Kill;
                // Some nodes return before the cluster has noticed.
                step.hold = step.hold.saturating_sub(Duration::from_millis(HOLD_MS.start));
            }
        }
        step
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_determines_the_plan() {
        let steps = |seed| {
            let mut plan = Plan::new(seed, &Fault::ALL);
            (0..200).map(|_| plan.next()).collect::<Vec<_>>()
        };
        assert_eq!(steps(1), steps(1));
        assert_ne!(steps(1), steps(2));
        let quiet = steps(1).iter().filter(|step| step.faults.is_empty()).count();
        assert!((30..70).contains(&quiet), "{quiet} of 200 steps are quiet");
        for fault in Fault::ALL {
            assert!(steps(1).iter().any(|step| step.faults.iter().any(|(drawn, _)| *drawn == fault)), "{fault}");
        }
    }

    #[test]
    fn a_paced_step_has_one_fault_at_the_given_node() {
        let mut plan = Plan::new(1, &[Fault::Kill, Fault::KillLeader]);
        for index in 0..50 {
            assert_eq!(plan.next_at(index).faults, [(Fault::Kill, index)]);
        }
    }

    #[test]
    fn only_selected_faults_are_planned() {
        let mut plan = Plan::new(1, &[Fault::Pause]);
        let steps: Vec<_> = (0..100).map(|_| plan.next()).collect();
        assert!(steps.iter().flat_map(|step| &step.faults).all(|(fault, _)| *fault == Fault::Pause));
        assert!(Plan::new(1, &[]).next().faults.is_empty());
    }
}
