//! One broker on a machine of its own: all of its tasks are held together, so that a crash is to drop them.

use std::{
    path::PathBuf,
    sync::{Arc, OnceLock},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use busbar_broker::{
    config::{Config, HostPort, InitialNode, Millis},
    env::{Blocking, Clock, Env},
    node::Node,
};
use busbar_proto::NodeId;
use busbar_storage::sim::Loss;
use parking_lot::Mutex;
use tokio::{sync::oneshot, task::JoinHandle, time::Instant};

use crate::{
    disk::NodeDisk,
    net::{Network, Place},
    os,
    tasks::Tasks,
};

/// Said by a process that was told to stop, and did.
const STOPPED: &str = "stopped in order";

/// A node and what it runs on.
pub struct Machine {
    /// Its number. The first node that runs on it has the same id.
    pub place: Place,
    /// Survives its crashes.
    pub disk: Arc<NodeDisk>,
    config: Config,
    network: Network,
    clock: Arc<MachineClock>,
    process: Option<Process>,
    /// Not scheduled before.
    frozen_until: Duration,
    /// When its disk has something to do next, as of its last step: nobody else gives it work.
    disk_due: Option<Duration>,
    /// How many nodes had this place before.
    forerunners: u32,
    /// Its node has lost all of its data, and does not know it.
    is_bare: bool,
}

struct Process {
    tasks: Tasks,
    life: Arc<Mutex<Life>>,
    /// Of the node, once it runs.
    id: Arc<OnceLock<NodeId>>,
    stop: Option<oneshot::Sender<()>>,
}

/// How often a broker does what it does by the clock.
#[derive(Clone, Copy, Debug)]
pub struct Housekeeping {
    /// Looks whether old records can go.
    pub retention: Duration,
    /// Goes over everything that is stored.
    pub scrub: Duration,
}

/// How far a node has come.
#[derive(Default)]
enum Life {
    #[default]
    Starting,
    Running(Arc<Node>),
    /// The process has ended by itself, and says why.
    Ended(String),
}

/// The machine's clocks: simulated time, and a calendar that somebody may have set wrong.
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

/// Where the first node at a place is found by clients and peers.
fn addresses(place: Place) -> [HostPort; 2] {
    addresses_of(&format!("node-{}", place.0))
}

fn addresses_of(host: &str) -> [HostPort; 2] {
    [HostPort::new(host, 7400), HostPort::new(host, 7500)]
}

impl Machine {
    /// A machine that is switched off, one of `cluster`.
    pub fn new(
        place: Place,
        cluster: &[Place],
        housekeeping: Housekeeping,
        disk: Arc<NodeDisk>,
        network: Network,
    ) -> Self {
        let listed = cluster.iter().map(|place| {
            let [address, peer_address] = addresses(*place);
            InitialNode { id: place.0.into(), address, peer_address }
        });
        let mut config = Config::default();
        config.node.id = Some(place.0.into());
        config.node.data_dir = PathBuf::from("/data");
        config.cluster.initial_nodes = listed.collect();
        [config.listen.address, config.listen.peer_address] = addresses(place);
        config.groups.shards = 1;
        config.retention.check_interval_ms = Millis::new(housekeeping.retention.as_millis() as u64);
        config.scrub.every_ms = Millis::new(housekeeping.scrub.as_millis() as u64);
        // Also when calendars skip a week.
        config.groups.offsets_retention_ms = Millis::new(0);
        Self {
            place,
            disk,
            config,
            network,
            clock: Arc::default(),
            process: None,
            frozen_until: Duration::ZERO,
            disk_due: None,
            forerunners: 0,
            is_bare: false,
        }
    }

    /// Where clients find its node.
    pub fn address(&self) -> &HostPort {
        &self.config.listen.address
    }

    /// Where other nodes find its node.
    pub fn peer_address(&self) -> &HostPort {
        &self.config.listen.peer_address
    }

    /// Starts the broker.
    pub fn start(&mut self) {
        let env = Env {
            clock: self.clock.clone(),
            disk: self.disk.clone(),
            net: Arc::new(self.network.plug(self.place)),
            blocking: Blocking::Inline,
        };
        let (tasks, life) = (Tasks::default(), Arc::new(Mutex::new(Life::Starting)));
        let (config, told) = (self.config.clone(), life.clone());
        let id: Arc<OnceLock<NodeId>> = Arc::default();
        let named = id.clone();
        let (stop, stopped) = oneshot::channel();
        tasks.spawn(async move {
            let reason = match Node::start(config, env).await {
                Err(error) => error.to_string(),
                Ok(node) => {
                    named.get_or_init(|| node.id());
                    live(node, &told, stopped).await
                }
            };
            *told.lock() = Life::Ended(reason);
        });
        self.process = Some(Process { tasks, life, id, stop: Some(stop) });
    }

    /// Asks the node to stop, as a service manager does.
    pub fn stop(&mut self) {
        let stop = self.process.as_mut().and_then(|process| process.stop.take());
        // A process that has just ended does not listen.
        let _ = stop.map(|stop| stop.send(()));
    }

    /// Lets a task run as a part of the process; it ends with it.
    pub fn spawn<T: Send + 'static>(&self, task: impl Future<Output = T> + Send + 'static) -> Option<JoinHandle<T>> {
        self.process.as_ref().map(|process| process.tasks.spawn(task))
    }

    /// Whether its node has lost all of its data, and does not know it.
    pub fn is_bare(&self) -> bool {
        self.is_bare
    }

    /// Takes the data of a node that does not run: the next one starts with an empty disk.
    pub fn lose_disk(&mut self) {
        self.disk.lose_all();
        // One that has joined under no id of its own joins again, as another node.
        self.is_bare = self.config.node.id.is_some();
    }

    /// Makes the next start that of a new node, which has another name and joins the cluster through these.
    pub fn begin_anew(&mut self, join: Vec<HostPort>) {
        self.forerunners += 1;
        self.is_bare = false;
        self.disk.lose_all();
        let host = format!("node-{}-{}", self.place.0, self.forerunners);
        [self.config.listen.address, self.config.listen.peer_address] = addresses_of(&host);
        self.config.node.id = None;
        self.config.cluster.initial_nodes.clear();
        self.config.cluster.join = join;
    }

    /// The node, while it runs.
    pub fn node(&self) -> Option<Arc<Node>> {
        match &*self.process.as_ref()?.life.lock() {
            Life::Running(node) => Some(node.clone()),
            Life::Starting | Life::Ended(_) => None,
        }
    }

    /// The node that runs in the process or has run in it: one that stops, or has just ended, still has its log open.
    pub fn last_node(&self) -> Option<NodeId> {
        self.process.as_ref()?.id.get().copied()
    }

    /// Why the process has ended by itself, if it has.
    pub fn ended(&self) -> Option<String> {
        match &*self.process.as_ref()?.life.lock() {
            Life::Ended(reason) => Some(reason.clone()),
            Life::Starting | Life::Running(_) => None,
        }
    }

    /// Whether there is a process, dead or alive.
    pub fn is_on(&self) -> bool {
        self.process.is_some()
    }

    /// The partitions that its node leads.
    pub fn led(&self) -> Vec<u32> {
        let replicas = self.node().map(|node| node.broker().partitions()).unwrap_or_default();
        let led = replicas.iter().filter(|replica| replica.group().leadership().is_self);
        led.map(|replica| replica.partition().get()).collect()
    }

    /// Ends the process at once, wherever it is.
    pub fn crash(&mut self, loss: Loss) {
        let Some(process) = self.process.take() else { return };
        {
            let _inside = process.tasks.enter();
            // First what is found later: what the tasks do while they are dropped has never happened.
            self.disk.crash(loss);
            drop(std::mem::take(&mut *process.life.lock()));
        }
        drop(process.tasks);
    }

    /// Does not let the process run for a while, as SIGSTOP does, or a machine that swaps.
    pub fn freeze(&mut self, how_long: Duration) {
        self.frozen_until = os::elapsed() + how_long;
    }

    /// Sets the calendar this much ahead of the right time.
    pub fn set_clock(&self, ahead_ms: i64) {
        *self.clock.ahead_ms.lock() = ahead_ms;
    }

    /// When something happens here next, right after a step, as long as nobody does anything to it.
    pub fn due(&self) -> Option<Duration> {
        let process = self.process.as_ref();
        let work = process.and_then(|process| earliest(process.tasks.due(), self.disk_due));
        earliest(work.map(|at| at.max(self.frozen_until)), self.network.next_arrival(self.place))
    }

    /// Takes what has arrived, then does the disk's work and the node's, as far as they are due.
    pub fn step(&mut self) {
        let now = os::elapsed();
        self.disk_due = self.disk.next_work();
        if self.due().is_none_or(|due| due > now) {
            return;
        }
        let Self { place, network, disk, process, frozen_until, .. } = self;
        match process {
            Some(Process { tasks, .. }) if *frozen_until <= now => tasks.run(|| {
                network.deliver(*place);
                disk.work();
            }),
            // Whoever has sent it hears whether anybody is there for it.
            _ => network.deliver(*place),
        }
        self.disk_due = self.disk.next_work();
    }
}

/// The earlier of two times, either of which may never come.
pub fn earliest(one: Option<Duration>, other: Option<Duration>) -> Option<Duration> {
    match (one, other) {
        (Some(one), Some(other)) => Some(one.min(other)),
        (one, other) => one.or(other),
    }
}

/// A node's life, until it ends by itself or is told to stop. Why it is over.
async fn live(node: Node, told: &Mutex<Life>, stopped: oneshot::Receiver<()>) -> String {
    let node = Arc::new(node);
    *told.lock() = Life::Running(node.clone());
    tokio::select! {
        biased;
        reason = node.wait_fatal() => return reason,
        Ok(()) = stopped => {}
    }
    *told.lock() = Life::Starting;
    // Nobody else holds it between two steps.
    if let Some(node) = Arc::into_inner(node) {
        node.shutdown().await;
    }
    STOPPED.to_owned()
}
