//! One broker on a simulated machine. The machine owns all of the broker's tasks, so a crash simply drops them.

use std::{
    path::PathBuf,
    sync::{Arc, OnceLock},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use busbar_broker::config::{Config, HostPort, InitialNode, Millis};
use busbar_env::{Blocking, Buckets, Clock, Env, bucket::NoBuckets, fetch::NoFetcher};
use busbar_node::Node;
use busbar_proto::NodeId;
use busbar_storage::sim::Loss;
use parking_lot::Mutex;
use tokio::{sync::oneshot, task::JoinHandle, time::Instant};

use crate::{
    disk::NodeDisk,
    kafka,
    net::{MachineId, Network},
    os,
    tasks::Tasks,
    workload,
};

/// The exit reason after a requested stop.
const STOPPED: &str = "stopped cleanly";

/// A simulated machine and the node on it.
pub struct Machine {
    /// The machine's number, which is also the id of the first node on it.
    pub machine_id: MachineId,
    /// The disk, which survives crashes.
    pub disk: Arc<NodeDisk>,
    /// What it reaches of remote storage.
    pub buckets: Arc<dyn Buckets>,
    config: Config,
    network: Network,
    clock: Arc<MachineClock>,
    process: Option<Process>,
    /// The process is paused until this time.
    frozen_until: Duration,
    /// When the disk has work next, as of the last step. Only this machine's steps give it work.
    disk_due: Option<Duration>,
    /// The number of earlier nodes on this machine.
    predecessors: u32,
    /// The node has lost all its data but is still configured with its old id.
    has_lost_data: bool,
    /// The node has changed its addresses.
    pub has_moved: bool,
    /// The machine stays off, and the cluster must do without it.
    pub is_gone: bool,
}

struct Process {
    tasks: Tasks,
    state: Arc<Mutex<ProcessState>>,
    /// The node's id, once it runs.
    id: Arc<OnceLock<NodeId>>,
    stop: Option<oneshot::Sender<()>>,
}

/// The intervals of a broker's periodic jobs.
#[derive(Clone, Copy, Debug)]
pub struct JobIntervals {
    /// The interval between retention checks.
    pub retention: Duration,
    /// The interval between scrubs.
    pub scrub: Duration,
}

/// The state of a node's process.
#[derive(Default)]
enum ProcessState {
    #[default]
    Starting,
    Running(Arc<Node>),
    /// The process has exited, for this reason.
    Ended(String),
}

/// The machine's clocks: simulated monotonic time, and a wall clock that may be skewed.
#[derive(Default)]
struct MachineClock {
    ahead_ms: Mutex<i64>,
}

impl Clock for MachineClock {
    fn now(&self) -> std::time::Instant {
        Instant::now().into_std()
    }

    fn unix_ms(&self) -> i64 {
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        i64::try_from(since_epoch.as_millis()).unwrap_or(i64::MAX) + *self.ahead_ms.lock()
    }
}

/// The client and peer addresses of a machine's first node.
fn addresses(machine_id: MachineId) -> [HostPort; 2] {
    addresses_of(&format!("node-{}", machine_id.0))
}

fn addresses_of(host: &str) -> [HostPort; 2] {
    [HostPort::new(host, 7400), HostPort::new(host, 7500)]
}

impl Machine {
    /// Creates one machine of `cluster`, switched off.
    pub fn new(
        machine_id: MachineId,
        cluster: &[MachineId],
        job_intervals: JobIntervals,
        disk: Arc<NodeDisk>,
        network: Network,
    ) -> Self {
        let listed = cluster.iter().map(|machine_id| {
            let [address, peer_address] = addresses(*machine_id);
            InitialNode { id: machine_id.0.into(), address, peer_address }
        });
        let mut config = Config::default();
        config.node.id = Some(machine_id.0.into());
        config.node.data_dir = PathBuf::from("/data");
        config.cluster.initial_nodes = listed.collect();
        [config.listen.address, config.listen.peer_address] = addresses(machine_id);
        config.groups.shards = 1;
        // The default is a deliberate wait of 3 s, which would count as unavailability.
        config.kafka.initial_rebalance_delay_ms = Millis::new(0);
        config.retention.after_transaction_ms = Millis::new(2_000);
        config.retention.check_interval_ms = Millis::new(job_intervals.retention.as_millis() as u64);
        config.scrub.every_ms = Millis::new(job_intervals.scrub.as_millis() as u64);
        Self {
            machine_id,
            disk,
            buckets: Arc::new(NoBuckets),
            config,
            network,
            clock: Arc::default(),
            process: None,
            frozen_until: Duration::ZERO,
            disk_due: None,
            predecessors: 0,
            has_lost_data: false,
            has_moved: false,
            is_gone: false,
        }
    }

    /// Makes the node compact, and remove tombstones, within seconds. Takes effect at its next start.
    pub fn compact_often(&mut self) {
        let compaction = &mut self.config.compaction;
        compaction.check_interval_ms = Millis::new(500);
        compaction.delete_retention_ms = Millis::new(2_000);
        compaction.dirty_percent = 10;
    }

    /// The node's client address.
    pub fn address(&self) -> &HostPort {
        &self.config.listen.address
    }

    /// The node's peer address.
    pub fn peer_address(&self) -> &HostPort {
        &self.config.listen.peer_address
    }

    /// The configuration for the next start.
    pub fn config_mut(&mut self) -> &mut Config {
        &mut self.config
    }

    /// Whether the node has a `remote.url`.
    pub fn has_bucket(&self) -> bool {
        self.config.remote.url.is_some()
    }

    /// Starts the broker.
    pub fn start(&mut self) {
        self.config.listen.kafka_address = Some(HostPort::new(self.address().host(), kafka::PORT));
        let env = Env {
            buckets: self.buckets.clone(),
            clock: self.clock.clone(),
            disk: self.disk.clone(),
            net: Arc::new(self.network.interface(self.machine_id)),
            fetcher: Arc::new(NoFetcher),
            blocking: Blocking::Inline,
        };
        let tasks = Tasks::default();
        let state = Arc::new(Mutex::new(ProcessState::Starting));
        let config = self.config.clone();
        let shared_state = state.clone();
        let id: Arc<OnceLock<NodeId>> = Arc::default();
        let named = id.clone();
        let (stop, stopped) = oneshot::channel();
        tasks.spawn(async move {
            let reason = match Node::start(config, env).await {
                Err(error) => error.to_string(),
                Ok(node) => {
                    named.get_or_init(|| node.id());
                    run_node(node, &shared_state, stopped).await
                }
            };
            *shared_state.lock() = ProcessState::Ended(reason);
        });
        self.process = Some(Process { tasks, state, id, stop: Some(stop) });
    }

    /// Asks the node to stop, as a service manager does.
    pub fn stop(&mut self) {
        let stop = self.process.as_mut().and_then(|process| process.stop.take());
        // A process that has just exited has dropped the receiver.
        let _ = stop.map(|stop| stop.send(()));
    }

    /// Whether the process has been asked to stop.
    pub fn is_stopping(&self) -> bool {
        self.process.as_ref().is_some_and(|process| process.stop.is_none())
    }

    /// Spawns a task in the node's process. It is dropped with the process.
    pub fn spawn<T: Send + 'static>(&self, task: impl Future<Output = T> + Send + 'static) -> Option<JoinHandle<T>> {
        self.process.as_ref().map(|process| process.tasks.spawn(task))
    }

    /// Whether the node has lost all its data but is still configured with its old id.
    pub fn has_lost_data(&self) -> bool {
        self.has_lost_data
    }

    /// Empties the disk of a stopped node.
    pub fn lose_disk(&mut self) {
        self.disk.lose_all();
        // A node without a configured id joins again as a new node.
        self.has_lost_data = self.config.node.id.is_some();
    }

    /// Makes the next start a new node, with a new host name, that joins the cluster through `join`.
    pub fn replace_node(&mut self, join: Vec<HostPort>) {
        self.predecessors += 1;
        self.has_lost_data = false;
        self.disk.lose_all();
        let host = format!("node-{}-{}", self.machine_id.0, self.predecessors);
        [self.config.listen.address, self.config.listen.peer_address] = addresses_of(&host);
        self.config.node.id = None;
        self.config.cluster.initial_nodes.clear();
        self.config.cluster.join = join;
    }

    /// The node, while it runs.
    pub fn node(&self) -> Option<Arc<Node>> {
        match &*self.process.as_ref()?.state.lock() {
            ProcessState::Running(node) => Some(node.clone()),
            ProcessState::Starting | ProcessState::Ended(_) => None,
        }
    }

    /// The id of the process's node, even while it stops or after it has exited: its log is still open then.
    pub fn last_node(&self) -> Option<NodeId> {
        self.process.as_ref()?.id.get().copied()
    }

    /// The exit reason, if the process has exited.
    pub fn ended(&self) -> Option<String> {
        match &*self.process.as_ref()?.state.lock() {
            ProcessState::Ended(reason) => Some(reason.clone()),
            ProcessState::Starting | ProcessState::Running(_) => None,
        }
    }

    /// Whether the node runs and passes its readiness checks.
    pub fn is_ready(&self) -> bool {
        let _inside = self.process.as_ref().map(|process| process.tasks.enter());
        self.node().is_some_and(|node| node.broker().monitoring.readiness().is_ready())
    }

    /// Whether a process exists, running or exited.
    pub fn is_on(&self) -> bool {
        self.process.is_some()
    }

    /// The partitions of the main topic that its node leads.
    pub fn led(&self) -> Vec<u32> {
        let replicas = self.node().map(|node| node.broker().partitions()).unwrap_or_default();
        let led = replicas.iter().filter(|replica| replica.group().leadership().is_self);
        led.map(|replica| workload::number_of(replica)).filter(|number| workload::is_main(*number)).collect()
    }

    /// Kills the process immediately.
    pub fn crash(&mut self, loss: Loss) {
        let Some(process) = self.process.take() else { return };
        {
            let _inside = process.tasks.enter();
            // Crash the disk first, so that writes made while the tasks are dropped have no effect.
            self.disk.crash(loss);
            drop(std::mem::take(&mut *process.state.lock()));
        }
        drop(process.tasks);
    }

    /// Pauses the process, like SIGSTOP or heavy swapping.
    pub fn freeze(&mut self, how_long: Duration) {
        self.frozen_until = os::elapsed() + how_long;
    }

    /// Whether the process is paused.
    pub fn is_frozen(&self) -> bool {
        self.frozen_until > os::elapsed()
    }

    /// Whether the wall clock is ahead of the true time.
    pub fn is_clock_ahead(&self) -> bool {
        self.clock_ahead_ms() > 0
    }

    /// The wall clock's offset from the true time.
    pub fn clock_ahead_ms(&self) -> i64 {
        *self.clock.ahead_ms.lock()
    }

    /// Sets the wall clock's offset from the true time.
    pub fn set_clock(&self, ahead_ms: i64) {
        *self.clock.ahead_ms.lock() = ahead_ms;
    }

    /// The time of the machine's next event, absent outside influence. Valid right after a step.
    pub fn due(&self) -> Option<Duration> {
        let process = self.process.as_ref();
        let work = process.and_then(|process| earliest(process.tasks.due(), self.disk_due));
        earliest(work.map(|at| at.max(self.frozen_until)), self.network.next_arrival(self.machine_id))
    }

    /// Delivers network events, then does the disk's and the node's work, if any is due.
    pub fn step(&mut self) {
        let now = os::elapsed();
        self.disk_due = self.disk.next_work();
        if self.due().is_none_or(|due| due > now) {
            return;
        }
        let Self { machine_id, network, disk, process, frozen_until, .. } = self;
        let _span = tracing::error_span!("machine", id = machine_id.0).entered();
        match process {
            Some(Process { tasks, .. }) if *frozen_until <= now => tasks.run(|| {
                network.deliver(*machine_id);
                disk.work();
            }),
            // Deliver anyway, so that senders to a dead process get a reset.
            _ => network.deliver(*machine_id),
        }
        self.disk_due = self.disk.next_work();
    }
}

/// The earlier of two times, where `None` means never.
pub fn earliest(one: Option<Duration>, other: Option<Duration>) -> Option<Duration> {
    match (one, other) {
        (Some(one), Some(other)) => Some(one.min(other)),
        (one, other) => one.or(other),
    }
}

/// Runs a node until it fails or is asked to stop. Returns the exit reason.
async fn run_node(node: Node, shared_state: &Mutex<ProcessState>, stopped: oneshot::Receiver<()>) -> String {
    let node = Arc::new(node);
    *shared_state.lock() = ProcessState::Running(node.clone());
    tokio::select! {
        biased;
        reason = node.wait_fatal() => return reason,
        Ok(()) = stopped => {}
    }
    tokio::select! {
        biased;
        reason = node.wait_fatal() => return reason,
        () = node.wait_safe_to_stop() => {}
    }
    *shared_state.lock() = ProcessState::Starting;
    // No other reference exists between two steps.
    if let Some(node) = Arc::into_inner(node) {
        node.shutdown().await;
    }
    STOPPED.to_owned()
}
