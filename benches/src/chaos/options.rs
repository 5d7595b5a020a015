//! The command line of `busbar-bench chaos`.

use std::{path::PathBuf, time::Duration};

use busbar_chaos::benchmark::{Config, Disruption};
use clap::{Args, ValueEnum};

use crate::load::options::Output;

/// Kills brokers or changes a group's members under load, and checks that no acknowledged record is lost, duplicated or
/// reordered. Starts its own local cluster with the `busbar` binary next to this program.
#[derive(Clone, Debug, Args)]
pub(crate) struct Options {
    /// The disruption: brokers are killed with kill -9 and restarted, members join and leave, or a second group
    /// receives records and never acknowledges them
    #[arg(value_enum, default_value = "brokers")]
    pub(crate) trouble: Trouble,
    /// Number of rounds; with `stalled`, the second group joins after half of them
    #[arg(long, default_value_t = 10, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub(crate) rounds: u32,
    /// Duration of a round [default: 8s for brokers, otherwise 2s]
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    every: Option<Duration>,
    /// Records per second, over all producers
    #[arg(long, default_value_t = 20_000, value_name = "RECORDS", value_parser = clap::value_parser!(u32).range(1..=10_000_000))]
    pub(crate) rate: u32,
    /// Size of a record's value in bytes
    #[arg(long, default_value_t = 100, value_name = "BYTES", value_parser = clap::value_parser!(u32).range(16..=65_536))]
    pub(crate) size: u32,
    /// Number of producers
    #[arg(long, default_value_t = 4, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=256))]
    pub(crate) producers: u16,
    /// Initial number of group members
    #[arg(long, default_value_t = 3, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=64))]
    pub(crate) consumers: u16,
    /// Number of partitions
    #[arg(long, default_value_t = 12, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pub(crate) partitions: u32,
    /// Number of nodes
    #[arg(long, default_value_t = 3, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=9))]
    pub(crate) nodes: u16,
    /// First port of the cluster
    #[arg(long, default_value_t = 7_600, value_name = "PORT")]
    pub(crate) base_port: u16,
    /// Output format; json prints one object on stdout and progress on stderr
    #[arg(short, long, default_value = "text", value_name = "FORMAT")]
    pub(crate) output: Output,
}

impl Options {
    /// The benchmark that these options describe, run with the `busbar` at `binary`.
    pub(super) fn config(&self, binary: PathBuf) -> Config {
        let (disruption, default_seconds) = match self.trouble {
            Trouble::Brokers => (Disruption::KillBrokers, 8),
            Trouble::Members => (Disruption::ChangeMembers, 2),
            Trouble::Stalled => (Disruption::StalledGroup, 2),
        };
        Config {
            disruption,
            rounds: self.rounds,
            round_duration: self.every.unwrap_or(Duration::from_secs(default_seconds)),
            rate: self.rate,
            size: self.size,
            producers: self.producers.into(),
            consumers: self.consumers.into(),
            partitions: self.partitions,
            nodes: self.nodes.into(),
            base_port: self.base_port,
            binary,
        }
    }
}

/// The disruption, as named on the command line.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Trouble {
    /// Brokers are killed and restarted.
    Brokers,
    /// Members join and leave.
    Members,
    /// Another group reads and never acknowledges.
    Stalled,
}

impl Trouble {
    /// A description for the first line of output.
    pub(crate) fn text(self) -> &'static str {
        match self {
            Self::Brokers => "brokers are killed (kill -9) one at a time",
            Self::Members => "members join and leave",
            Self::Stalled => "a second group receives records and never acknowledges them",
        }
    }
}
