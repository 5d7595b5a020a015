//! The parts of a run that only key indexes need.

use std::time::Duration;

use tokio::task::JoinHandle;

use super::{HEAL_LIMIT, Run, result_of};
use crate::{
    faults::{Fault, Kind, Victim, add_key_faults},
    machine::Machine,
    net::MachineId,
    outcome::Failure,
    rng::SimRng,
    rounds::Round,
    workload::{self, KEYED, number_of},
};

/// The share of runs in which an index stores its rows after a few records, and lookups soon become stale.
const SMALL_BOUNDS_PERCENT: u64 = 50;
/// The share of runs that end with a blocked index.
const BLOCKED_PERCENT: u64 = 60;
/// Long enough for the replicas to seal, compact, agree on a horizon and remove a tombstone.
const BLOCKED_FOR: Duration = Duration::from_secs(12);
const DOWN_FOR: Duration = Duration::from_millis(100);

impl Run {
    pub(super) fn plan_key_faults(&self, rounds: &mut [Round], rng: &mut SimRng) {
        let topics = self.workload.load.indexed_topics();
        if !topics.is_empty() {
            for round in rounds {
                add_key_faults(&mut round.plan, rng, round.fault_phase, self.world.machines.len() as u8, &topics);
            }
            if rng.percent(SMALL_BOUNDS_PERCENT) {
                busbar_planted::shrink_bounds();
            }
        }
    }

    /// Keeps one replica of the compacted topic from storing its index, and then restarts its node. Compaction must have
    /// left it the tombstones since its manifest. The planned faults seldom leave compaction enough time to remove one.
    /// The cluster must be healed.
    pub(super) fn block_key_index(&mut self) -> Result<(), Failure> {
        if !self.workload.load.has_keys || !self.rng.percent(BLOCKED_PERCENT) {
            return Ok(());
        }
        let has_replica = |machine: &&Machine| {
            let replicas = machine.node().map(|node| node.broker().partitions()).unwrap_or_default();
            replicas.iter().any(|replica| number_of(replica) == KEYED[1].number)
        };
        let holders: Vec<MachineId> = self.world.machines.iter().filter(has_replica).map(|it| it.machine_id).collect();
        if holders.is_empty() {
            return Ok(());
        }

        let victim = *self.rng.pick(&holders);
        let fault_phase = BLOCKED_FOR + DOWN_FOR;
        let plan = vec![
            Fault { at: Duration::ZERO, lasts: fault_phase, kind: Kind::BlockedKeyIndex(victim) },
            Fault { at: BLOCKED_FOR, lasts: DOWN_FOR, kind: Kind::Kill(Victim::Node(victim)) },
        ];
        self.fault_phase(Round { idle: Duration::ZERO, skipped_days: 0, fault_phase, plan, is_busy: true })?;
        self.heal()
    }

    /// Reads the index of each replica, and then checks all calls. The replicas must be caught up.
    pub(super) fn verify_keys(&mut self) -> Result<(), Failure> {
        if !self.workload.load.has_keys {
            return Ok(());
        }
        let mut readings = Vec::new();
        for machine in &self.world.machines {
            for replica in machine.node().map(|node| node.broker().partitions()).unwrap_or_default() {
                readings.extend(machine.spawn(workload::read_key_index(self.workload.clone(), replica)));
            }
        }
        self.until(HEAL_LIMIT, "each key index is available, without expired keys", |_| {
            readings.iter().all(JoinHandle::is_finished)
        })?;

        let check = self.world.clients.spawn(workload::check_keys(self.workload.clone()));
        self.until(HEAL_LIMIT, "a new client reads each key", |_| check.is_finished())?;
        result_of(check)?.map_err(|error| Failure::Invariant(format!("{error:#}")))
    }
}
