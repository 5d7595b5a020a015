//! `busbar sub` without a group: prints records until a limit is reached, and fails at or reports those that retention
//! removed first.
//!
//! A `Limit` has the offset at which `--until` ends in each partition of one topic. The last offsets before an end may
//! yield no record, as after compaction or with a filter, so a timer also checks the consumer's positions.

use std::{
    collections::{BTreeMap, BTreeSet},
    pin::pin,
    time::Duration,
};

use anyhow::ensure;
use busbar_client::{
    Client, ConsumeError, ConsumedRecord, Consumer, Reason, StartAt,
    internal::{LOOKUPS_AT_ONCE, try_all},
};
use futures::{
    FutureExt, StreamExt as _, TryStreamExt as _,
    future::{Fuse, LocalBoxFuture},
    stream::{self, SelectAll},
};
use tokio::time::{Interval, MissedTickBehavior};

use super::{
    Args,
    current::{CurrentValues, Order},
    decoder::Decoder,
    ending,
    idle::IdleCheck,
    idle_limit::IdleLimit,
    indexed, last, matched, mistakes,
    selector::Selector,
    until::{Limit, POSITION_INTERVAL},
};
use crate::{
    availability, batching,
    output::{count, diagnose},
    signals::ShutdownSignals,
};

/// How often skipped records are reported, if `--until` does not check more often.
pub(super) const REPORT_INTERVAL: Duration = Duration::from_millis(500);

pub(super) async fn run(args: Args, decoder: Decoder, mut signals: ShutdownSignals) -> anyhow::Result<()> {
    let selector = Selector::new(&args, decoder);
    let printing = async {
        tokio::select! {
            biased;
            () = signals.next() => args.interrupted(),
            printed = connect_and_print(&selector) => printed,
        }
    };
    batching::run(printing.boxed_local()).await?;
    selector.finish()
}

async fn connect_and_print(selector: &Selector<'_>) -> anyhow::Result<()> {
    let args = selector.args;
    mistakes::check_without_group(args);
    let client = args.connect().await?;

    tokio::select! {
        biased;
        printed = print_records(&client, selector) => printed,
        error = ending::reader_is_stuck(&client), if args.has_end() => Err(error),
    }
}

async fn print_records(client: &Client, selector: &Selector<'_>) -> anyhow::Result<()> {
    let args = selector.args;
    let idle_limit = &IdleLimit::new(args.idle);
    let current = args.current.then(CurrentValues::default);
    let mut printer = Printer { args, selector, idle_limit, current, printed: 0, key_partitions: BTreeSet::new() };
    if let Some(count) = args.last.filter(|_| !args.current) {
        let ends = print_last(client, &mut printer, count as usize).await?;
        if args.follow {
            print_stream(client, &mut printer, ends).await?;
        }
    } else if args.has_patterns() {
        matched::print(client, &mut printer).await?;
    } else {
        let starts = indexed::print_stored(client, &mut printer).await?;
        print_stream(client, &mut printer, starts).await?;
    }

    if let Some(mut current) = printer.current.take() {
        current.describe_topics(client).await?;
        let filter = args.filter.as_ref();
        if let Some(count) = args.last {
            let records =
                last::of_current(selector, current.finish(filter, Order::NewestFirst), count as usize).await?;
            printer.offer_all(records).await?;
        } else {
            printer.offer_all(current.finish(filter, Order::ByKey)).await?;
        }
    }

    if printer.printed == 0 {
        mistakes::check_filter(client, args).await;
        if let Some(key) = &args.key {
            diagnose(format_args!("notice: found no record with the key {key:?}"));
        }
    }
    Ok(())
}

/// Prints the newest records, and returns the offset at which the search ended in each partition.
async fn print_last(client: &Client, printer: &mut Printer<'_>, count: usize) -> anyhow::Result<BTreeMap<u32, u64>> {
    let args = printer.args;
    let ends = Limit::stored_ends(client, args).await?;
    if let Some(partition) = args.partition {
        ensure!(ends.contains_key(&partition), "{} has no partition {partition}; they are numbered from 0", args.topic);
    }

    let mut idle = IdleCheck::new(client, &args.topic, 1, None);
    let selector = printer.selector;
    let mut finding = pin!(last::find(client, selector, ends.clone(), count));
    let records = loop {
        tokio::select! {
            found = &mut finding => break found?,
            () = idle.check() => {}
        }
    };

    printer.offer_all(records).await?;
    Ok(ends)
}

/// Prints records as they arrive. A partition without an offset in `starts`, such as a new one, starts at `--from`.
async fn print_stream(client: &Client, printer: &mut Printer<'_>, starts: BTreeMap<u32, u64>) -> anyhow::Result<()> {
    let args = printer.args;
    let limits = Limit::of_topics(client, args, &[]).await?;

    let idle_limit = printer.idle_limit;
    let openings = limits.iter().map(|limit| TopicReader::open(client, args, limit, idle_limit, &starts, limits.len()));
    let readers = try_all(LOOKUPS_AT_ONCE, openings).await?;

    // `SelectAll` takes the topics in turn, so a backlog in one does not hold up the others.
    let mut records = SelectAll::new();
    for reader in readers {
        records.push(stream::try_unfold(reader, TopicReader::advance).boxed_local());
    }

    while printer.wants_more() {
        let Some(record) = records.try_next().await? else { break };
        printer.offer(&record).await?;
    }
    Ok(())
}

/// Tells how to go on after an error about an offset that is not stored.
pub(super) fn with_advice(error: ConsumeError) -> anyhow::Error {
    if matches!(&error, ConsumeError::Refused { refusal, .. } if refusal.reason == Reason::OffsetOutOfRange) {
        diagnose("note: --from earliest starts at the oldest stored record, and --skip-removed passes removed ones");
    }
    error.into()
}

/// Reads one topic, and explains on stderr if no records can arrive.
struct TopicReader<'a> {
    reader: Reader<'a>,
    idle: IdleCheck<'a>,
    /// Waits for an `--until` time that is in the future, and then finds its offsets. It stays pending after that.
    resolving: Fuse<LocalBoxFuture<'a, anyhow::Result<()>>>,
}

impl<'a> TopicReader<'a> {
    async fn open(
        client: &'a Client,
        args: &Args,
        limit: &'a Limit<'a>,
        idle_limit: &'a IdleLimit,
        starts: &BTreeMap<u32, u64>,
        topics: usize,
    ) -> anyhow::Result<Self> {
        let mut builder = args.consumer(client, limit.topic);
        if let Some(filter) = args.consumer_filter() {
            builder = builder.filter(filter.as_str());
        }
        for (&partition, &offset) in starts {
            builder = builder.from_in(partition, StartAt::Offset(offset));
        }

        let consumer = availability::diagnosed(client, &[limit.topic], builder.build().await).await?;

        let has_end = args.until.is_some() || args.idle.is_some();
        let mut check = tokio::time::interval(if has_end { POSITION_INTERVAL } else { REPORT_INTERVAL });
        check.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Ok(Self {
            reader: Reader { consumer, limit, idle_limit, check, reported_skipped: 0 },
            idle: IdleCheck::new(client, limit.topic, topics, None),
            resolving: limit.resolve().boxed_local().fuse(),
        })
    }

    /// The next record, and the reader for the rest; `None` at the limit.
    async fn advance(mut self) -> anyhow::Result<Option<(ConsumedRecord, Self)>> {
        let next = loop {
            tokio::select! {
                biased;
                resolved = &mut self.resolving => resolved?,
                next = self.reader.next() => break next?,
                () = self.idle.check() => {}
            }
        };
        Ok(next.map(|record| (record, self)))
    }
}

/// Prints the selected records, and counts them for `--count`.
pub(super) struct Printer<'a> {
    pub(super) args: &'a Args,
    pub(super) selector: &'a Selector<'a>,
    pub(super) idle_limit: &'a IdleLimit,
    /// With `--current`, holds the records back until all are read.
    current: Option<CurrentValues>,
    printed: u64,
    /// The partitions in which the key of `--key` was found.
    key_partitions: BTreeSet<u32>,
}

impl Printer<'_> {
    pub(super) fn wants_more(&self) -> bool {
        self.args.count.is_none_or(|count| self.printed < count)
    }

    async fn offer_all(&mut self, records: impl IntoIterator<Item = ConsumedRecord>) -> anyhow::Result<()> {
        for record in records {
            if !self.wants_more() {
                break;
            }
            self.offer(&record).await?;
        }
        Ok(())
    }

    /// Prints the record if it is selected.
    pub(super) async fn offer(&mut self, record: &ConsumedRecord) -> anyhow::Result<()> {
        if let Some(current) = &mut self.current {
            return if self.selector.is_candidate(record) { current.insert(record) } else { Ok(()) };
        }
        let Some(decoded) = self.selector.select(record).await? else { return Ok(()) };

        if self.args.key.is_some() && self.args.other_topics.is_empty() && !self.args.has_patterns() {
            let is_new_partition = self.key_partitions.insert(record.partition());
            if is_new_partition && self.key_partitions.len() == 2 {
                diagnose("notice: the key is in several partitions; only --last orders their records, by timestamp");
            }
        }

        self.printed += 1;
        self.args.printing.print_decoded(record, &decoded, self.args.output)?;
        self.idle_limit.restart();
        Ok(())
    }
}

/// A consumer that stops at the limit.
struct Reader<'a> {
    consumer: Consumer,
    limit: &'a Limit<'a>,
    idle_limit: &'a IdleLimit,
    check: Interval,
    reported_skipped: u64,
}

impl Reader<'_> {
    /// The next record; `None` at the limit. Cancel safe.
    async fn next(&mut self) -> anyhow::Result<Option<ConsumedRecord>> {
        loop {
            tokio::select! {
                biased;
                _ = self.check.tick() => {
                    self.report_skipped();
                    if self.limit.is_reached_by(&self.consumer) || self.idle_limit.ends(|| self.consumer.lag()) {
                        return Ok(None);
                    }
                }
                next = self.consumer.next() => match next.map_err(with_advice)? {
                    // This partition is past its end, but others may not have reached theirs.
                    Some(record) if !self.limit.includes(&record) => {}
                    next => return Ok(next),
                },
            }
        }
    }

    fn report_skipped(&mut self) {
        let skipped = self.consumer.skipped();
        if skipped > self.reported_skipped {
            let records = count(skipped - self.reported_skipped, "record");
            let topic = self.consumer.topic();
            diagnose(format_args!(
                "warning: skipped {records} of {topic} that a trim or retention removed before they were read"
            ));
            self.reported_skipped = skipped;
        }
    }
}

/// However the command ends, no gap goes unreported.
impl Drop for Reader<'_> {
    fn drop(&mut self) {
        self.report_skipped();
    }
}
