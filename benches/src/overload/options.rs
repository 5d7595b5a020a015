//! The command line of `busbar-bench overload`.

use std::time::Duration;

use clap::Args;

use crate::load::options::Output;

/// Overloads a cluster, adds misbehaving clients, and reports the service that the other clients still get. Starts its
/// own local cluster with the `busbar` binary next to this program.
#[derive(Clone, Debug, Args)]
pub(crate) struct Options {
    /// Measured time of each phase, in seconds or as 500ms, 2m, ...
    #[arg(long, default_value = "6s", value_name = "TIME", value_parser = humantime::parse_duration)]
    pub(crate) duration: Duration,
    /// Run the peak load in every phase, to see whether the cluster or the machine slows down with time
    #[arg(long)]
    pub(crate) steady: bool,
    /// Number of producer processes; each alone can saturate the cluster
    #[arg(long, default_value_t = 5, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=32))]
    pub(crate) times: u16,
    /// Number of subscribers that never read
    #[arg(long, default_value_t = 1_000, value_name = "N", value_parser = clap::value_parser!(u16).range(0..=10_000))]
    pub(crate) sleepers: u16,
    /// New connections per second that never send a request
    #[arg(long, default_value_t = 1_000, value_name = "N", value_parser = clap::value_parser!(u32).range(0..=100_000))]
    pub(crate) knocks: u32,
    /// Number of clients that send a message byte by byte
    #[arg(long, default_value_t = 200, value_name = "N", value_parser = clap::value_parser!(u16).range(0..=10_000))]
    pub(crate) drips: u16,
    /// Records per second of the well-behaved client
    #[arg(long, default_value_t = 200, value_name = "RECORDS", value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub(crate) rate: u32,
    /// Size of a record's value in bytes
    #[arg(long, default_value_t = 1_024, value_name = "BYTES", value_parser = clap::value_parser!(u32).range(32..=1_048_576))]
    pub(crate) size: u32,
    /// Number of partitions per topic
    #[arg(long, default_value_t = 6, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pub(crate) partitions: u32,
    /// Number of nodes
    #[arg(long, default_value_t = 3, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=9))]
    pub(crate) nodes: u16,
    /// First port of the cluster
    #[arg(long, default_value_t = 7_700, value_name = "PORT")]
    pub(crate) base_port: u16,
    /// Output format; json prints one object on stdout and progress on stderr
    #[arg(short, long, default_value = "text", value_name = "FORMAT")]
    pub(crate) output: Output,
}
