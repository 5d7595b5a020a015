//! The command line of `busbar-bench matrix`.

use std::{
    num::{NonZeroU16, NonZeroU32},
    path::PathBuf,
    time::Duration,
};

use busbar_proto::limits::BATCH_BYTES_DEFAULT;
use clap::{Args, ValueEnum};

use super::grid::{Cell, Size};
use crate::load::{
    credentials::Credentials,
    options::{
        BUFFER_BYTES_DEFAULT, BUFFER_BYTES_MAX, BUFFER_BYTES_MIN, Compression, Durability, Options as Load, Output,
        PARTITIONS_MAX, REPLICAS_MAX, SERVERS_DEFAULT, SIZE_MAX, TargetKind, WORKERS_MAX, duration, positive_duration,
        producers,
    },
    payload::HEADER_BYTES,
};

/// Runs the same load over a grid of partition counts, record sizes and durabilities, and writes a table, JSON and
/// plots. Each cell is a short run on its own topic.
#[derive(Clone, Debug, Args)]
#[command(
    after_help = "Exit codes: 0 done; 1 a cell failed, or a record was lost, duplicated or out of order; 2 usage.\n\
                        Figures are described in docs/reference/BENCH.md"
)]
pub(crate) struct Options {
    /// Bootstrap brokers, comma-separated [default: those of --dir, or 127.0.0.1:7400 to 7402]
    #[arg(long, env = "BUSBAR_SERVER", value_name = "HOST:PORT,...")]
    pub(super) server: Option<String>,
    /// Broker under test, driven by its own client; nats and kafka must be compiled in (--features nats,kafka)
    #[arg(long, default_value = "busbar", value_name = "BROKER")]
    pub(super) target: TargetKind,
    /// Partition counts
    #[arg(long, value_delimiter = ',', default_value = "1,16,256,1024,4096", value_name = "N,...",
          value_parser = clap::value_parser!(u32).range(1..=PARTITIONS_MAX))]
    pub(super) partitions: Vec<u32>,
    /// Sizes of a record's value: 100, 1KiB, 1MiB, ...
    #[arg(long, value_delimiter = ',', default_value = "100,1KiB,16KiB,256KiB", value_name = "SIZE,...", value_parser = size)]
    pub(super) sizes: Vec<Size>,
    /// Durabilities
    #[arg(long, value_delimiter = ',', default_value = "fsync,replicated", value_name = "KIND,...")]
    pub(super) durability: Vec<Durability>,
    /// Number of replicas [default: 3, or fewer on a smaller cluster]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=REPLICAS_MAX))]
    pub(super) replicas: Option<u32>,
    /// Measured time of a cell, in seconds or as 500ms, 2m, ...
    #[arg(long, default_value = "5", value_name = "TIME", value_parser = positive_duration)]
    pub(super) duration: Duration,
    /// Time under load before measuring starts
    #[arg(long, alias = "warmup", default_value = "2", value_name = "TIME", value_parser = duration)]
    pub(super) warm_up: Duration,
    /// Maximum wait after measuring, for acknowledgements and for consumers to catch up
    #[arg(long, default_value = "30", value_name = "TIME", value_parser = positive_duration)]
    pub(super) drain: Duration,
    /// Delay between two cells, while the brokers delete the previous topic
    #[arg(long, default_value = "1", value_name = "TIME", value_parser = duration)]
    pub(super) pause: Duration,
    /// Number of runs of the whole grid; the figures are medians
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=100))]
    pub(super) rounds: u32,
    /// Number of producers, each with its own sequence
    #[arg(long, default_value = "1", value_name = "N", value_parser = producers)]
    pub(super) producers: NonZeroU16,
    /// Number of consumers; with 0, the tool only publishes and checks nothing
    #[arg(long, default_value_t = 1, value_name = "N",
          value_parser = clap::value_parser!(u16).range(0..=i64::from(WORKERS_MAX)))]
    pub(super) consumers: u16,
    /// Records per second over all producers, on a fixed schedule [default: full load]
    #[arg(long, value_name = "RECORDS")]
    pub(super) rate: Option<NonZeroU32>,
    /// How records are assigned to partitions
    #[arg(long, default_value = "even", value_name = "HOW")]
    pub(super) spread: Spread,
    /// Maximum bytes in flight over all producers, which keeps the load independent of the partition count
    #[arg(long, default_value_t = BUFFER_BYTES_DEFAULT, value_name = "BYTES",
          value_parser = clap::value_parser!(u32).range(BUFFER_BYTES_MIN..=BUFFER_BYTES_MAX))]
    pub(super) buffer_bytes: u32,
    /// Maximum batch size of the client
    #[arg(long, default_value_t = BATCH_BYTES_DEFAULT, value_name = "BYTES",
          value_parser = clap::value_parser!(u32).range(1_024..=SIZE_MAX))]
    pub(super) batch_bytes: u32,
    /// Maximum time that the client delays a record to fill a batch
    #[arg(long, default_value_t = 0, value_name = "MS", value_parser = clap::value_parser!(u64).range(0..=60_000))]
    pub(super) linger: u64,
    /// Directory of a local cluster (`busbar dev up --dir`), to monitor its processes and disk
    #[arg(long, value_name = "DIR", conflicts_with_all = ["pids", "data"])]
    pub(super) dir: Option<PathBuf>,
    /// Process ids of local brokers to monitor
    #[arg(long, value_delimiter = ',', value_name = "PID,...")]
    pub(super) pids: Vec<u32>,
    /// Data directories of the brokers of --pids, to monitor their disks
    #[arg(long, value_delimiter = ',', value_name = "DIR,...", requires = "pids")]
    pub(super) data: Vec<PathBuf>,
    /// Directory for matrix.md, matrix.json and the plots; created if missing
    #[arg(long, default_value = "matrix", value_name = "DIR")]
    pub(super) out: PathBuf,
    #[command(flatten)]
    credentials: Credentials,
}

/// How records are assigned to partitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Spread {
    /// Round-robin, which gives small batches on many partitions
    Even,
    /// The client chooses; Busbar's fills a batch, then moves to a less busy partition
    Client,
}

impl Options {
    /// The bootstrap brokers. `found` are the servers of `--dir`.
    pub(super) fn servers(&self, found: Option<String>) -> String {
        self.server.clone().or(found).unwrap_or_else(|| SERVERS_DEFAULT.to_owned())
    }

    /// The load of one cell on this topic.
    pub(super) fn load(&self, cell: Cell, servers: &str, topic: String) -> Load {
        let share = self.buffer_bytes / u32::from(self.producers.get());
        Load {
            server: servers.to_owned(),
            target: self.target,
            topic,
            size: cell.size.bytes(),
            producers: self.producers,
            consumers: self.consumers,
            duration: self.duration,
            warmup: self.warm_up,
            drain: self.drain,
            rate: self.rate,
            output: Output::Text,
            partitions: Some(cell.partitions),
            replicas: self.replicas,
            durability: Some(cell.durability),
            batch_bytes: self.batch_bytes,
            linger: self.linger,
            compression: Compression::None,
            in_flight: 5,
            buffer_bytes: share.max(u32::try_from(BUFFER_BYTES_MIN).unwrap_or(share)),
            nats_unacknowledged: 5_000,
            keyed: false,
            even: self.spread == Spread::Even,
            own_connections: false,
            delete_topic: false,
            credentials: self.credentials.clone(),
        }
    }
}

fn size(text: &str) -> Result<Size, String> {
    let size: Size = text.parse()?;
    let range = HEADER_BYTES as i64..=SIZE_MAX;
    if range.contains(&i64::from(size.bytes())) {
        Ok(size)
    } else {
        Err(format!("give {HEADER_BYTES} bytes to {} MiB", SIZE_MAX >> 20))
    }
}

#[cfg(test)]
pub(in crate::matrix) mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct Line {
        #[command(flatten)]
        options: Options,
    }

    pub(in crate::matrix) fn parse(line: &str) -> Result<Options, clap::Error> {
        let words = ["matrix"].into_iter().chain(line.split_whitespace());
        Line::try_parse_from(words).map(|line| line.options)
    }

    #[test]
    fn dimensions_are_repeated_or_comma_separated() {
        let options = parse("--partitions 1,16 --partitions 4 --sizes 100,1KiB --durability fsync").expect("valid");
        assert_eq!(options.partitions, [1, 16, 4]);
        assert_eq!(options.sizes.iter().map(|size| size.bytes()).collect::<Vec<_>>(), [100, 1_024]);
        assert_eq!(options.durability, [Durability::Fsync]);
        let all = parse("").expect("valid");
        assert_eq!(all.partitions.len() * all.sizes.len() * all.durability.len(), 40);
    }

    #[test]
    fn producers_share_one_budget() {
        let options = parse("--producers 4 --buffer-bytes 16777216 --warmup 1 --spread client").expect("valid");
        let cell = Cell { durability: Durability::Fsync, size: options.sizes[0], partitions: 16 };
        let load = options.load(cell, "a:1", "t".to_owned());
        assert_eq!((load.buffer_bytes, load.even, load.warmup), (4 << 20, false, Duration::from_secs(1)));
        assert_eq!((load.partitions, load.size, load.durability), (Some(16), 100, Some(Durability::Fsync)));
    }

    #[test]
    fn invalid_values_are_usage_errors() {
        for wrong in [
            "--partitions 0",
            "--partitions 1,x",
            "--sizes 31",
            "--sizes 9MiB",
            "--sizes 1kb",
            "--durability never",
            "--rounds 0",
            "--duration 0",
            "--pids 0x1",
            "--pids 1 --dir /",
            "--data /",
            "--buffer-bytes 1",
        ] {
            assert_eq!(parse(wrong).expect_err(wrong).exit_code(), 2, "{wrong}");
        }
    }
}
