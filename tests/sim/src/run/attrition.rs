//! Runs with `cluster.heal_after_ms`. Nodes are lost one after another, under load and without an operator, until three
//! are left. Those must have every record. Then the others return with their old disks, and must get a share again.

use std::{cell::Cell, time::Duration};

use busbar_broker::config::Millis;
use busbar_storage::sim::Loss;

use super::{HEAL_LIMIT, Run};
use crate::{machine::Machine, net::MachineId, outcome::Failure, replicas, workload::REPLICAS};

/// Shorter than many of the planned faults, so that those start moves too.
const HEAL_AFTER: Millis = Millis::new(3_500);
/// Longer than healing waits before it acts.
const SETTLED_AFTER: Duration = Duration::from_secs(6);
/// The share of losses after which another node loses its power, at about the time of the copies.
const SECOND_FAULT_PERCENT: u64 = 40;

impl Run {
    pub(super) fn turn_healing_on(&mut self) {
        for machine in &mut self.world.machines {
            machine.config_mut().cluster.heal_after_ms = HEAL_AFTER;
        }
    }

    pub(super) fn attrition_phase(&mut self) -> Result<(), Failure> {
        self.heal()?;
        self.until(HEAL_LIMIT, "all nodes are ready", |run| run.world.machines.iter().all(Machine::is_ready))?;
        for _ in REPLICAS..self.world.machines.len() {
            let lost = self.cut_power("is lost")?;
            self.world.machine(lost).is_gone = true;
            if self.rng.percent(SECOND_FAULT_PERCENT) {
                let at = self.world.now() + self.rng.ms(2_000..5_000);
                self.until(HEAL_LIMIT, "time passes", |run| run.world.now() >= at)?;
                let second = self.cut_power("loses its power")?;
                self.restarts.push((at + self.rng.ms(100..6_000), second));
            }
            self.until(HEAL_LIMIT, "no Raft group counts on a lost node", |run| is_rebuilt(&run.world.machines))?;
            let partitions = self.workload.load.all_partitions();
            let is_whole = |run: &Self| replicas::are_healthy(&run.world.machines, partitions);
            self.until(HEAL_LIMIT, "every partition has its replicas", is_whole)?;
        }
        self.heal()?;
        self.settle()?;
        self.verify(false)?;
        self.timeline.note("three nodes have every record; the others return");
        for machine in self.world.machines.iter_mut().filter(|machine| machine.is_gone) {
            machine.is_gone = false;
            machine.start();
        }
        self.workload.open(true);
        self.until(HEAL_LIMIT, "every node has a replica again", |run| has_shares(&run.world.machines))
    }

    /// Checks that the moves come to an end.
    pub(super) fn settle(&mut self) -> Result<(), Failure> {
        let last_seen = Cell::new(None);
        let since = Cell::new(self.world.now());
        self.until(HEAL_LIMIT, "healing settles", |run| {
            let moves = finished_moves(&run.world.machines);
            if last_seen.replace(moves) != moves || moves.is_none() {
                since.set(run.world.now());
            }
            run.world.now() >= since.get() + SETTLED_AFTER
        })
    }

    fn cut_power(&mut self, what: &str) -> Result<MachineId, Failure> {
        self.check_invariants()?;
        let running = self.world.machines.iter().filter(|machine| machine.is_on());
        let running: Vec<MachineId> = running.map(|machine| machine.machine_id).collect();
        let victim = *self.rng.pick(&running);
        self.timeline.note(format!("node {} {what}", victim.0));
        self.world.machine(victim).crash(Loss::Some(self.rng.draw()));
        Ok(victim)
    }
}

/// Whether the catalog's voters and all replicas are on running nodes.
fn is_rebuilt(machines: &[Machine]) -> bool {
    let nodes: Vec<_> = machines.iter().filter_map(Machine::node).collect();
    let is_running = |id: &_| nodes.iter().any(|node| node.id() == *id);
    nodes.iter().map(|node| node.broker().catalog()).all(|catalog| {
        let are_placed = catalog.read(|it| it.placement().sets().flat_map(|set| &set.replicas).all(is_running));
        are_placed && catalog.group().members().0.iter().all(is_running)
    })
}

fn has_shares(machines: &[Machine]) -> bool {
    // A node that has just returned has an old catalog, so all must agree.
    machines.iter().filter_map(Machine::node).all(|node| {
        node.broker().catalog().read(|catalog| {
            catalog.nodes().ids().all(|id| catalog.placement().sets().any(|set| set.replicas.contains(&id)))
        })
    })
}

/// The number of moves so far; `None` while one is in progress.
fn finished_moves(machines: &[Machine]) -> Option<u64> {
    let node = machines.iter().find_map(Machine::node)?;
    let catalog = node.broker().catalog();
    catalog.read(|catalog| catalog.placement().sets().map(|set| set.moving_to.is_none().then_some(set.move_id)).sum())
}
