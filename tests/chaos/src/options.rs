//! The command line, and what a test sets instead.

use std::{path::PathBuf, time::Duration};

use clap::{Parser, ValueEnum};

use crate::plan::Fault;

/// Kills, freezes and cuts off real broker processes under load, and checks what their clients saw.
#[derive(Clone, Debug, Parser)]
#[command(
    name = "busbar-chaos",
    version,
    after_help = "Exit codes: 0 clean; 1 anomalies found; 2 void: nothing found, and that proves nothing.\n\
    Each fault and each anomaly: docs/RELIABILITY.md"
)]
pub struct Options {
    /// The broker under test
    #[arg(long, value_enum, default_value = "busbar")]
    pub target: Target,
    /// Number that the plan of faults is drawn from [default: a new one each time]
    #[arg(long)]
    pub seed: Option<u64>,
    /// Runs one after the other, each with a cluster of its own and the next seed
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub runs: u32,
    /// How long faults come in each run, at least
    #[arg(long, default_value_t = 1.0, value_name = "N")]
    pub minutes: f64,
    /// Processes to be killed in each run, at least: it goes on until then
    #[arg(long, default_value_t = 0, value_name = "N")]
    pub kills: u64,
    /// Faults to draw from, comma-separated [default: all]
    #[arg(long, value_enum, value_delimiter = ',', value_name = "LIST")]
    pub faults: Vec<Fault>,
    /// How many times as long as usual faults hold, and rests between them last: 4 for brokers that take that much longer to
    /// notice
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=100))]
    pub stretch: u32,
    /// One fault at a time, never two: to see what a lost leader costs while a majority is there
    #[arg(long)]
    pub single: bool,
    /// Nodes
    #[arg(long, default_value_t = 3, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=7))]
    pub nodes: u64,
    /// Partitions, three replicas each
    #[arg(long, default_value_t = 6, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=256))]
    pub partitions: u32,
    /// Producers
    #[arg(long, default_value_t = 3, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=64))]
    pub producers: u32,
    /// Records a second, all producers together
    #[arg(long, default_value_t = 600, value_name = "RECORDS", value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub rate: u32,
    /// Bytes of a record's value
    #[arg(long, default_value_t = 100, value_name = "BYTES", value_parser = clap::value_parser!(u32).range(8..=65_536))]
    pub size: u32,
    /// Write a report to this file, as Markdown
    #[arg(long, value_name = "FILE")]
    pub out: Option<PathBuf>,
    /// Keep the history in this file, the last run's [default: each is kept in a temporary one if it is not clean]
    #[arg(long, value_name = "FILE")]
    pub history: Option<PathBuf>,
}

impl Options {
    /// How long faults come, at least.
    pub(crate) fn lasting(&self) -> Duration {
        Duration::try_from_secs_f64(self.minutes * 60.0).unwrap_or_default()
    }

    /// The faults to draw from.
    pub(crate) fn faults(&self) -> Vec<Fault> {
        if self.faults.is_empty() { Fault::ALL.to_vec() } else { self.faults.clone() }
    }
}

/// The broker under test.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Target {
    /// Busbar, the `busbar` beside this program
    Busbar,
    /// NATS JetStream, three replicas, as it comes: it syncs to disk every two minutes
    #[cfg(feature = "nats")]
    Nats,
    /// NATS JetStream, three replicas, `sync_interval: always`
    #[cfg(feature = "nats")]
    NatsSync,
}

impl Target {
    /// For reports.
    pub(crate) fn text(self) -> &'static str {
        match self {
            Self::Busbar => "Busbar",
            #[cfg(feature = "nats")]
            Self::Nats => "NATS JetStream, default",
            #[cfg(feature = "nats")]
            Self::NatsSync => "NATS JetStream, `sync_interval: always`",
        }
    }
}
