//! `busbar sub` with a pattern. With `--until`, only the topics that match at the start are read.

use std::{collections::BTreeMap, pin::pin};

use busbar_client::{Client, ClientError, MultiConsumer, OnLoss, StartAt};
use futures::FutureExt as _;
use tokio::time::MissedTickBehavior;

use super::{
    Args,
    consumer::{Printer, REPORT_INTERVAL, with_advice},
    mistakes,
    until::{Limit, POSITION_INTERVAL},
};
use crate::{
    availability,
    output::{count, diagnose, list},
};

/// For how many checks in a row a partition must be unreadable before the cause is reported. An election is shorter.
const OUTAGE_CHECKS: u32 = 10;
/// A check of the positions copies all of them, so each time this many topics add [`POSITION_INTERVAL`] to the pause.
const TOPICS_PER_INTERVAL: usize = 500;

/// The topics that only the patterns select now, with a notice if there are none, and of those left out.
pub(super) async fn topics(client: &Client, args: &Args) -> anyhow::Result<Vec<String>> {
    if !args.has_patterns() {
        return Ok(Vec::new());
    }

    let matching = client.matching_topics(args.selection());
    let (matched, hidden) = tokio::try_join!(matching, client.hidden_topics(args.selection()))?;
    if matched.is_empty() {
        mistakes::report_no_match(args);
    }

    if !hidden.is_empty() {
        let hidden = list(&hidden);
        diagnose(format_args!("note: patterns leave out dead letters and replies; to read these, name them: {hidden}"));
    }
    Ok(matched)
}

/// Prints records as they arrive, without a group.
pub(super) async fn print(client: &Client, printer: &mut Printer<'_>) -> anyhow::Result<()> {
    let args = printer.args;
    let matched = topics(client, args).await?;
    let finding_limits = Limit::of_topics(client, args, &matched);
    let opening = open(client, args);
    // Each takes several round trips. But a start that is looked up comes after the ends: records could otherwise lie
    // between the two, and only the search for the ends waits out an outage.
    let (limits, opened) = match args.from {
        Some(StartAt::Latest | StartAt::Time(_)) => (finding_limits.await, opening.await),
        _ => tokio::join!(finding_limits, opening),
    };
    let limits = limits?;
    let by_topic: BTreeMap<&str, &Limit<'_>> = limits.iter().map(|limit| (limit.topic, limit)).collect();

    let names: Vec<&str> = by_topic.keys().copied().collect();
    let consumer = availability::diagnosed(client, &names, opened).await?;
    let mut reader = Reader { consumer, reported_skipped: 0, unreadable_checks: 0 };
    let mut resolving = pin!(Limit::resolve_all(&limits).fuse());
    let mut check = tokio::time::interval(REPORT_INTERVAL);
    check.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut end_check = tokio::time::interval(POSITION_INTERVAL * (1 + limits.len() / TOPICS_PER_INTERVAL) as u32);

    while printer.wants_more() {
        tokio::select! {
            biased;
            resolved = &mut resolving => resolved?,
            _ = check.tick() => {
                reader.report_skipped();
                reader.report_outage(client).await;
                if printer.idle_limit.ends(|| reader.consumer.lag()) {
                    break;
                }
            }
            _ = end_check.tick(), if args.until.is_some() => {
                if reader.has_reached(&limits) {
                    break;
                }
                end_check.reset();
            }
            next = reader.consumer.next() => {
                let Some(record) = next.map_err(with_advice)? else { break };
                let is_included = by_topic.get(record.topic()).map_or(args.until.is_none(), |limit| limit.includes(&record));
                if is_included {
                    printer.offer(&record).await?;
                }
            }
        }
    }
    Ok(())
}

async fn open(client: &Client, args: &Args) -> Result<MultiConsumer, ClientError> {
    let mut builder = client.multi_consumer(args.selection()).from(args.from.unwrap_or_default());
    if let Some(read_from) = args.read_from {
        builder = builder.read_from(read_from);
    }
    if args.skip_removed {
        builder = builder.on_loss(OnLoss::Earliest);
    }
    if let Some(filter) = args.consumer_filter() {
        builder = builder.filter(filter.as_str());
    }
    builder.build().await
}

struct Reader {
    consumer: MultiConsumer,
    reported_skipped: u64,
    unreadable_checks: u32,
}

impl Reader {
    fn has_reached(&self, limits: &[Limit<'_>]) -> bool {
        let positions = self.consumer.positions();
        limits.iter().all(|limit| limit.is_reached_in(&positions))
    }

    /// Explains each outage once.
    async fn report_outage(&mut self, client: &Client) {
        let is_readable = self.consumer.lag().is_some();
        self.unreadable_checks = if is_readable { 0 } else { self.unreadable_checks.saturating_add(1) };
        if self.unreadable_checks == OUTAGE_CHECKS {
            availability::report(client, &Vec::from_iter(self.consumer.topics())).await;
        }
    }

    fn report_skipped(&mut self) {
        let skipped = self.consumer.skipped();
        if skipped > self.reported_skipped {
            let records = count(skipped - self.reported_skipped, "record");
            diagnose(format_args!("warning: skipped {records} that a trim or retention removed before they were read"));
            self.reported_skipped = skipped;
        }
    }
}

/// However the command ends, no gap goes unreported.
impl Drop for Reader {
    fn drop(&mut self) {
        self.report_skipped();
    }
}
