//! Measures a consumer group under disruption: how long its partitions pause, and whether it receives every record.
//! `busbar-bench chaos` is the command line for this module.
//!
//! ```text
//!   producers ──▶ topic ──▶ consumer group ──▶ recorder ──▶ monitor (checker, pauses, latency) ──▶ Results
//!   each round: kill -9 and restart one broker, or add or remove one member; or, half-way, add a stalled group
//! ```
//! The cluster has the default configuration and no proxies, so that the figures are those of a normal deployment.

mod members;

use std::{path::PathBuf, sync::Arc, time::Duration};

use anyhow::ensure;
use busbar_checker::Report;
use busbar_tests::{node::resident_bytes, process::ProcessCluster, wait::eventually};
use serde::Serialize;
use tokio::time::{MissedTickBehavior, interval, sleep};

use self::members::Members;
pub use crate::monitor::{Deliveries, Pause};
use crate::{
    load::{Load, producers::ProducerConfig},
    monitor::Monitor,
    recorder::Recorder,
    target::{
        Nodes as _,
        busbar::{BusbarClients, BusbarNodes},
    },
};

/// Time for a group to rebalance and fill its windows before a measurement starts.
const WARM_UP: Duration = Duration::from_secs(5);
/// How long a killed broker stays down.
const DOWNTIME: Duration = Duration::from_secs(2);
/// Timeout for the group to receive all acknowledged records after the producers stop.
const DRAIN_LIMIT: Duration = Duration::from_secs(60);
/// How long the members keep reading after the drain, to catch duplicates at the very end.
const QUIET_PERIOD: Duration = Duration::from_secs(1);
/// The distance from a node's client port to its peer port, as with `busbar dev up`.
const PEER_PORT_OFFSET: u64 = 100;

/// What happens during a benchmark.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disruption {
    /// Each round kills the next broker and restarts it.
    KillBrokers,
    /// The rounds alternately add a member and remove one.
    ChangeMembers,
    /// After half of the rounds, a second group joins that never acknowledges.
    StalledGroup,
}

/// The parameters of a benchmark.
#[derive(Clone, Debug)]
pub struct Config {
    /// What happens during the run.
    pub disruption: Disruption,
    /// The number of rounds.
    pub rounds: u32,
    /// The duration of a round.
    pub round_duration: Duration,
    /// Records per second, over all producers.
    pub rate: u32,
    /// The size of a record's value in bytes.
    pub size: u32,
    /// The number of producers.
    pub producers: u32,
    /// The initial number of members in a group.
    pub consumers: u32,
    /// The number of partitions.
    pub partitions: u32,
    /// The number of nodes.
    pub nodes: u64,
    /// The client port of node 1. The other nodes use the following ports, and peer ports are 100 higher.
    pub base_port: u16,
    /// The `busbar` binary.
    pub binary: PathBuf,
}

/// What a benchmark observed.
#[derive(Debug)]
pub struct Results {
    /// The checker's report. Members don't record their claims, so a rebalance appears as a skip or a step back.
    pub report: Report,
    /// Repeated and late deliveries.
    pub deliveries: Deliveries,
    /// The redeliveries that the members' clients reported.
    pub redelivered: u64,
    /// Whether the group reached the end of every partition in time.
    pub drained: bool,
    /// One pause for each partition and round.
    pub pauses: Vec<Pause>,
    /// The results of [`Disruption::StalledGroup`].
    pub stall: Option<StallResults>,
}

/// Measurements before and while a stalled group holds records.
#[derive(Debug)]
pub struct StallResults {
    /// The active group's latencies from send to delivery without the stalled group, in nanoseconds.
    pub baseline_latencies: Vec<u64>,
    /// The same latencies with the stalled group.
    pub stalled_latencies: Vec<u64>,
    /// The number of records that the stalled group held.
    pub held: u64,
    /// Memory at the start and the end of both halves.
    pub memory: Vec<MemorySample>,
}

/// Resident memory at one moment, in bytes.
#[derive(Debug, Serialize)]
pub struct MemorySample {
    /// The point in the run.
    pub when: &'static str,
    /// The memory of each broker.
    pub brokers: Vec<u64>,
    /// The memory of this process, which runs the producers and both groups.
    pub clients: u64,
}

/// Runs a benchmark on a new local cluster. `print` receives progress lines.
///
/// # Errors
/// The cluster does not start, or a client fails. Lost records are not an error here: see [`Results::report`].
pub async fn run(config: &Config, print: &mut (dyn FnMut(&str) + Send)) -> anyhow::Result<Results> {
    let nodes = BusbarNodes::with_topic(start_cluster(config).await?, config.partitions, None).await?;
    let clients = BusbarClients::new(nodes.cluster.servers(), config.size as usize);
    let recorder = Arc::new(Recorder::with_monitor());
    let mut members = Members::default();
    for _ in 0..config.consumers {
        members.add_active(&nodes.client, &recorder).await?;
    }
    let producer = ProducerConfig::for_benchmark(config.rate, config.producers, config.partitions);
    let mut load = Load::start_producers(&clients, &recorder, config.producers, producer);
    sleep(WARM_UP).await;
    recorder.monitor(Monitor::take_pauses);

    let mut rounds = Rounds { config, nodes, recorder: &recorder, pauses: Vec::new(), print };
    let mut stall = None;
    match config.disruption {
        Disruption::KillBrokers => rounds.kill_brokers().await?,
        Disruption::ChangeMembers => rounds.change_members(&mut members).await?,
        Disruption::StalledGroup => stall = Some(rounds.stall_a_group().await?),
    }
    let Rounds { nodes, pauses, .. } = rounds;

    load.stop_producing().await?;
    let drained = eventually(DRAIN_LIMIT, "the group receives all records", || async {
        ensure!(recorder.monitor(|monitor, _| monitor.is_drained()), "it is behind");
        Ok(())
    });
    let drained = drained.await.is_ok();
    sleep(QUIET_PERIOD).await;
    let redelivered = members.close().await?;
    nodes.finish().await?;
    let (report, deliveries) = recorder.monitor(|monitor, now| std::mem::take(monitor).finish(now));
    Ok(Results { report, deliveries, redelivered, drained, pauses, stall })
}

async fn start_cluster(config: &Config) -> anyhow::Result<ProcessCluster> {
    let cluster = ProcessCluster::start_custom(config.nodes, &[], |node| {
        let port = u64::from(config.base_port) + node.id - 1;
        node.advertised = [port, port + PEER_PORT_OFFSET].map(|port| format!("127.0.0.1:{port}"));
        [node.address, node.peer_address] = node.advertised.clone();
        node.binary = Some(config.binary.clone());
        Ok(())
    });
    cluster.await
}

/// Runs the rounds and collects their pauses.
struct Rounds<'a> {
    config: &'a Config,
    nodes: BusbarNodes,
    recorder: &'a Arc<Recorder>,
    pauses: Vec<Pause>,
    print: &'a mut (dyn FnMut(&str) + Send),
}

impl Rounds<'_> {
    async fn kill_brokers(&mut self) -> anyhow::Result<()> {
        for round in 0..self.config.rounds {
            let node = u64::from(round) % self.config.nodes + 1;
            self.nodes.kill(&[node]).await?;
            sleep(DOWNTIME).await;
            self.nodes.start(&[node]).await?;
            sleep(self.config.round_duration.saturating_sub(DOWNTIME)).await;
            self.end_round(&format!("killed node {node}"));
        }
        Ok(())
    }

    async fn change_members(&mut self, members: &mut Members) -> anyhow::Result<()> {
        let mut ticks = interval(self.config.round_duration);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        ticks.tick().await;
        for round in 0..self.config.rounds {
            let label = if round % 2 == 0 {
                members.add_active(&self.nodes.client, self.recorder).await?;
                "added a member"
            } else {
                members.remove_last().await?;
                "removed a member"
            };
            ticks.tick().await;
            self.end_round(label);
        }
        Ok(())
    }

    async fn stall_a_group(&mut self) -> anyhow::Result<StallResults> {
        // The labels of the samples are JSON values, so they must not change.
        let mut memory = vec![self.sample_memory("at the start")?];
        let baseline_latencies = self.measure_half("without the stalled group").await;
        memory.push(self.sample_memory("calm, at the end")?);

        let mut stalled = Members::default();
        for _ in 0..self.config.consumers {
            stalled.add_stalled(&self.nodes.client).await?;
        }
        sleep(WARM_UP).await;
        self.recorder.monitor(Monitor::take_pauses);
        memory.push(self.sample_memory("second group full")?);
        let stalled_latencies = self.measure_half("with the stalled group").await;
        memory.push(self.sample_memory("beside it, at the end")?);
        Ok(StallResults { baseline_latencies, stalled_latencies, held: stalled.close().await?, memory })
    }

    /// Waits for half of the rounds and returns their latencies.
    async fn measure_half(&mut self, label: &str) -> Vec<u64> {
        self.recorder.monitor(|monitor, _| monitor.take_latencies());
        for _ in 0..self.config.rounds.div_ceil(2) {
            sleep(self.config.round_duration).await;
            self.end_round(label);
        }
        self.recorder.monitor(|monitor, _| monitor.take_latencies())
    }

    fn end_round(&mut self, label: &str) {
        let pauses = self.recorder.monitor(Monitor::take_pauses);
        let longest = pauses.iter().map(|pause| pause.nanos).max().unwrap_or(0);
        (self.print)(&format!("{label}: longest pause of a partition {:.3} s", longest as f64 / 1e9));
        self.pauses.extend(pauses);
    }

    fn sample_memory(&self, when: &'static str) -> anyhow::Result<MemorySample> {
        let brokers = self.nodes.ids().into_iter().map(|id| self.nodes.cluster.node(id)?.resident_bytes());
        let brokers = brokers.collect::<anyhow::Result<_>>()?;
        Ok(MemorySample { when, brokers, clients: resident_bytes(std::process::id())? })
    }
}
