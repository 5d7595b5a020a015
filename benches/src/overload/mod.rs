//! `busbar-bench overload`: measures the service that well-behaved clients get while others overload or abuse the
//! cluster. This file runs the phases. Well-behaved clients are runs of the load tool, and the others are in
//! [`hostile`].
//!
//! ```text
//!   phase         load                         healthy client: 200 records/s, published and read
//!   alone         -                            yes
//!   peak          1 process, full load         yes     ◀── the baseline for goodput and p99
//!   5 times       5 processes, full load       yes
//!   sleepers      1 process, full load         yes     with 1,000 subscribers that never read
//!   flood, drip   1 process, full load         yes     with idle connections and messages that never complete
//!   everything    5 processes, full load       yes     with all of them
//! ```
//! Each process checks that its acknowledged records are read once and in order.

mod clients;
pub(crate) mod cluster;
mod costs;
mod hostile;
mod options;
mod report;

use std::time::Duration;

use anyhow::Context as _;
use busbar_client::Client;
use futures::future::try_join_all;
use rustix::process::{Resource, getrlimit, setrlimit};

use self::{
    clients::Run,
    cluster::LocalCluster,
    costs::{Costs, Rates},
    hostile::{HostileClients, HostileCounts},
    report::Phase,
};
pub(crate) use self::{options::Options, report::Report};

/// The number of producers in each process.
const PRODUCERS: u16 = 4;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The distance between the first ports of the two clusters of `--steady`.
const CLUSTER_PORTS: u16 = 500;

/// Runs all phases on a new local cluster. `print` receives a line after each phase.
///
/// # Errors
/// The cluster does not start, or a client fails completely. Lost records are not an error here: see
/// [`Report::failure`].
pub(crate) async fn run(options: &Options, print: &mut (dyn FnMut(&str) + Send)) -> anyhow::Result<Report> {
    // The misbehaving clients open thousands of connections.
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    setrlimit(Resource::Nofile, limit).context("raise the limit of open files")?;
    let cluster = LocalCluster::start(options.nodes, options.base_port).await?;
    let report = if options.steady {
        run_steady(&cluster, options, print).await
    } else {
        run_phases(&cluster, options, print).await
    };
    cluster.stop().await?;
    report
}

async fn run_phases(
    cluster: &LocalCluster,
    options: &Options,
    print: &mut (dyn FnMut(&str) + Send),
) -> anyhow::Result<Report> {
    let client = Client::builder().servers(cluster.servers()).without_environment().build().await?;
    let nodes: Vec<String> = cluster.addresses().map(str::to_owned).collect();
    let none = HostileCounts { sleepers: 0, knocks: 0, drips: 0 };
    let &Options { times, sleepers, knocks, drips, .. } = options;
    let all = HostileCounts { sleepers, knocks, drips };
    print(&report::heading(options));
    let mut report = Report::default();
    for (name, processes, counts) in [
        ("alone".to_owned(), 0, none),
        ("peak".to_owned(), 1, none),
        (format!("{times} times the load"), times, none),
        (format!("{sleepers} sleepers"), 1, HostileCounts { sleepers, ..none }),
        (format!("{knocks} connections/s, {drips} drips"), 1, HostileCounts { sleepers: 0, ..all }),
        ("everything".to_owned(), times, all),
    ] {
        let hostile = if counts.sleepers + counts.drips > 0 || counts.knocks > 0 {
            Some(HostileClients::start(counts, &client, &nodes, "load-0", options).await?)
        } else {
            None
        };
        let phase = phase(cluster, options, name, "load", processes).await?;
        drop(hostile);
        print(&phase.line(report.peak()));
        report.phases.push(phase);
    }
    Ok(report)
}

/// Repeats the peak load, and then takes away one possible cause of a slowdown after another. The first cluster keeps its
/// files to the end, because a disk may write faster to blocks that were just freed.
async fn run_steady(
    cluster: &LocalCluster,
    options: &Options,
    print: &mut (dyn FnMut(&str) + Send),
) -> anyhow::Result<Report> {
    let port =
        options.base_port.checked_add(CLUSTER_PORTS).context("--base-port leaves no room for a second cluster")?;
    let fresh = LocalCluster::start(options.nodes, port).await?;
    print(&report::heading(options));
    let mut report = Report::default();
    for (name, cluster, topic, rests) in [
        ("peak", cluster, "load", 0),
        ("peak 2", cluster, "load", 0),
        ("peak 3", cluster, "load", 0),
        ("peak 4", cluster, "load", 0),
        ("a new topic", cluster, "new", 0),
        ("a new cluster", &fresh, "load", 0),
        ("the first again, after a rest", cluster, "load", 5),
    ] {
        tokio::time::sleep(options.duration * rests).await;
        let phase = phase(cluster, options, name.to_owned(), topic, 1).await?;
        print(&phase.line(report.peak()));
        report.phases.push(phase);
    }
    fresh.stop().await?;
    Ok(report)
}

async fn phase(
    cluster: &LocalCluster,
    options: &Options,
    name: String,
    topic: &str,
    processes: u16,
) -> anyhow::Result<Phase> {
    let servers = cluster.servers();
    let run = |topic: String, producers, rate| Run {
        servers: &servers,
        topic,
        partitions: options.partitions,
        size: options.size,
        producers,
        rate,
        duration: options.duration,
    };
    let loads = (0..processes).map(|number| run(format!("{topic}-{number}"), PRODUCERS, None).execute());
    let healthy = run("healthy".to_owned(), 1, Some(options.rate)).execute();
    let mut memory = vec![0; usize::from(options.nodes)];
    let rates = async { Ok(Rates::watch(cluster, options.duration).await) };
    let report = async { tokio::try_join!(try_join_all(loads), healthy, rates) };
    tokio::pin!(report);
    let (loads, healthy, rates) = loop {
        tokio::select! {
            report = &mut report => break report?,
            () = tokio::time::sleep(POLL_INTERVAL) => {
                let now = cluster.resident_bytes()?;
                memory.iter_mut().zip(now).for_each(|(peak, now)| *peak = now.max(*peak));
            }
        }
    };
    let clients: Vec<_> = loads.iter().chain([&healthy]).collect();
    let costs = Costs::measure(cluster, rates, &clients).await?;
    Ok(Phase::new(name, &loads, &healthy, memory, costs))
}
