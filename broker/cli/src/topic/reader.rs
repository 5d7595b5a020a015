//! Reads a fixed part of a topic, one partition at a time, for `topic copy`, `analyze` and `offsets`.

use std::{ops::Range, time::Duration};

use anyhow::{Context as _, ensure};
use busbar_client::{Client, ConsumedRecord, CopyScope, SpanReader, StartAt, TopicId, v1};
use busbar_views::position::{future_warning, time_hint};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use crate::{
    availability,
    output::{UsageError, diagnose},
    subscribe::start_at,
};

const LEADER_INTERVAL: Duration = Duration::from_millis(200);
/// How long a partition may have no leader, or send nothing.
const STALL_LIMIT: Duration = Duration::from_secs(60);

/// The flags that select a part of a topic.
#[derive(clap::Args)]
pub(super) struct PartArgs {
    /// Leave out the records before this offset, time such as 2026-11-20T12:00Z, or age such as 15m
    #[arg(long, value_name = "WHERE", default_value = "earliest", value_parser = parse_from)]
    from: Bound,
    /// Leave out the records from this offset, time or age on. Each record's own timestamp counts
    #[arg(long, value_name = "WHERE", default_value = "end", value_parser = parse_until)]
    until: Bound,
}

impl PartArgs {
    pub(super) fn part(&self) -> Result<Part, UsageError> {
        let Self { from, until } = self;
        let has_no_offsets = from.offset.zip(until.offset).is_some_and(|(from, until)| from >= until);
        let has_no_times = from.time_ms.zip(until.time_ms).is_some_and(|(from, until)| from >= until);
        if has_no_offsets || has_no_times {
            return Err(UsageError::new("--from must be before --until"));
        }

        from.warn_of_mistakes("--from");
        until.warn_of_mistakes("--until");
        Ok(Part { from: from.clone(), until: until.clone() })
    }
}

/// The records between two bounds. `from` is inclusive, and `until` exclusive.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Part {
    pub(super) from: Bound,
    pub(super) until: Bound,
}

impl Part {
    /// The records of this part among `offsets`, which come from [`Stored::offsets_of`].
    pub(super) fn scope(&self, offsets: Vec<Range<u64>>) -> CopyScope {
        CopyScope { offsets, from_ms: self.from.time_ms, until_ms: self.until.time_ms, note: String::new() }
    }
}

/// The value of `--from` or `--until`. With neither an offset nor a time, it leaves nothing out.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Bound {
    /// As the user wrote it. An age means another time in each run.
    pub(super) text: String,
    pub(super) offset: Option<u64>,
    pub(super) time_ms: Option<i64>,
}

impl Bound {
    pub(super) fn warn_of_mistakes(&self, flag: &str) {
        let future = self.time_ms.map(StartAt::Time).and_then(future_warning).map(str::to_owned);
        if let Some(warning) = future.or_else(|| time_hint(self.offset?)) {
            diagnose(format_args!("warning: {flag}: {warning}"));
        }
    }

    fn parse(text: &str, unbounded: &str) -> Result<Self, String> {
        let bound = Self { text: text.to_owned(), ..Self::default() };
        match start_at(text) {
            _ if text == unbounded => Ok(bound),
            Ok(StartAt::Offset(offset)) => Ok(Self { offset: Some(offset), ..bound }),
            Ok(StartAt::Time(time_ms)) => Ok(Self { time_ms: Some(time_ms), ..bound }),
            _ => Err(format!("write {unbounded}, an offset, a time such as 2026-11-20T12:00Z, or an age such as 15m")),
        }
    }
}

fn parse_from(text: &str) -> Result<Bound, String> {
    Bound::parse(text, "earliest")
}

fn parse_until(text: &str) -> Result<Bound, String> {
    Bound::parse(if text == "latest" { "end" } else { text }, "end")
}

/// A topic, with the offsets that could be read at one moment.
pub(super) struct Stored {
    pub(super) topic: v1::DescribeTopicResponse,
    /// For each partition, from the log start to the last stable offset.
    pub(super) offsets: Vec<Range<u64>>,
    /// Names an open transaction that ends a partition's offsets early.
    held_back: Option<String>,
}

impl Stored {
    /// Waits until each partition has a leader to report its offsets.
    pub(super) async fn find(client: &Client, name: &str) -> anyhow::Result<Self> {
        let deadline = Instant::now() + STALL_LIMIT;
        loop {
            let (topic, stable) = client.admin().transactions().describe_stable(name).await?;
            if let Some(problem) = availability::problem_in(client, name, &topic.partitions).await {
                ensure!(Instant::now() < deadline, "can't read {name}: {problem}");
                sleep(LEADER_INTERVAL).await;
                continue;
            }

            let offsets_of = |state: &v1::PartitionState| {
                let end = stable.get(&state.partition).copied().unwrap_or(state.high_watermark);
                state.log_start..end.max(state.log_start)
            };
            let offsets = topic.partitions.iter().map(offsets_of).collect();
            let held_back = availability::held_back(name, &topic.partitions, &stable);
            return Ok(Self { topic, offsets, held_back });
        }
    }

    pub(super) fn warn_if_held_back(&self) {
        if let Some(cause) = &self.held_back {
            diagnose(format_args!("warning: the newest records are left out, because {cause}"));
        }
    }

    /// The offsets that may hold records of `part`. A time sets no end, because timestamps may go back.
    pub(super) async fn offsets_of(&self, client: &Client, part: &Part) -> anyhow::Result<Vec<Range<u64>>> {
        let id = TopicId::from_slice(&self.topic.id).context("the topic's description lacks its id")?;
        let mut offsets = Vec::new();
        for (partition, stored) in (0..).zip(&self.offsets) {
            let start = match part.from.time_ms {
                Some(time_ms) => client.admin().offset_at(id, partition, time_ms).await?,
                None => part.from.offset.unwrap_or(0),
            };
            let start = start.clamp(stored.start, stored.end);
            offsets.push(start..part.until.offset.unwrap_or(u64::MAX).min(stored.end));
        }
        Ok(offsets)
    }
}

/// Reads the committed records at some offsets of one partition.
pub(super) struct Reader(SpanReader);

impl Reader {
    pub(super) fn new(client: &Client, topic: &str, partition: u32, offsets: &Range<u64>) -> Self {
        Self(client.consumer(topic).span(partition, offsets.clone(), STALL_LIMIT))
    }

    pub(super) async fn next(&mut self) -> anyhow::Result<Option<ConsumedRecord>> {
        self.0.next().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_bound_has_its_own_word_for_no_limit() {
        let limits = |bound: Result<Bound, String>| bound.ok().map(|bound| (bound.offset, bound.time_ms));
        assert_eq!(limits(parse_from("earliest")), Some((None, None)));
        assert_eq!(limits(parse_from("7")), Some((Some(7), None)));
        assert_eq!(limits(parse_from("latest")), None);
        assert_eq!(limits(parse_until("latest")), Some((None, None)));
        assert_eq!(limits(parse_until("1970-01-01T00:01Z")), Some((None, Some(60_000))));
        assert_eq!(limits(parse_until("earliest")), None);
    }
}
