//! While a connected quorum exists, publishing, reading, groups and administration work within 10 s, through any node
//! that says it is ready. A node that can't serve says so, and sends its clients away (`GUARANTEES.md`).
//!
//! ```text
//!   fault              ├──────────────────────────────────────────┤
//!   first probes  ├─────────────────────────────┤
//!   later probes               ├────────────────┤
//!                 WARM_UP       PROBING                LIMIT
//! ```
//! The fault outlasts the last operation's time limit, so its end helps no operation.
//!
//! A probe is a native or Kafka client that is configured with one node's address. Each node gets some before the fault,
//! and new ones during it if it says it is ready. Most nodes must be ready, and an isolated one must not be. Such a run
//! has no policies, and its topic acknowledges from disk.

use std::{sync::Arc, time::Duration};

use futures::FutureExt as _;
use parking_lot::Mutex;
use tokio::task::JoinHandle;

use crate::{
    faults::{Kind, LastingFault},
    machine::Machine,
    net::MachineId,
    rng::SimRng,
    rounds::Round,
    workload::{Probes, Promise, Workload},
    world::World,
};

const LIMIT: Duration = Duration::from_secs(10);
/// The time in which the first probes connect.
const WARM_UP: Duration = Duration::from_secs(2);
/// How long operations start during the fault.
const PROBING: Duration = Duration::from_secs(12);
/// The time for the last probes to report.
const MARGIN: Duration = Duration::from_secs(3);

/// The check of one lasting fault.
pub struct Availability {
    workload: Workload,
    /// No operation starts after this time. By then, each node's readiness must be right.
    until: Duration,
    /// The node that is outside the quorum.
    excluded: Option<MachineId>,
    is_readiness_checked: bool,
    /// When a node gets new probes, if it is ready.
    starts: Vec<(Duration, MachineId)>,
    running: Vec<JoinHandle<Result<Vec<Duration>, String>>>,
    times: Vec<Duration>,
}

impl Availability {
    /// Plans the probes, and the fault phase that must start now.
    pub fn plan(fault: LastingFault, world: &World, workload: &Workload, rng: &mut SimRng) -> (Self, Round) {
        let now = world.now();
        let fault_phase = WARM_UP + PROBING + LIMIT + MARGIN;
        let plan = fault.plan(rng, world.machines.len() as u8, WARM_UP..fault_phase);
        let mut starts = Vec::new();
        for machine in &world.machines {
            let later = now + WARM_UP + rng.ms(0..LIMIT.as_millis() as u64);
            starts.extend([(now, machine.machine_id), (later, machine.machine_id)]);
        }
        let excluded = plan.iter().find_map(|fault| match fault.kind {
            Kind::Isolate(machine_id) => Some(machine_id),
            _ => None,
        });
        let check = Self {
            workload: workload.clone(),
            until: now + WARM_UP + PROBING,
            excluded,
            is_readiness_checked: false,
            starts,
            running: Vec::new(),
            times: Vec::new(),
        };
        (check, Round { idle: Duration::ZERO, skipped_days: 0, fault_phase, plan, is_busy: true })
    }

    /// Starts the probes that are due, and collects those that have ended.
    ///
    /// # Errors
    /// A description of the violation.
    pub fn check(&mut self, world: &mut World) -> Result<(), String> {
        let now = world.now();
        for (_, machine_id) in self.starts.extract_if(.., |(at, _)| *at <= now) {
            if world.machine(machine_id).is_ready() {
                let server = world.machine(machine_id).address().to_string();
                let promise = Arc::new(Mutex::new(Promise { until: self.until, limit: LIMIT, ..Promise::default() }));
                let probes = Probes { workload: self.workload.clone(), server, promise };
                self.running.push(world.clients.spawn(probes.run()));
            }
        }
        for probes in self.running.extract_if(.., |probes| probes.is_finished()) {
            self.times.extend(probes.now_or_never().and_then(Result::ok).ok_or("probes were cancelled")??);
        }
        if now >= self.until && !std::mem::replace(&mut self.is_readiness_checked, true) {
            return self.check_readiness(&world.machines);
        }
        Ok(())
    }

    /// Describes what the probes did.
    ///
    /// # Errors
    /// They have not finished, or did nothing.
    pub fn finish(self) -> Result<String, String> {
        let slowest =
            self.times.iter().max().filter(|_| self.running.is_empty()).ok_or("the probes have not finished")?;
        Ok(format!("available: {} operations, the slowest in {slowest:?}", self.times.len()))
    }

    /// Without this, a cluster could pass by making all its nodes unready.
    fn check_readiness(&self, machines: &[Machine]) -> Result<(), String> {
        let ready: Vec<u8> = machines.iter().filter(|it| it.is_ready()).map(|it| it.machine_id.0).collect();
        match self.excluded {
            Some(MachineId(node)) if ready.contains(&node) => {
                Err(format!("node {node} is isolated, and says it is ready"))
            }
            _ if ready.len() * 2 <= machines.len() => {
                Err(format!("a quorum is connected, but only {ready:?} are ready"))
            }
            _ => Ok(()),
        }
    }
}
