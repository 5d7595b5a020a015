//! The end of a rolling upgrade: the nodes hold the cluster at the floor, and restart without the hold one after another,
//! beside the planned faults. No node may see the latest level while it has the hold, and all must see it in the end.

use std::time::Duration;

use busbar_machine::catalog::{Catalog, FeatureLevel};

use super::{HEAL_LIMIT, Run};
use crate::{machine::Machine, net::MachineId, outcome::Failure};

/// The nodes that still have the hold, each with the time at which it loses it.
#[derive(Default)]
pub(super) struct Upgrade {
    pending: Vec<(Duration, MachineId)>,
    has_risen: bool,
}

fn level_of(machine: &Machine) -> Option<FeatureLevel> {
    Some(machine.node()?.broker().catalog().read(Catalog::feature_level))
}

impl Run {
    /// Call it before the cluster is founded.
    pub(super) fn hold_level(&mut self) {
        for machine in &mut self.world.machines {
            machine.config_mut().cluster.feature_level_max = Some(FeatureLevel::FLOOR.into());
        }
    }

    /// Draws the restarts from the first two thirds of `fault_phase`, so that faults also follow the rise.
    pub(super) fn plan_upgrade(&mut self, fault_phase: Duration) {
        let latest_ms = fault_phase.as_millis() as u64 * 2 / 3;
        let mut upgrade = Upgrade::default();
        for machine in &self.world.machines {
            let delay = self.rng.ms(0..latest_ms + 1);
            upgrade.pending.push((self.world.now() + delay, machine.machine_id));
        }
        self.upgrade = Some(upgrade);
    }

    /// Stops the nodes that are due, which the supervisor then restarts, and checks the others.
    pub(super) fn step_upgrade(&mut self) -> Result<(), Failure> {
        let Some(upgrade) = &mut self.upgrade else { return Ok(()) };
        let now = self.world.now();
        for (_, machine_id) in upgrade.pending.extract_if(.., |(at, _)| *at <= now) {
            self.timeline.note(format!("node {} stops holding the feature level", machine_id.0));
            let machine = self.world.machine(machine_id);
            machine.config_mut().cluster.feature_level_max = None;
            machine.stop();
        }

        for machine in self.world.machines.iter().filter(|machine| level_of(machine) == Some(FeatureLevel::LATEST)) {
            let holds = machine.node().is_some_and(|node| node.broker().config().cluster.feature_level_max.is_some());
            if holds {
                return Err(Failure::Invariant(format!(
                    "the level has passed the hold of node {}",
                    machine.machine_id.0
                )));
            }
            if !std::mem::replace(&mut upgrade.has_risen, true) {
                self.timeline.note(format!("the feature level has risen to {}", FeatureLevel::LATEST));
            }
        }
        Ok(())
    }

    pub(super) fn finish_upgrade(&mut self) -> Result<(), Failure> {
        if self.upgrade.is_none() {
            return Ok(());
        }
        self.await_latest_level()?;
        self.heal()
    }

    pub(super) fn await_latest_level(&mut self) -> Result<(), Failure> {
        let has_latest = |machine: &Machine| machine.is_gone || level_of(machine) == Some(FeatureLevel::LATEST);
        self.until(HEAL_LIMIT, "every node has the latest level", |run| run.world.machines.iter().all(has_latest))
    }
}
