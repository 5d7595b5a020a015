//! The faults that only runs with indexes of keys or due times have. They overlap with all others.

use std::{ops::Range, time::Duration};

use super::{Fault, Kind, Victim};
use crate::{net::MachineId, rng::SimRng, workload::Target};

const PAUSE_MS: Range<u64> = 1_000..9_000;
const LASTS_MS: Range<u64> = 100..3_000;
const JUMP_PAUSE_MS: Range<u64> = 500..4_000;
/// A node follows a jump below a second at once, so its keys expire at other times than those of the next leader.
const JUMP_MS: Range<u64> = 200..950;

/// Adds them to the plan of a fault phase of length `lasts`. `topics` are those with an index.
pub fn add_key_faults(plan: &mut Vec<Fault>, rng: &mut SimRng, lasts: Duration, nodes: u8, topics: &[Target]) {
    let mut at = rng.ms(PAUSE_MS);
    while at < lasts {
        let machine_id = MachineId(rng.within(1..u64::from(nodes) + 1) as u8);
        let kind = match rng.within(0..6) {
            0 => Kind::LostKeyIndex(machine_id),
            1 => Kind::DamagedKeyIndex(machine_id),
            2 => Kind::BlockedKeyIndex(machine_id),
            // The index resumes from its manifest.
            3 | 4 => Kind::Kill(Victim::Node(machine_id)),
            _ => Kind::MoveTopic(rng.pick(topics).name),
        };
        plan.push(Fault { at, lasts: rng.ms(LASTS_MS), kind });
        at += rng.ms(PAUSE_MS);
    }

    let mut at = rng.ms(JUMP_PAUSE_MS);
    while at < lasts {
        let machine_id = MachineId(rng.within(1..u64::from(nodes) + 1) as u8);
        let jump_ms = rng.within(JUMP_MS).cast_signed();
        let kind = Kind::Clock(machine_id, if rng.percent(50) { jump_ms } else { -jump_ms });
        plan.push(Fault { at, lasts: rng.ms(LASTS_MS), kind });
        at += rng.ms(JUMP_PAUSE_MS);
    }
    plan.sort_by_key(|fault| fault.at);
}
