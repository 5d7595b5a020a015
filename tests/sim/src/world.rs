//! The simulated world in one thread: machines, the network and time.
//!
//! ```text
//!   step: each machine with work (deliveries, disk, tasks) ─▶ the clients ─▶ time jumps to the next event
//! ```
//! Nothing happens between two steps, so a jump of any length misses nothing. An idle cluster costs only the work that
//! it does.
//!
//! Invariant: the run depends only on the seed.

use std::{sync::Arc, time::Duration};

use crate::{
    disk::NodeDisk,
    machine::{JobIntervals, Machine, earliest},
    net::{CLIENTS, MachineId, Network},
    os,
    rng::SimRng,
    tasks::Tasks,
    trace::Trace,
};

/// Choices for the minimum time step, in milliseconds. Events within one step are simultaneous, and machines do not see
/// each other's. Larger steps make a run faster.
const SHORTEST_MS: [u64; 4] = [1, 1, 2, 4];

/// All machines, the clients' runtime and the network.
pub struct World {
    /// The network between the machines.
    pub network: Network,
    /// The brokers' machines.
    pub machines: Vec<Machine>,
    /// Where clients run.
    pub clients: Tasks,
    /// The run's trace hash.
    pub trace: Trace,
    /// One of [`SHORTEST_MS`].
    shortest: Duration,
    /// When the last step was.
    stepped_at: Duration,
}

impl World {
    /// Creates `nodes` machines, switched off, and makes this thread simulated.
    pub fn new(seed: u64, nodes: u8, job_intervals: JobIntervals) -> Self {
        os::begin(seed);
        let mut rng = SimRng::new(seed);
        let trace = Trace::default();
        let network = Network::new(rng.split(), trace.clone());
        let disks = (1..=nodes).map(|id| NodeDisk::new(rng.split(), trace.clone(), id.is_multiple_of(2))).collect();
        let shortest = Duration::from_millis(*rng.pick(&SHORTEST_MS));
        Self { shortest, ..Self::on_disks(disks, job_intervals, network, trace) }
    }

    /// Creates a machine for each disk, switched off. This thread must be simulated already.
    pub fn on_disks(disks: Vec<Arc<NodeDisk>>, job_intervals: JobIntervals, network: Network, trace: Trace) -> Self {
        let machine_ids: Vec<MachineId> = (1..).map(MachineId).take(disks.len()).collect();
        let machine =
            |(id, disk): (&MachineId, _)| Machine::new(*id, &machine_ids, job_intervals, disk, network.clone());
        let machines = machine_ids.iter().zip(disks).map(machine).collect();
        let shortest = Duration::from_millis(SHORTEST_MS[0]);
        Self { network, machines, clients: Tasks::default(), trace, shortest, stepped_at: Duration::ZERO }
    }

    /// The time since the start.
    pub fn now(&self) -> Duration {
        os::elapsed()
    }

    /// The time of the last step. Only injected faults have changed the world since.
    pub fn stepped_at(&self) -> Duration {
        self.stepped_at
    }

    /// The machine of a node.
    pub fn machine(&mut self, machine_id: MachineId) -> &mut Machine {
        assert!(machine_id != CLIENTS, "the clients' machine has no broker");
        &mut self.machines[usize::from(machine_id.0) - 1]
    }

    /// Runs all work that is due, then advances time to the next event, or to `latest` if that is earlier.
    pub fn step(&mut self, latest: Duration) {
        os::set_elapsed(self.work(latest));
    }

    /// Runs all work that is due, and returns the time of the next step. Worlds that share the time each do this.
    pub fn work(&mut self, latest: Duration) -> Duration {
        let now = os::elapsed();
        self.machines.iter_mut().for_each(Machine::step);
        let Self { clients, network, .. } = self;
        if clients_due(clients, network).is_some_and(|due| due <= now) {
            clients.run(|| network.deliver(CLIENTS));
        }
        let due = clients_due(&self.clients, &self.network);
        let next = self.machines.iter().map(Machine::due).fold(earliest(due, Some(latest)), earliest);
        self.stepped_at = now;
        next.unwrap_or(latest).max(now + self.shortest)
    }
}

fn clients_due(clients: &Tasks, network: &Network) -> Option<Duration> {
    earliest(clients.due(), network.next_arrival(CLIENTS))
}
