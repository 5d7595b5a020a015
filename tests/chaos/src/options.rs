//! The command-line options.

use std::{path::PathBuf, time::Duration};

use clap::{Parser, ValueEnum};

use crate::plan::Fault;

/// Kills, pauses and partitions real broker processes under load, and checks what their clients observed.
#[derive(Clone, Debug, Parser)]
#[command(
    name = "busbar-chaos",
    version,
    after_help = "Exit codes: 0 clean; 1 anomalies found; 2 void: no anomaly found, but the run failed or proves nothing.\n\
    Faults and anomalies are described in docs/internals/RELIABILITY.md"
)]
pub struct Options {
    /// The broker under test
    #[arg(long, value_enum, default_value = "busbar")]
    pub target: Target,
    /// Seed of the fault schedule [default: random]
    #[arg(long)]
    pub seed: Option<u64>,
    /// Number of consecutive runs, each with a new cluster and the next seed
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub runs: u32,
    /// Minimum duration of the fault schedule in each run
    #[arg(long, default_value_t = 1.0, value_name = "N")]
    pub minutes: f64,
    /// Minimum number of processes to kill in each run; the run continues until it is reached
    #[arg(long, default_value_t = 0, value_name = "N")]
    pub kills: u64,
    /// Faults to draw from, comma-separated [default: all; one-link and isolate only with Kafka clients]
    #[arg(long, value_enum, value_delimiter = ',', value_name = "LIST")]
    pub faults: Vec<Fault>,
    /// Factor applied to the duration of faults and of the intervals between them; use 4 for a broker that detects
    /// failures four times more slowly
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=100))]
    pub stretch: u32,
    /// Inject one fault at a time, never two; this measures the cost of losing a leader while a quorum is up
    #[arg(long)]
    pub single: bool,
    /// Busbar only: use TLS on all ports, and run the load as a user that has only the ACL rules that it needs
    #[arg(long)]
    pub secure: bool,
    /// With Kafka clients: also apply a policy that injects delays, aborts and lost responses; the run is void unless
    /// the brokers report each kind
    #[arg(long)]
    pub fault_policy: bool,
    /// Busbar only: also run an application that books transfers between accounts in transactions, and kill its
    /// processes too; each transfer must be booked exactly once
    #[arg(long, conflicts_with_all = ["secure", "target"])]
    pub transfers: bool,
    /// Act as a process of that application
    #[arg(long, hide = true, num_args = 2, value_names = ["NAME", "SERVERS"])]
    pub teller: Vec<String>,
    /// Instead of starting nodes and injecting faults, load this running cluster until standard input ends. Each line
    /// of the input goes into the history as a fault. Credentials come from the variables of `busbar`
    #[arg(long, value_name = "ADDRESS,..", conflicts_with_all = [
        "target", "runs", "minutes", "kills", "faults", "secure", "transfers", "nodes", "raft_groups",
    ])]
    pub attach: Option<String>,
    /// Let another program load the cluster too, and pace the faults. The nodes' addresses are printed as a line of
    /// JSON. Each line of standard input names a node for one fault, and is answered once that is healed
    #[arg(long, conflicts_with_all = [
        "target", "runs", "minutes", "kills", "secure", "transfers", "attach",
    ])]
    pub paced: bool,

    /// The first of 200 ports to use [default: free ones]
    #[arg(long, value_name = "PORT")]
    pub base_port: Option<u16>,
    /// Milliseconds added to every round trip between nodes, and between clients and nodes, for the whole run
    #[arg(long = "round-trip", default_value_t = 0, value_name = "MS", conflicts_with = "attach")]
    #[arg(value_parser = clap::value_parser!(u64).range(0..=1000))]
    pub round_trip_ms: u64,
    /// Number of nodes
    #[arg(long, default_value_t = 3, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=7))]
    pub nodes: u64,
    /// Number of partitions, with three replicas each
    #[arg(long, default_value_t = 6, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=256))]
    pub partitions: u32,
    /// Busbar only: number of Raft groups that the partitions share [default: one for each, or the brokers' choice for
    /// many partitions]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=256))]
    pub raft_groups: Option<u32>,
    /// Number of producers
    #[arg(long, default_value_t = 3, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=64))]
    pub producers: u32,
    /// Records per second, over all producers
    #[arg(long, default_value_t = 600, value_name = "RECORDS", value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub rate: u32,
    /// Size of a record's value in bytes
    #[arg(long, default_value_t = 100, value_name = "BYTES", value_parser = clap::value_parser!(u32).range(8..=65_536))]
    pub size: u32,
    /// Write a Markdown report to this file
    #[arg(long, value_name = "FILE")]
    pub out: Option<PathBuf>,
    /// Write the last run's history to this file [default: a temporary file, kept only if the run is not clean]
    #[arg(long, value_name = "FILE")]
    pub history: Option<PathBuf>,
}

impl Options {
    /// The minimum duration of the fault schedule.
    pub(crate) fn duration(&self) -> Duration {
        Duration::try_from_secs_f64(self.minutes * 60.0).unwrap_or_default()
    }

    /// The time that the proxies add to a round trip on a healthy link.
    pub(crate) fn round_trip(&self) -> Duration {
        Duration::from_millis(self.round_trip_ms)
    }

    /// The faults to draw from.
    pub(crate) fn faults(&self) -> Vec<Fault> {
        // A partial partition takes as long as five other steps.
        let is_default = |fault: &Fault| !fault.is_partial_partition() || self.target.uses_kafka_port();
        if self.faults.is_empty() { Fault::ALL.into_iter().filter(is_default).collect() } else { self.faults.clone() }
    }
}

/// The broker under test.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Target {
    /// Busbar: the binary named by TEST_BUSBAR, or else the one next to this program
    Busbar,
    /// The same, with librdkafka's producers and consumers on its Kafka port
    #[cfg(feature = "kafka")]
    BusbarKafka,
    /// NATS JetStream, three replicas, default settings: it syncs to disk every two minutes
    #[cfg(feature = "nats")]
    Nats,
    /// NATS JetStream, three replicas, `sync_interval: always`
    #[cfg(feature = "nats")]
    NatsSync,
}

impl Target {
    /// Whether the clients use Busbar's Kafka port.
    pub(crate) fn uses_kafka_port(self) -> bool {
        match self {
            #[cfg(feature = "kafka")]
            Self::BusbarKafka => true,
            _ => false,
        }
    }

    /// The name used in reports.
    pub(crate) fn text(self) -> &'static str {
        match self {
            Self::Busbar => "Busbar",
            #[cfg(feature = "kafka")]
            Self::BusbarKafka => "Busbar, through librdkafka",
            #[cfg(feature = "nats")]
            Self::Nats => "NATS JetStream, default",
            #[cfg(feature = "nats")]
            Self::NatsSync => "NATS JetStream, `sync_interval: always`",
        }
    }
}
