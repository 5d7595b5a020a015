//! `busbar sub`: prints topics' records, one per line, until `--count` or `--until` is reached or a signal arrives.
//! The `group` module reads with `--group`, and `consumer` without, or `matched` if there is a pattern.

pub(crate) mod conflicts;
mod consumer;
mod current;
mod decoder;
pub(crate) mod ending;
mod group;
mod handler;
mod idle;
mod idle_limit;
mod indexed;
mod last;
mod matched;
mod mistakes;
mod notices;
mod pipe;
pub(crate) mod priority;
mod queue_losses;
mod selector;
mod until;

use std::{collections::BTreeSet, process::ExitCode, time::Duration};

use busbar_client::{Client, ConsumerBuilder, Filter, FilterError, OnLoss, ReadFrom, StartAt, internal};
use busbar_proto::{TopicName, TopicSelection};
pub(crate) use busbar_views::position::parse as start_at;

pub(crate) use self::{
    decoder::Decoder,
    mistakes::{check_group_start, check_start},
};
use crate::{
    output::{OutputArgs, UsageError},
    protobuf::ProtoArgs,
    rack::RackArgs,
    record::PrintArgs,
    server::ServerArgs,
    signals::ShutdownSignals,
    units,
};

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The topic, or a pattern such as 'orders.*'
    #[arg(value_parser = topic_or_pattern)]
    topic: String,
    /// Further topics and patterns, or exclusions such as '!orders.test'; --format '{topic} {value}' tells their
    /// records apart
    #[arg(value_name = "TOPIC", value_parser = further_topic)]
    other_topics: Vec<String>,
    /// Where to start: earliest, latest, an offset, a time such as 2026-11-20T12:00Z, or an age such as 15m
    /// [default: earliest]
    #[arg(long, value_name = "WHERE", value_parser = start_at)]
    from: Option<StartAt>,
    /// Print the newest N records of the whole topic, oldest first, and exit
    ///
    /// Each partition keeps its order, and timestamps decide between partitions. The limit is 100,000 records or 256
    /// MiB.
    #[arg(long, value_name = "N", conflicts_with_all = ["from", "GroupArgs"])]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=100_000))]
    last: Option<u32>,
    /// With --last: go on to print new records
    #[arg(long, requires = "last", conflicts_with = "until")]
    follow: bool,
    /// Only records with this key; with --last 1, the key's current value
    ///
    /// A topic's key index finds the stored records. Without one, every partition is searched, because a key moves when
    /// partitions are added, and a partition that lacks the key is read whole. --partition narrows the search.
    #[arg(long, short = 'k', value_name = "KEY", conflicts_with = "GroupArgs")]
    key: Option<String>,
    /// Only records whose key starts with this text
    #[arg(long, value_name = "TEXT", conflicts_with_all = ["key", "GroupArgs"])]
    key_prefix: Option<String>,
    /// Only records whose value contains this text, after any decoding
    #[arg(long, value_name = "TEXT", conflicts_with = "GroupArgs", allow_hyphen_values = true)]
    #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
    contains: Option<String>,
    /// Print the newest record of each key that is not deleted, sorted by key, and exit
    ///
    /// --contains and --filter select among these records. The limit is 256 MiB.
    #[arg(long, conflicts_with_all = ["follow", "idle", "GroupArgs"])]
    current: bool,
    /// Exit with 0 once no record has come for this long, such as 5s
    ///
    /// The time does not run during an outage. Without a group, all stored records are read first. With a group,
    /// records may remain that are delayed or that other members have, but a pause or a failed record that waits for
    /// its retry gives exit code 1.
    #[arg(long, value_name = "TIME", value_parser = units::duration)]
    idle: Option<Duration>,
    /// Exit with 0 at this point, which is not included: end (of what is stored now), an offset, a time or an age
    ///
    /// Without a group, each record's own timestamp counts, here and in --from. A group stops at a partition's first
    /// record of that time or later, and keeps the rest for its next run.
    #[arg(long, value_name = "WHERE", value_parser = until::parse)]
    until: Option<until::Until>,
    /// Go on with a warning if a trim or retention has removed the next records [default: exit with 1, except with
    /// --from latest]
    ///
    /// A group or queue always goes on. Without this flag, a run with --until, --idle or --count then exits with 1 at
    /// its end.
    #[arg(long)]
    skip_removed: bool,
    /// Only this partition [default: all; records are ordered within a partition]
    #[arg(long, value_name = "N", conflicts_with = "group")]
    partition: Option<u32>,
    /// Only records whose headers match, such as "ce_type = 'order.created' and region in ('eu', 'us')": =, !=, ^=
    /// (begins with), in (...), exists(...), and, or, not, parentheses
    ///
    /// If a sample of the records lacks a header that the filter names, a warning lists the headers that they have.
    #[arg(long, value_name = "EXPRESSION", value_parser = filter)]
    filter: Option<Filter>,
    /// Which replica of each partition to read from: leader or any [default: one in --rack, otherwise the leader]
    #[arg(long, value_name = "WHICH", value_parser = read_from)]
    read_from: Option<ReadFrom>,
    #[command(flatten)]
    rack: RackArgs,
    /// Exit with 0 after N records; with --exec, after N successes [default: run until Ctrl-C]
    #[arg(long, short = 'n', value_name = "N")]
    count: Option<u64>,
    /// Print the output of this shell command in place of each value, which it gets on stdin
    ///
    /// The command may run for 30 s, and the last newline of its output is removed. With --last, it may run twice for a
    /// record.
    #[arg(long, value_name = "COMMAND", conflicts_with = "proto")]
    decode: Option<String>,
    #[command(flatten)]
    protobuf: ProtoArgs,
    #[command(flatten)]
    printing: PrintArgs,
    #[command(flatten)]
    group: group::GroupArgs,
    #[command(flatten)]
    priority: priority::PriorityArgs,
    #[command(flatten)]
    server: ServerArgs,
    #[command(flatten)]
    output: OutputArgs,
}

impl Args {
    /// All names, patterns and exclusions, each once.
    fn selection(&self) -> BTreeSet<&str> {
        self.other_topics.iter().chain([&self.topic]).map(String::as_str).collect()
    }

    /// The named topics, each once.
    fn topics(&self) -> BTreeSet<&str> {
        self.selection().into_iter().filter(|text| TopicSelection::is_name(text)).collect()
    }

    fn has_patterns(&self) -> bool {
        self.topics().len() < self.selection().len()
    }

    /// With several topics, refuses the flags that have a meaning only within one, and priorities without a group.
    fn check_topics(&self) -> Result<(), UsageError> {
        let flags = [
            ("--last", self.last.is_some()),
            ("--partition", self.partition.is_some()),
            ("--from with an offset", matches!(self.from, Some(StartAt::Offset(_)))),
            ("--until with an offset", matches!(self.until, Some(until::Until::Offset(_)))),
        ];
        let topics = self.topics().len();
        // Clap waives the need for `--group` when a flag that conflicts with it is present.
        if self.priority.priority && self.group.group.is_none() {
            return Err(UsageError::new("--priority needs --group"));
        }

        match flags.into_iter().find(|(_, is_given)| *is_given) {
            Some((flag, _)) if self.has_patterns() => {
                Err(UsageError::new(format!("{flag} needs one topic, not a pattern")))
            }
            Some((flag, _)) if topics > 1 => Err(UsageError::new(format!("{flag} needs one topic, not {topics}"))),
            _ => Ok(()),
        }
    }

    /// Refuses patterns and exclusions that don't fit together, before connecting.
    fn check_patterns(&self) -> Result<(), UsageError> {
        if self.has_patterns() {
            let texts = Vec::from_iter(self.selection());
            TopicSelection::parse(&texts).map_err(|refusal| UsageError::new(refusal.message))?;
        }
        Ok(())
    }

    async fn connect(&self) -> anyhow::Result<Client> {
        let client = self.rack.connect(&self.server).await?;
        tokio::spawn(notices::report_racks(internal::rack_events(&client), self.output));
        Ok(client)
    }

    /// A consumer of the chosen partitions and replicas, without the filter.
    fn consumer(&self, client: &Client, topic: &str) -> ConsumerBuilder {
        let mut builder = client.consumer(topic).from(self.from.unwrap_or_default());
        if let Some(read_from) = self.read_from {
            builder = builder.read_from(read_from);
        }
        if self.skip_removed {
            builder = builder.on_loss(OnLoss::Earliest);
        }
        if let Some(partition) = self.partition {
            builder = builder.partitions(vec![partition]);
        }
        builder
    }

    /// The bytes of `--key`, unless keys are compared after decoding, because a message has several encodings.
    fn stored_key(&self) -> Option<&String> {
        self.key.as_ref().filter(|_| !self.protobuf.has_key_message())
    }

    /// The filter for a consumer. `--current` must see every record, and applies the filter itself.
    fn consumer_filter(&self) -> Option<&Filter> {
        self.filter.as_ref().filter(|_| !self.current)
    }

    /// Whether the command ends without a signal.
    fn has_end(&self) -> bool {
        self.until.is_some() || self.idle.is_some() || self.count.is_some() || (self.last.is_some() && !self.follow)
    }

    /// The result after a signal. With `--until` or `--last` the output is incomplete, and a script must not take it for
    /// whole.
    fn interrupted(&self) -> anyhow::Result<()> {
        anyhow::ensure!(!self.current, "interrupted by a signal before --current had read all records");
        anyhow::ensure!(self.until.is_none(), "interrupted by a signal before --until was reached");
        anyhow::ensure!(self.last.is_none() || self.follow, "interrupted by a signal before --last found its records");
        Ok(())
    }
}

pub(crate) async fn run(mut args: Args) -> anyhow::Result<ExitCode> {
    mistakes::check_positions(&args);
    args.check_topics()?;
    args.check_patterns()?;
    let decoder = Decoder::new(&args.protobuf, args.decode.clone())?;
    if let Some(key) = &mut args.key {
        *key = decoder.typed_key(key).map_err(|error| UsageError::new(format!("--key: {error:#}")))?;
    }
    if args.current {
        args.until.get_or_insert(until::Until::End);
    }

    let signals = ShutdownSignals::listen()?;
    notices::report_retries();
    match args.group.group {
        Some(_) => group::run(args, decoder, signals).await,
        None => consumer::run(args, decoder, signals).await.map(|()| ExitCode::SUCCESS),
    }
}

/// Checks a topic's name or a pattern before connecting.
pub(crate) fn topic_or_pattern(text: &str) -> Result<String, String> {
    for name in TopicSelection::parse(&[text]).map_err(|refusal| refusal.message)?.names() {
        name.parse::<TopicName>().map_err(|error| error.to_string())?;
    }
    Ok(text.to_owned())
}

pub(crate) fn further_topic(text: &str) -> Result<String, String> {
    topic_or_pattern(text.strip_prefix('!').unwrap_or(text)).map(|_| text.to_owned())
}

/// Parses the filter before connecting. The error points at the position.
fn filter(text: &str) -> Result<Filter, FilterError> {
    text.parse()
}

fn read_from(text: &str) -> Result<ReadFrom, String> {
    match text {
        "leader" => Ok(ReadFrom::Leader),
        "any" => Ok(ReadFrom::Any),
        _ => Err("write leader or any".to_owned()),
    }
}
