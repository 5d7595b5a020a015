//! Warnings about flags of `sub` that are valid, and probably do not do what the user expects.
//!
//! A check that fails or times out gives no warning, and never fails the command.

use std::{collections::BTreeMap, future::ready, ops::Range, pin::pin, time::Duration};

use busbar_client::{Client, ConsumedRecord, StartAt};
use busbar_views::position::{future_warning, is_future, time_hint};
use futures::{StreamExt as _, stream};
use tokio::time::timeout;

use super::{Args, until::Until};
use crate::{output::diagnose, record::place_of};

/// How long a check may delay the command.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// How many records a sample of timestamps has, and how many samples are read at a time.
const SAMPLE_RECORDS: u64 = 100;
const CONCURRENT_SAMPLES: usize = 8;

/// Warns of the ignored flags of a group, and if no record can lie between `--from` and `--until`.
pub(super) fn check_without_group(args: &Args) {
    // Clap waives the need for `--group` when a flag that conflicts with `--group` is present.
    for flag in args.group.given_flags() {
        diagnose(format_args!("warning: {flag} is ignored with --partition; use --group instead"));
    }

    let is_empty = match (args.from, args.until) {
        (Some(StartAt::Latest), Some(Until::End)) => true,
        (Some(StartAt::Offset(from)), Some(Until::Offset(until))) => from >= until,
        (Some(StartAt::Time(from)), Some(Until::Time(until))) => from >= until,
        _ => false,
    };
    if is_empty {
        diagnose("warning: --from is not before --until, so nothing is read; --last N prints the newest records");
    }
}

/// Warns if the `--from` of any command is a time in the future, or an offset that looks like a Unix time.
pub(crate) fn check_start(from: StartAt) {
    if let Some(warning) = future_warning(from) {
        diagnose(format_args!("warning: {warning}"));
    }
    if let StartAt::Offset(offset) = from
        && let Some(hint) = time_hint(offset)
    {
        diagnose(format_args!("warning: --from {offset}: {hint}"));
    }
}

/// Checks `--from`, and `--until` in the same way.
pub(super) fn check_positions(args: &Args) {
    check_start(args.from.unwrap_or_default());

    match args.until {
        Some(Until::Offset(offset)) => {
            if let Some(hint) = time_hint(offset) {
                diagnose(format_args!("warning: --until {offset}: {hint}"));
            }
        }
        Some(Until::Time(time_ms)) if args.last.is_none() && is_future(time_ms) => {
            diagnose("notice: the time of --until is in the future, so the command waits for it; check the time zone");
        }
        _ => {}
    }
}

/// Warns if `--until` leaves out records from before its time, because a record with a later timestamp precedes them.
///
/// Reading all that follows the `ends` could take far longer than the command. So this samples the records after each
/// end, and the last before each `stable` offset.
pub(super) async fn check_time_order(
    client: &Client,
    topic: &str,
    time_ms: i64,
    ends: &BTreeMap<u32, u64>,
    stable: &BTreeMap<u32, u64>,
) {
    let mut samples = Vec::new();
    for (&partition, &end) in ends {
        let stable = stable.get(&partition).copied().unwrap_or(end);
        let near = stable.min(end + 1 + SAMPLE_RECORDS);
        let far = near.max(stable.saturating_sub(SAMPLE_RECORDS));
        for (from, to) in [(end + 1, near), (far, stable)] {
            if from < to {
                samples.push(find_earlier(client, topic, partition, from..to, time_ms));
            }
        }
    }

    let mut found = pin!(stream::iter(samples).buffer_unordered(CONCURRENT_SAMPLES).filter_map(ready));
    if let Ok(Some(record)) = timeout(CHECK_TIMEOUT, found.next()).await {
        let place = place_of(&record);
        diagnose(format_args!(
            "warning: --until stops at a partition's first later timestamp, and so leaves out earlier records such as \
             {place}; `busbar topic copy --until` takes them all"
        ));
    }
}

/// A record at these offsets whose timestamp is before `time_ms`.
async fn find_earlier(
    client: &Client,
    topic: &str,
    partition: u32,
    offsets: Range<u64>,
    time_ms: i64,
) -> Option<ConsumedRecord> {
    let search = client.consumer(topic).partitions([partition]).last((offsets.end - offsets.start) as usize);
    let records = search.before(BTreeMap::from([(partition, offsets.end)])).read().await.ok()?;
    records.into_iter().find(|record| offsets.contains(&record.offset()) && record.timestamp_ms() < time_ms)
}

/// Tells that the command reads nothing so far. The user may lack a right, or have misspelled the pattern.
pub(super) fn report_no_match(args: &Args) {
    let selection = Vec::from_iter(args.selection()).join(" ");
    diagnose(format_args!("notice: no topic that you may read matches {selection} yet"));
}

/// Tells that `--from` does not move a group that has offsets in the topic.
pub(crate) async fn check_group_start(client: &Client, topic: &str, group: &str) {
    let admin = client.admin();
    let Ok(Ok(described)) = timeout(CHECK_TIMEOUT, admin.describe_group(group)).await else { return };

    if described.partitions.iter().any(|state| state.topic == topic && state.committed.is_some()) {
        diagnose(format_args!(
            "notice: group {group} resumes at its offsets in {topic}, whatever --from says; `busbar group reset` moves it"
        ));
    }
}

/// Looks for a misspelled header in `--filter`, after a run that has reached its end without a record. The client's own
/// check runs in the background, too late for a short run.
pub(super) async fn check_filter(client: &Client, args: &Args) {
    let Some(filter) = &args.filter else { return };
    for topic in args.topics() {
        let builder = args.consumer(client, topic).filter(filter.as_str()).from(StartAt::Latest);
        let Ok(Ok(consumer)) = timeout(CHECK_TIMEOUT, builder.build()).await else { return };

        if let Ok(Some(warning)) = timeout(CHECK_TIMEOUT, consumer.filter_warning()).await {
            diagnose(format_args!("warning: {warning}"));
        }
    }
}
