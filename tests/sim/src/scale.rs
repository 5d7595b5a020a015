//! Measures how a node's traffic and work grow with the cluster. In each cluster a node leads the same number of Raft
//! groups and gets the same records, so all growth comes from the other nodes.

use std::{fmt, sync::Arc, thread, time::Duration};

use anyhow::{Context as _, ensure};
use busbar_broker::service::{ClientProtocol, RequestContext};
use busbar_client::{
    Client, Record, TopicOptions,
    env::{Env, SeededEntropy, SystemClock},
};
use busbar_proto::GroupName;
use busbar_storage::sim::Loss;
use futures::FutureExt as _;
use rustix::time::{ClockId, clock_gettime};
use tokio::task::JoinHandle;

use crate::{
    machine::{JobIntervals, Machine},
    net::CLIENTS,
    workload::{self, TOPIC},
    world::World,
};

/// The head of the Markdown table of [`Row`]s.
pub const TABLE_HEAD: &str =
    "| load | nodes | Raft groups | messages/s | bytes/s | CPU ms/s |\n|---|---:|---:|---:|---:|---:|";

const SEED: u64 = 1;
/// The length of each measurement.
const PHASE: Duration = Duration::from_secs(10);
/// The time in which the leaders return to their preferred nodes, and the groups hibernate.
const SETTLE: Duration = Duration::from_secs(30);
/// The time limit for the start, and for the rest of a load.
const WAIT_LIMIT: Duration = Duration::from_secs(120);
const JOB_INTERVALS: JobIntervals =
    JobIntervals { retention: Duration::from_secs(60), scrub: Duration::from_secs(3_600) };

/// What the average node does in a second.
pub struct Row {
    /// What happens meanwhile.
    pub load: &'static str,
    nodes: usize,
    groups: u32,
    messages: f64,
    bytes: f64,
    cpu_ms: f64,
}

impl fmt::Display for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { load, nodes, groups, messages, bytes, cpu_ms } = self;
        write!(f, "| {load} | {nodes} | {groups} | {messages:.0} | {bytes:.0} | {cpu_ms:.1} |")
    }
}

/// Runs one cluster on a thread of its own, and returns a row for each load.
///
/// # Errors
/// The cluster fails a request, or a node lacks a leader at the end.
pub fn measure(nodes: u8, groups_per_node: u32) -> anyhow::Result<Vec<Row>> {
    let run = move || {
        let world = World::new(SEED, nodes, JOB_INTERVALS);
        let mut cluster = Cluster { world, groups: u32::from(nodes) * groups_per_node };
        let rows = cluster.run_loads();
        // The teardown is slow and checks nothing.
        std::mem::forget(cluster);
        rows
    };
    thread::spawn(run).join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

struct Cluster {
    world: World,
    groups: u32,
}

impl Cluster {
    fn run_loads(&mut self) -> anyhow::Result<Vec<Row>> {
        let client = self.start()?;
        self.run_for(SETTLE);
        let mut rows = vec![self.measure("idle")];

        let creating = self.world.clients.spawn(create_topics(client.clone()));
        rows.push(self.measure("new topics"));
        self.finish(creating)?;

        let publishing = self.world.clients.spawn(publish(client, self.groups));
        rows.push(self.measure("records"));
        self.finish(publishing)??;

        self.run_for(PHASE);
        self.world.machines[0].crash(Loss::Some(SEED));
        rows.push(self.measure("the loss of a node"));
        ensure!(self.world.machines[1..].iter().all(knows_new_leaders), "a node lacks a leader after the failover");
        Ok(rows)
    }

    /// Starts the nodes, and creates the topic and the shard of consumer groups, without which no offsets are reported.
    fn start(&mut self) -> anyhow::Result<Client> {
        self.world.machines.iter_mut().for_each(Machine::start);
        self.until("all nodes are ready", |world| world.machines.iter().all(Machine::is_ready))?;
        let dialer = Arc::new(self.world.network.interface(CLIENTS));
        let env = Env::new(Arc::new(SystemClock), Arc::new(SeededEntropy::new(SEED))).with_dialer(dialer);
        let server = self.world.machines[1].address().to_string();
        let groups = self.groups;
        let starting = self.world.clients.spawn(async move {
            let client = Client::builder().servers(server).env(env).build().await?;
            workload::create(&client, TOPIC, topic_options(groups), groups).await;
            anyhow::Ok(client)
        });
        let client = self.finish(starting)??;
        let broker = self.world.machines[0].node().context("the first node has stopped")?.broker().clone();
        let finding = self.world.machines[0].spawn(async move {
            let context = anonymous();
            let group = "readers".parse::<GroupName>()?;
            broker.groups.find_coordinator(&context, &group).await?;
            anyhow::Ok(())
        });
        self.finish(finding.context("the first node has stopped")?)??;
        Ok(client)
    }

    fn measure(&mut self, load: &'static str) -> Row {
        let before = self.world.network.peer_traffic();
        let cpu = self.run_for(PHASE);
        let after = self.world.network.peer_traffic();
        let running = self.world.machines.iter().filter(|machine| machine.is_on()).count();
        let node_seconds = running as f64 * PHASE.as_secs_f64();
        Row {
            load,
            nodes: self.world.machines.len(),
            groups: self.groups,
            messages: (after.writes - before.writes) as f64 / node_seconds,
            bytes: (after.bytes - before.bytes) as f64 / node_seconds,
            cpu_ms: cpu.as_secs_f64() * 1e3 / node_seconds,
        }
    }

    /// Returns the real CPU time of the nodes, without that of the clients and of the search for the next event.
    fn run_for(&mut self, time: Duration) -> Duration {
        let end = self.world.now() + time;
        let mut cpu = Duration::ZERO;
        while self.world.now() < end {
            let now = self.world.now();
            let before = cpu_time();
            self.world.machines.iter_mut().filter(|it| it.due().is_some_and(|due| due <= now)).for_each(Machine::step);
            cpu += cpu_time() - before;
            self.world.step(end);
        }
        cpu
    }

    fn until(&mut self, what: &str, condition: impl Fn(&World) -> bool) -> anyhow::Result<()> {
        let end = self.world.now() + WAIT_LIMIT;
        while !condition(&self.world) {
            ensure!(self.world.now() < end, "{what}: not within {WAIT_LIMIT:?}");
            self.run_for(Duration::from_millis(100));
        }
        Ok(())
    }

    fn finish<T>(&mut self, task: JoinHandle<T>) -> anyhow::Result<T> {
        self.until("the requests are complete", |_| task.is_finished())?;
        Ok(task.now_or_never().context("a task is still running")??)
    }
}

/// Creates a topic each second.
async fn create_topics(client: Client) {
    let mut ticks = tokio::time::interval(Duration::from_secs(1));
    for number in 0..PHASE.as_secs() {
        ticks.tick().await;
        workload::create(&client, &format!("new-{number}"), topic_options(1), 1).await;
    }
}

/// Publishes a record each second to each partition.
async fn publish(client: Client, partitions: u32) -> anyhow::Result<()> {
    let producer = client.producer(TOPIC).build().await?;
    let mut ticks = tokio::time::interval(Duration::from_secs(1) / partitions);
    let mut sent = Vec::new();
    for partition in (0..PHASE.as_secs()).flat_map(|_| 0..partitions) {
        ticks.tick().await;
        let mut record = Record::new(partition.to_string());
        record.partition = Some(partition);
        sent.push(producer.send(record).await?);
    }
    for stored in sent {
        stored.await?;
    }
    Ok(())
}

fn topic_options(partitions: u32) -> TopicOptions {
    TopicOptions { partitions, replicas: 3, ..TopicOptions::default() }
}

fn anonymous() -> RequestContext {
    RequestContext::anonymous(ClientProtocol::Grpc)
}

/// Whether the node names a leader for each partition, and never the first node.
fn knows_new_leaders(machine: &Machine) -> bool {
    let topics = machine.node().map(|node| node.broker().metadata.visible_topics(&anonymous()));
    topics.is_some_and(|topics| topics.iter().flat_map(|topic| &topic.partitions).all(|it| it.leader > 1))
}

fn cpu_time() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}
