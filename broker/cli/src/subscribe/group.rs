//! `busbar sub --group`: consumes as a member of a consumer group. A record is acknowledged once it is printed and has
//! left any pipe, or once its command has succeeded. On a signal the member finishes its records, commits and leaves the
//! group. A second signal kills the command, or gives back what the pipe holds.

use std::{
    cell::Cell,
    future::pending,
    pin::pin,
    process::ExitCode,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use anyhow::Context;
use busbar_client::{
    Client, DeadLetterPolicy, GroupBuilder, GroupHandle, ReadFrom, Reason, RemovedRecords, Staleness,
    internal::{self, FailedRecords},
};
use busbar_proto::TopicName;
use busbar_views::groups::Removed;
use clap::value_parser;
use futures::{FutureExt as _, future::join_all};
use serde::Serialize;

use super::{
    Args, conflicts, decoder::Decoder, ending, handler::Handler, idle::IdleCheck, matched, mistakes, notices::Notices,
    pipe::Pipe, queue_losses::QueueLosses, until::Limit,
};
use crate::{
    availability,
    output::{Format, OutputArgs, UsageError, diagnose},
    signals::ShutdownSignals,
    units,
};

/// The lease of a delivered record, renewed while it is in a pipe or its command runs.
const LEASE: Duration = Duration::from_secs(30);
/// How long a rebalance waits for a record that is only being printed.
const REVOKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The value of `max_deliveries` that sets no limit.
const UNLIMITED_DELIVERIES: u32 = 0;

/// The options that require `--group`.
#[derive(clap::Args)]
pub(super) struct GroupArgs {
    /// Read as a member of this consumer group: acknowledge each record once it is printed, and resume from there next
    /// time. `--from` applies only to partitions that the group has not started
    ///
    /// In a pipe, a record is acknowledged once the reader has taken it out. A reader with a buffer of its own, such as
    /// head, grep or jq, takes records that it may never handle. If it can stop early, use --exec instead.
    #[arg(long, value_name = "GROUP")]
    pub(super) group: Option<TopicName>,
    /// Work in the group as a queue: any number of workers share each partition. `busbar group set` has its settings
    #[arg(long, requires = "group", conflicts_with_all = ["until", "filter"])]
    queue: bool,
    /// A member name that is stable across restarts, so that the member gets its partitions back
    #[arg(long, value_name = "NAME", requires = "group")]
    member: Option<TopicName>,
    /// The member's version, such as v2; a policy can make it the group's canary
    #[arg(long, value_name = "VERSION", requires = "group")]
    version: Option<String>,
    /// Deliveries after which a record becomes a dead letter, unless a policy sets them [default: 5 with --exec,
    /// otherwise unlimited]
    #[arg(long, value_name = "N", requires = "group")]
    max_deliveries: Option<u32>,
    /// How long failures use up no deliveries while many records fail; 0s is off [default: 5m, or off with
    /// --max-deliveries]
    #[arg(long, value_name = "DURATION", requires = "group", value_parser = units::duration)]
    outage_grace: Option<Duration>,
    /// An existing topic for dead letters [default: TOPIC.dlq, created if missing and needed]
    #[arg(long, value_name = "TOPIC", requires = "group")]
    dead_letter: Option<TopicName>,
    /// Run this shell command for each record instead of printing it, with the value on stdin and the rest in BUSBAR_*
    /// variables; a tombstone, such as a timer's cancel, has BUSBAR_TOMBSTONE=true. Exit code 0 acknowledges the
    /// record; by default, any other causes a redelivery
    #[arg(long, value_name = "COMMAND", requires = "group", conflicts_with_all = ["raw", "template", "proto", "decode"])]
    pub(super) exec: Option<String>,
    /// Exit codes with which the command says that a dependency is down: the record waits, and uses up no delivery
    #[arg(long, value_name = "CODES", requires = "exec", value_delimiter = ',', value_parser = value_parser!(i32).range(1..=255))]
    pub(super) unavailable_exit_code: Vec<i32>,
    /// Exit codes with which the command rejects a record, which becomes a dead letter at once
    #[arg(long, value_name = "CODES", requires = "exec", value_delimiter = ',', value_parser = value_parser!(i32).range(1..=255))]
    pub(super) reject_exit_code: Vec<i32>,
    /// How long a rebalance waits for a running command before that is killed and its record moves [default: 5m]
    #[arg(long, value_name = "DURATION", requires = "group", value_parser = units::duration)]
    rebalance_timeout: Option<Duration>,
}

impl GroupArgs {
    /// The given flags that have no effect without `--group`.
    pub(super) fn given_flags(&self) -> impl Iterator<Item = &'static str> {
        let flags = [
            ("--queue", self.queue),
            ("--member", self.member.is_some()),
            ("--version", self.version.is_some()),
            ("--max-deliveries", self.max_deliveries.is_some()),
            ("--outage-grace", self.outage_grace.is_some()),
            ("--dead-letter", self.dead_letter.is_some()),
            ("--exec", self.exec.is_some()),
            ("--rebalance-timeout", self.rebalance_timeout.is_some()),
        ];
        flags.into_iter().filter(|(_, is_given)| *is_given).map(|(flag, _)| flag)
    }

    fn apply(&self, builder: GroupBuilder) -> GroupBuilder {
        let may_fail = self.exec.is_some() || self.max_deliveries.is_some();
        let dead_letter = match &self.dead_letter {
            Some(topic) => DeadLetterPolicy::Topic(topic.to_string()),
            None if may_fail || self.queue => DeadLetterPolicy::Default,
            // A record that is only printed never becomes a dead letter.
            None => DeadLetterPolicy::Off,
        };
        // Set only what is needed: for a queue, the builder refuses options that belong to the queue's settings.
        let mut builder = if self.queue { builder.queue().into() } else { builder.lease(LEASE) };

        // With `--exec`, keep the builder's default limit, because setting one turns off the grace period for outages.
        if let Some(deliveries) = self.max_deliveries {
            builder = builder.max_deliveries(deliveries);
        } else if self.exec.is_none() && !self.queue {
            builder = builder.max_deliveries(UNLIMITED_DELIVERIES);
        }
        if let Some(grace) = self.outage_grace {
            builder = builder.outage_grace(grace);
        }
        builder = builder.dead_letter(dead_letter);

        if let Some(timeout) = self.rebalance_timeout {
            builder = builder.rebalance_timeout(timeout).revoke_timeout(timeout.min(REVOKE_TIMEOUT));
        }
        if let Some(version) = &self.version {
            builder = builder.version(version);
        }
        if let Some(name) = &self.member {
            builder = builder.member_name(name.as_str());
        }
        builder
    }
}

/// Refuses the flags that a queue's worker can't have, before connecting.
fn check_queue_flags(args: &Args, group: &TopicName) -> Result<(), UsageError> {
    if args.read_from == Some(ReadFrom::Any) {
        return Err(UsageError::new("--read-from any can't be used with --queue, because only leaders lease records"));
    }

    let settings = [
        ("--max-deliveries", args.group.max_deliveries.is_some()),
        ("--outage-grace", args.group.outage_grace.is_some()),
        ("--dead-letter", args.group.dead_letter.is_some()),
    ];
    conflicts::check_queue(group, args.from.unwrap_or_default(), &settings)
}

/// A member that reads what `args` selects, and reports its events on stderr. `lost` counts the unfinished records
/// that a trim or retention has removed.
fn member_builder(client: &Client, args: &Args, group: &str, lost: Arc<AtomicU64>) -> GroupBuilder {
    let topics = std::iter::once(&args.topic).chain(&args.other_topics);
    let mut builder = client.group(group).topics(topics).from(args.from.unwrap_or_default());
    builder = args.priority.apply(builder);
    if let Some(read_from) = args.read_from {
        builder = builder.read_from(read_from);
    }
    if let Some(filter) = &args.filter {
        builder = builder.filter(filter.as_str());
    }

    let output = args.output;
    if !args.group.queue {
        builder = builder.on_removed(move |removed| {
            lost.fetch_add(removed.records, Ordering::Relaxed);
            report_removed(removed, output);
        });
    }
    let notices = Notices::new(output);
    builder.on_event(move |event| notices.report(event))
}

/// Refuses `--filter` for a group that has been used without a stored filter. Its other members may be stopped, and
/// this one would acknowledge their records.
async fn require_stored_filter(client: &Client, group: &str) -> anyhow::Result<()> {
    let filter = match Staleness::allow(client.admin().describe_group(group)).await {
        Err(error) if error.reason() == Some(Reason::UnknownGroup) => None,
        described => described?.filter,
    };
    anyhow::ensure!(
        filter.is_none_or(|filter| filter.expression.is_some()),
        "group {group} has no stored filter, and --filter would acknowledge the records that it leaves out: if all \
         members use this filter, store it with `busbar group set {group} --filter`; otherwise use another group"
    );
    Ok(())
}

/// Joins the group, and handles records until `--count`, `--until`, a signal or an error.
pub(super) async fn run(args: Args, decoder: Decoder, mut signals: ShutdownSignals) -> anyhow::Result<ExitCode> {
    let group = args.group.group.as_ref().context("--group is missing")?;
    if let Some(code) = args.group.reject_exit_code.iter().find(|code| args.group.unavailable_exit_code.contains(code))
    {
        anyhow::bail!(UsageError::new(format!("{code} is in both --reject-exit-code and --unavailable-exit-code")));
    }
    if args.group.queue {
        check_queue_flags(&args, group)?;
    }

    let pipe = if args.group.exec.is_none() { Pipe::of_stdout().context("can't watch stdout")? } else { None };
    let client = args.connect().await?;
    let lost = Arc::new(AtomicU64::new(0));
    let builder = member_builder(&client, &args, group.as_str(), lost.clone());

    let matched = OnceLock::new();
    let joining = async {
        if args.filter.is_some() {
            require_stored_filter(&client, group.as_str()).await?;
        }
        let named = Vec::from_iter(args.topics());
        if args.from.is_some() && !named.is_empty() {
            mistakes::check_group_start(&client, &named, group.as_str()).await;
        }
        // A limit has the offsets at which `--until` ends in one topic.
        let found = matched::topics(&client, &args).await?;
        let limits = Limit::of_topics(&client, &args, matched.get_or_init(|| found)).await?;
        let mut builder = args.group.apply(builder);
        if args.until.is_some() {
            builder = Limit::apply_all(&limits, builder);
        }
        let topics: Vec<_> = limits.iter().map(|limit| limit.topic).collect();
        let watches_losses = args.group.queue && args.has_end() && !args.skip_removed;
        // A failure is left to the join, which explains it better.
        let mut losses = if watches_losses { QueueLosses::read(&client, group.as_str()).await.ok() } else { None };
        let consumer = availability::diagnosed(&client, &topics, builder.build().await).await?;
        if watches_losses && losses.is_none() {
            losses = Some(QueueLosses::read(&client, group.as_str()).await?);
        }
        anyhow::Ok((consumer, limits, losses))
    };
    let (consumer, limits, queue_losses) = tokio::select! {
        biased;
        () = signals.next() => return args.interrupted().map(|()| ExitCode::SUCCESS),
        joined = joining => joined.map_err(conflicts::blame_flags)?,
        error = ending::reader_is_stuck(&client), if args.has_end() => return Err(error),
    };

    let failed = FailedRecords::default();
    let handler = Handler::new(&args, decoder, pipe, consumer.handle(), &failed);
    let has_idled = Cell::new(false);
    let member = consumer.handle();
    let topics = args.topics();
    let check = |topic| IdleCheck::new(&client, topic, topics.len(), Some(consumer.handle()));
    let mut idle: Vec<_> = topics.iter().copied().map(check).collect();
    // The handler stops by itself at `--count`. This future stops it once the group has reached all limits.
    // Meanwhile the idle checks explain on stderr why no records arrive.
    let stop = async {
        let mut idling = pin!(wait_until_idle_or_stuck(&client, &member, &handler, &args, &limits));
        let stopped = loop {
            let reaching = Limit::reached_by_group(&client, &limits, group.as_str());
            tokio::select! {
                biased;
                idled = &mut idling => break idled.inspect(|()| has_idled.set(true)),
                // Each record restarts the two branches below, so they make requests only while no records arrive.
                () = handler.next_record() => {}
                reached = reaching, if args.until.is_some() => break reached,
                _ = join_all(idle.iter_mut().map(IdleCheck::check)), if !topics.is_empty() => {}
            }
        };
        handler.stop(stopped);
    };

    // The first signal waits for the running command, however long it takes.
    let worked = tokio::select! {
        biased;
        error = handler.obey(&mut signals) => return Err(error),
        worked = handler.flushing(internal::run_with(consumer, &handler, Duration::MAX, stop).boxed_local()) => worked,
    };
    let done = handler.into_result()?;
    worked?;
    if has_idled.get() {
        require_no_retry(&failed, &member).await?;
    }
    require_no_loss(&args, lost.load(Ordering::Relaxed))?;
    if let Some(losses) = queue_losses {
        losses.require_no_more(&client, group.as_str()).await?;
    }

    if done == 0 && args.until.is_some() {
        mistakes::check_filter(&client, &args).await;
    }
    Ok(ExitCode::SUCCESS)
}

/// Waits until the time of `--idle` is up, or a run with an end can't reach it.
async fn wait_until_idle_or_stuck(
    client: &Client,
    member: &GroupHandle,
    handler: &Handler<'_>,
    args: &Args,
    limits: &[Limit<'_>],
) -> anyhow::Result<()> {
    let queue = args.group.group.as_ref().filter(|_| args.group.queue).map(|name| client.queue(name.as_str()));
    let topics = Vec::from_iter(limits.iter().map(|limit| limit.topic));
    let queue = queue.as_ref().map(|queue| (queue, topics.as_slice()));

    let idle_since = || handler.idle_since();
    let versioned = args.group.group.as_ref().map(TopicName::as_str).zip(args.group.version.as_deref());
    let rolled_back = async {
        match versioned {
            Some((group, version)) => ending::version_is_stuck(client, group, version, idle_since).await,
            None => pending().await,
        }
    };
    let idling = async {
        ending::member_is_idle(client, member, queue, args.idle.unwrap_or_default(), idle_since).await?;
        match versioned {
            Some((group, version)) => ending::require_no_rollback(client, group, version).await,
            None => anyhow::Ok(()),
        }
    };
    tokio::select! {
        biased;
        error = ending::member_is_stuck(member, idle_since), if args.has_end() => Err(error),
        error = rolled_back, if args.has_end() => Err(error),
        idled = idling, if args.idle.is_some() => idled,
        else => pending().await,
    }
}

/// Fails if a run has become idle only because a failed record waits for its retry.
async fn require_no_retry(failed: &FailedRecords, member: &GroupHandle) -> anyhow::Result<()> {
    let unfinished = Staleness::allow(failed.find_unfinished(member)).await;
    match unfinished.context("can't tell whether the records that have failed are finished")? {
        Some(failure) => anyhow::bail!("--idle has ended the run before a failed record was finished: {failure}"),
        None => Ok(()),
    }
}

/// Fails a run with an end that has passed removed records, because a script would take it for complete.
fn require_no_loss(args: &Args, lost: u64) -> anyhow::Result<()> {
    anyhow::ensure!(
        lost == 0 || args.skip_removed || !args.has_end(),
        "a trim or retention removed records before the group had finished them ({lost} in all); the group has gone on \
         behind them, and --skip-removed accepts that"
    );
    Ok(())
}

/// The JSON form of the warning about removed records.
#[derive(Serialize)]
struct RemovedWarning<'a> {
    warning: String,
    topic: &'a str,
    partition: u32,
    removed: Removed,
}

/// Warns on stderr, also in JSON, so that stdout has only records.
fn report_removed(removed: &RemovedRecords, output: OutputArgs) {
    let topic = removed.topic.as_str();
    let partition = removed.partition;
    let view = RemovedWarning { warning: removed.to_string(), topic, partition, removed: Removed::of(removed) };
    match serde_json::to_string(&view) {
        Ok(json) if output.format == Format::Json => diagnose(json),
        _ => diagnose(format_args!("warning: {removed}")),
    }
}
