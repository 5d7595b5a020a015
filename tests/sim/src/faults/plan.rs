//! Draws plans. Each run has a character of its own, such as which harm is done to its data, and each plan is as dense as it
//! likes. Ten runs that differ find more than ten that are all a bit of everything.

use std::time::Duration;

use super::{Corruption, Fault, Kind, Victim};
use crate::{
    dice::Dice,
    net::{CLIENTS, Place},
};

/// Between two nodes of a rolling restart.
const ROLL_MS: std::ops::Range<u64> = 1_500..4_000;
/// Room that a full disk still has, below: a little less and a little more than the broker's reserve.
const ROOM_BYTES: u64 = 1 << 20;
/// Disks that are lost in a plan, at most: each costs the cluster a move of everything.
const LOST_DISKS: usize = 2;

/// Of a hundred faults so many do harm to what is stored, where that happens at all.
const HARM_PERCENT: u64 = 30;
/// And so many are disks that fall behind, where disks are slow.
const SLOW_PERCENT: u64 = 30;
const SLOW_MS: std::ops::Range<u64> = 1_000..10_000;
/// A node whose disk ails dies of it, so many times in a hundred.
const WORSE_PERCENT: u64 = 70;

/// Harm to what is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Harm {
    /// None but what a crash may do.
    None,
    /// Bytes rot, on every node, and power losses take some with them.
    Rot,
    /// Disks are lost, always at the weak place.
    LostDisk,
    /// There the disk keeps blocks badly.
    BadBlocks,
}

/// What runs have. Rot is mended in more ways than there are to lose a disk.
const HARMS: [Harm; 5] = [Harm::None, Harm::Rot, Harm::Rot, Harm::LostDisk, Harm::BadBlocks];

/// What all plans of a run have in common.
pub struct Character {
    nodes: u8,
    partitions: u32,
    harm: Harm,
    /// Disks fall behind what nodes have in memory.
    is_slow: bool,
    /// Where state stores and disks are lost, and blocks.
    weak: Place,
}

fn node(dice: &mut Dice, nodes: u8) -> Place {
    Place(dice.within(1..u64::from(nodes) + 1) as u8)
}

impl Character {
    /// Of a run with `nodes` brokers and one topic.
    pub fn draw(dice: &mut Dice, nodes: u8, partitions: u32) -> Self {
        let (harm, is_slow) = (*dice.pick(&HARMS), dice.percent(50));
        Self { nodes, partitions, harm, is_slow, weak: node(dice, nodes) }
    }

    /// A plan for trouble that `lasts` so long. Its times count from the beginning of that.
    pub fn plan(&self, dice: &mut Dice, lasts: Duration) -> Vec<Fault> {
        // A quarter is quiet, so that what only work without faults shows is seen, too.
        let pause_ms = if dice.percent(25) { 20_000..60_000 } else { 500..8_000 };
        let (mut at, mut plan) = (Duration::ZERO, Vec::new());
        while at < lasts {
            at = self.add(&mut plan, dice, at) + dice.ms(pause_ms.clone());
        }
        plan.retain(|fault| fault.at < lasts);
        if self.harm == Harm::Rot {
            // What keeps its bytes badly takes no power loss well.
            for fault in &mut plan {
                if let Kind::PowerLoss(victim) = fault.kind {
                    fault.kind = Kind::Wreck(victim);
                }
            }
        }
        plan
    }

    /// Adds what goes wrong from `at` on; when the last of it begins.
    fn add(&self, plan: &mut Vec<Fault>, dice: &mut Dice, mut at: Duration) -> Duration {
        let lasts = dice.ms(100..6_000);
        let lost = plan.iter().filter(|fault| matches!(fault.kind, Kind::LostDisk(_))).count();
        match self.kind(dice) {
            // One after the other.
            Kind::Restart(first) => {
                let mut place = first;
                for _ in 0..self.nodes {
                    plan.push(Fault { at, lasts, kind: Kind::Restart(place) });
                    place = Place(place.0 % self.nodes + 1);
                    at += dice.ms(ROLL_MS);
                }
            }
            Kind::LostDisk(_) if lost >= LOST_DISKS => {
                plan.push(Fault { at, lasts, kind: Kind::PowerLoss(Victim::All) });
            }
            // It is the node's end when its log is behind what it has made of it.
            kind @ Kind::SlowDisk(place) => {
                plan.push(Fault { at, lasts: dice.ms(SLOW_MS), kind });
                if dice.percent(WORSE_PERCENT) {
                    plan.push(Fault { at, lasts, kind: Kind::AtCheckpoint(place) });
                }
            }
            kind => {
                plan.push(Fault { at, lasts, kind });
                if let Some(place) = kind.ails().filter(|_| dice.percent(WORSE_PERCENT)) {
                    at += dice.ms(0..lasts.as_millis() as u64);
                    let kind = Kind::PowerLoss(Victim::Node(place));
                    plan.push(Fault { at, lasts: dice.ms(100..6_000), kind });
                }
            }
        }
        at
    }

    fn kind(&self, dice: &mut Dice) -> Kind {
        let victim = match dice.within(0..10) {
            0 => Victim::All,
            1..6 => Victim::Leader,
            _ => Victim::Node(node(dice, self.nodes)),
        };
        let (a, mut b) = (node(dice, self.nodes), Place(dice.within(0..u64::from(self.nodes) + 1) as u8));
        if a == b {
            b = CLIENTS;
        }
        if self.harm != Harm::None && dice.percent(HARM_PERCENT) {
            return match self.harm {
                Harm::LostDisk => Kind::LostDisk(self.weak),
                Harm::BadBlocks => Kind::Block(self.weak, *dice.pick(&Corruption::ALL)),
                _ if dice.percent(50) => Kind::PowerLoss(victim),
                _ => Kind::Rot(a),
            };
        }
        if self.is_slow && dice.percent(SLOW_PERCENT) {
            return Kind::SlowDisk(a);
        }
        match dice.within(0..87) {
            0..12 => Kind::Kill(victim),
            12..24 => Kind::PowerLoss(victim),
            24..30 => Kind::Freeze(victim),
            30..37 => Kind::Cut(a, b, dice.percent(50)),
            37..44 => Kind::Isolate(a),
            44..49 => Kind::Storm(a, b),
            49..52 => Kind::Drip(a, b),
            52..56 => Kind::Reset(a, b),
            56..63 => Kind::SlowDisk(a),
            63..67 => Kind::SyncError(a),
            67..71 => Kind::FullDisk(a, dice.within(0..ROOM_BYTES)),
            71..74 => Kind::Clock(a, if dice.percent(50) { 3_600_000 } else { -3_600_000 }),
            74..77 => Kind::LostState(self.weak),
            77..82 => Kind::Move(dice.within(0..self.partitions.into()) as u32),
            82..85 => Kind::ReadErrors(a),
            _ => Kind::Restart(a),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Harm that is done for good is done to a minority.
    #[test]
    fn a_plan_loses_data_at_one_place_only() {
        for seed in 0..2_000 {
            let mut dice = Dice::new(seed);
            let character = Character::draw(&mut dice, 5, 2);
            let plans = [30, 60, 90].map(|seconds| character.plan(&mut dice, Duration::from_secs(seconds)));
            assert!(plans.iter().all(|plan| plan.is_sorted_by_key(|fault| fault.at)), "seed {seed}: {plans:?}");
            let plan = plans.concat();
            let lossy = plan.iter().filter_map(|fault| match fault.kind {
                Kind::LostDisk(place) | Kind::LostState(place) | Kind::Block(place, _) => Some(place),
                _ => None,
            });
            let places: std::collections::BTreeSet<_> = lossy.collect();
            assert!(places.len() <= 1, "seed {seed}: {plan:?}");
            let is_spoilt = plan.iter().any(|fault| fault.kind.spoils());
            assert!(!is_spoilt || !plan.iter().any(|fault| matches!(fault.kind, Kind::LostDisk(_))), "seed {seed}");
        }
    }
}
