//! Turns a read's query into offsets.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::{Bound, Range},
    time::Duration,
};

use busbar_client::{Client, Reason};
use busbar_proto::TopicId;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tokio::time::{Instant, sleep};

use super::{
    PASS_PARTITIONS,
    output::Framing,
    params::{self, Format, Offsets, Point, ReadQuery},
    topic::{Description, ReadTopic},
};
use crate::problem::Problem;

/// How long a read waits for a partition's leader.
pub(super) const LEADER_TIMEOUT: Duration = Duration::from_secs(10);
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A request's query, checked.
pub(super) struct Wanted<'a> {
    pub(super) query: &'a ReadQuery,
    pub(super) framing: Framing,
    /// From a stream that resumes, or a page's cursor. It replaces `from`.
    last_event_id: Option<&'a str>,
    from: Point,
    /// `None` to follow the topic.
    until: Option<Point>,
    skips_removed: bool,
}

/// The partitions that a request reads.
#[derive(Clone)]
pub(super) struct Source {
    pub(super) topic: ReadTopic,
    /// The chosen partitions; `None` for all.
    pub(super) chosen: Option<BTreeSet<u32>>,
    pub(super) filter: Option<String>,
}

/// What the partitions hold now.
pub(super) struct Bounds {
    pub(super) topic_id: TopicId,
    /// Each partition's offsets, from the log start to the last stable offset.
    pub(super) stored: BTreeMap<u32, Range<u64>>,
    /// A read that follows the topic may start up to here, and waits.
    high_watermarks: Offsets,
    /// The topic's partitions, chosen or not.
    partition_count: u32,
}

pub(super) struct Plan {
    pub(super) source: Source,
    pub(super) topic_id: TopicId,
    /// The next offset of each partition.
    pub(super) positions: Offsets,
    /// Partitions that start at whatever is the oldest record, with their ends at that time. If retention moves the
    /// start up to there before the first record is sent, the reader misses nothing.
    pub(super) unstarted: Offsets,
    /// Whether the read reports removed records and goes on, instead of failing.
    pub(super) skips_removed: bool,
    /// The exclusive end offset of each partition; `None` for a read that follows the topic.
    pub(super) ends: Option<Offsets>,
    /// Whether `ends` were the topic's ends before the request came. The read must ask again before it ends there.
    pub(super) has_old_ends: bool,
    /// The wanted timestamps, which may be in any order within the offsets.
    pub(super) times: (Bound<i64>, Bound<i64>),
}

impl<'a> Wanted<'a> {
    pub(super) fn new(query: &'a ReadQuery, framing: Framing, last_event_id: Option<&'a str>) -> Result<Self, Problem> {
        let from = Point::parse("from", query.from.as_deref().unwrap_or("earliest"))?;
        let follows_by_default = framing == Framing::ServerSentEvents;
        let until = query.until.as_deref().unwrap_or(if follows_by_default { "never" } else { "end" });
        let until = if until == "never" { None } else { Some(Point::parse("until", until)?) };
        // A batch of CloudEvents has no place to report a gap.
        let can_report = framing != Framing::Batch;
        let follows_end = matches!(from, Point::End) && until.is_none();
        let skips_removed = query.skip_removed.unwrap_or(follows_end && can_report);
        if skips_removed && !can_report {
            return Err(Problem::invalid("a batch of CloudEvents can't have skip_removed: ask for JSON lines"));
        }
        if framing == Framing::Batch && query.format == Some(Format::Record) {
            return Err(Problem::invalid("a batch of CloudEvents can't have format=record: ask for JSON lines"));
        }
        Ok(Self { query, framing, last_event_id, from, until, skips_removed })
    }

    /// The most records.
    pub(super) fn limit(&self) -> u64 {
        self.query.limit.unwrap_or(u64::MAX)
    }

    /// Whether the read starts at offsets that the request names, and stops only at its limit or the topic's end.
    pub(super) fn goes_from_offsets_to_end(&self) -> bool {
        let names_offsets = self.last_event_id.is_some() || matches!(self.from, Point::Offset(_));
        names_offsets && matches!(self.until, Some(Point::End))
    }
}

impl Source {
    /// Leaves out the partitions without a leader, unless that is all of them. Returns their number.
    pub(super) async fn skip_leaderless(&mut self, last_event_id: Option<&str>) -> Result<usize, Problem> {
        // A partition that the stream has begun is never skipped, or the next event ids would lose its position.
        let (_topic_tag, begun) = last_event_id.and_then(params::parse_event_id).unwrap_or_default();
        let description = self.topic.describe().await?;
        let (described, _stable) = &*description;
        let states = &described.partitions;
        let mut chosen = self.chosen.clone().unwrap_or_else(|| states.iter().map(|state| state.partition).collect());

        let count_before = chosen.len();
        for state in states {
            let is_leaderless = state.leader == 0;
            if is_leaderless && !begun.contains_key(&state.partition) {
                chosen.remove(&state.partition);
            }
        }

        let skipped = count_before - chosen.len();
        if skipped == 0 || chosen.is_empty() {
            return Ok(0);
        }
        self.chosen = Some(chosen);
        Ok(skipped)
    }

    /// Waits until each chosen partition has a leader, and returns the leaders' offsets. A follower's offsets may lag.
    pub(super) async fn bounds(&self) -> Result<Bounds, Problem> {
        let deadline = Instant::now() + LEADER_TIMEOUT;
        loop {
            let description = self.topic.describe().await?;
            match self.bounds_in(&description) {
                Err(problem) if problem.reason() == Reason::NoLeader && Instant::now() < deadline => {}
                bounds => return bounds,
            }
            sleep(LEADER_POLL_INTERVAL).await;
        }
    }

    /// Fails with `NO_LEADER` if a chosen partition has none.
    pub(super) fn bounds_in(&self, (described, stable): &Description) -> Result<Bounds, Problem> {
        let mut states: Vec<_> = described.partitions.iter().collect();
        let topic = &self.topic.name;
        if let Some(unknown) = self.chosen.iter().flatten().find(|&&partition| partition as usize >= states.len()) {
            let detail = format!("topic {topic:?} has {} partitions, from 0, and no partition {unknown}", states.len());
            return Err(Problem::new(Reason::UnknownPartition, detail));
        }

        states.retain(|state| self.chosen.as_ref().is_none_or(|chosen| chosen.contains(&state.partition)));
        if let Some(leaderless) = states.iter().find(|state| state.leader == 0) {
            let detail = format!("partition {} of {topic:?} has no leader", leaderless.partition);
            return Err(Problem::new(Reason::NoLeader, detail));
        }

        let topic_id = TopicId::from_slice(&described.id);
        let topic_id = topic_id.ok_or_else(|| Problem::new(Reason::Internal, "the topic has no valid id"))?;
        let stored = states.iter().filter_map(|it| Some((it.partition, it.log_start..*stable.get(&it.partition)?)));
        let high_watermarks = states.iter().map(|state| (state.partition, state.high_watermark)).collect();
        let partition_count = described.partitions.len() as u32;
        Ok(Bounds { topic_id, stored: stored.collect(), high_watermarks, partition_count })
    }

    /// The offset of `point` in each partition of `bounds`. Only a stated offset can be below the log start.
    async fn resolve(&self, point: Point, bounds: &Bounds) -> Result<Offsets, Problem> {
        let each = |offset: &dyn Fn(&Range<u64>) -> u64| -> Offsets {
            bounds.stored.iter().map(|(&partition, stored)| (partition, offset(stored))).collect()
        };
        Ok(match point {
            Point::Earliest => each(&|stored| stored.start),
            Point::End => each(&|stored| stored.end.max(stored.start)),
            Point::Offset(offset) => each(&|_| offset),
            Point::BeforeEnd(count) => each(&|stored| stored.end.saturating_sub(count).max(stored.start)),
            // Boxed, because it would enlarge the future of every read.
            Point::Time(time_ms) => Box::pin(self.resolve_time(time_ms, bounds)).await?,
        })
    }

    async fn resolve_time(&self, time_ms: i64, bounds: &Bounds) -> Result<Offsets, Problem> {
        let offset = |(partition, stored): (u32, Range<u64>)| async move {
            if stored.is_empty() {
                return Ok((partition, stored.start));
            }

            let found = self.topic.client.admin().offset_at(bounds.topic_id, partition, time_ms).await?;
            Ok((partition, found.clamp(stored.start, stored.end)))
        };
        stream::iter(bounds.stored.clone()).map(offset).buffered(PASS_PARTITIONS).try_collect().await
    }
}

impl Plan {
    /// Resolves where the read starts and ends in each partition of `bounds`.
    pub(super) async fn new(source: Source, bounds: &Bounds, wanted: &Wanted<'_>) -> Result<Self, Problem> {
        let &Wanted { query, framing, last_event_id, from, until, skips_removed } = wanted;
        let mut positions = Offsets::new();
        let mut unstarted = Offsets::new();
        if let Some(id) = last_event_id {
            // A partition that the event id does not name starts at its oldest record.
            let resumed = resume(&source.topic.client, id, bounds.topic_id).await?;
            // The description may be from before a growth. The next id would then lack the position, and repeat records.
            if let Some((unknown, _)) = resumed.range(bounds.partition_count..).find(|(_, offset)| **offset > 0) {
                let detail = format!("the cursor or Last-Event-ID has a partition {unknown}, which the topic lacks");
                return Err(Problem::new(Reason::UnknownPartition, detail));
            }
            for (&partition, stored) in &bounds.stored {
                if let Some(&offset) = resumed.get(&partition) {
                    positions.insert(partition, offset);
                } else {
                    positions.insert(partition, stored.start);
                    unstarted.insert(partition, stored.end);
                }
            }
        } else {
            positions = source.resolve(from, bounds).await?;
            let is_exact = matches!(from, Point::Offset(_) | Point::End);
            for (&partition, stored) in &bounds.stored {
                if !is_exact && positions.get(&partition) == Some(&stored.start) {
                    unstarted.insert(partition, stored.end);
                }
            }
        }

        // An age is another time in each request. A read that is continued would lose records if it selected by that.
        let is_age = |text: &Option<String>| text.as_ref().is_some_and(|text| !text.contains('-'));
        let mut times = (Bound::Unbounded, Bound::Unbounded);
        if let Point::Time(time_ms) = from
            && !(is_age(&query.from) && last_event_id.is_some())
        {
            times.0 = Bound::Included(time_ms);
        }

        let mut ends = None;
        if let Some(mut until) = until {
            if let Point::Time(time_ms) = until
                && !(is_age(&query.until) && framing == Framing::Page)
            {
                times.1 = Bound::Excluded(time_ms);
                until = Point::End;
            }

            // A read with an end waits for no new record.
            let mut offsets = source.resolve(until, bounds).await?;
            for (partition, end) in &mut offsets {
                *end = bounds.stored[partition].end.min(*end);
            }
            ends = Some(offsets);
        }

        let topic_id = bounds.topic_id;
        let plan = Self { source, topic_id, positions, unstarted, skips_removed, ends, has_old_ends: false, times };
        plan.check_positions(bounds)?;
        Ok(plan)
    }

    /// Refuses a position before the log start, unless the read skips removed records. One past the high watermark is
    /// refused only if the read follows the topic; a read with an end just gets nothing from that partition.
    fn check_positions(&self, bounds: &Bounds) -> Result<(), Problem> {
        let follows_topic = self.ends.is_none();
        for (partition, &position) in &self.positions {
            let start = bounds.stored[partition].start;
            let end = bounds.high_watermarks[partition];
            if (position < start && !self.skips_removed) || (follows_topic && position > end) {
                let advice = if position < start {
                    "; skip_removed=true passes what a trim or retention has removed"
                } else {
                    ""
                };
                let detail = format!(
                    "partition {partition} can be read from offsets {start} to {end}, not from {position}{advice}"
                );
                return Err(Problem::new(Reason::OffsetOutOfRange, detail));
            }
        }
        Ok(())
    }
}

/// Tells a topic from an earlier one of its name.
pub(super) fn topic_tag(id: TopicId) -> String {
    id.as_bytes().iter().rev().take(4).map(|byte| format!("{byte:02x}")).collect()
}

/// The positions in the event id `id`, which must come from this topic or from one that it was restored from.
///
/// A restore gives a topic a new id. The *lineage* has the earlier ids, and for each the offsets below which both
/// topics have the same records (`shared_end`).
async fn resume(client: &Client, id: &str, topic_id: TopicId) -> Result<Offsets, Problem> {
    let (tag, mut positions) = params::parse_event_id(id)
        .ok_or_else(|| Problem::invalid("the cursor or Last-Event-ID is not one that a read has sent"))?;
    if tag == topic_tag(topic_id) {
        return Ok(positions);
    }

    let lineage = client.admin().topic_configs().lineage(topic_id).await?;
    let Some(earlier_id) = lineage.ids().find(|earlier_id| tag == topic_tag(*earlier_id)) else {
        let detail = "the cursor or Last-Event-ID belongs to another topic, or to a deleted one of this name";
        return Err(Problem::new(Reason::OffsetOutOfRange, detail));
    };

    // The stream may have sent records that the restore has lost, and their offsets now belong to unseen records.
    for (partition, next) in &mut positions {
        *next = lineage.shared_end(earlier_id, *partition).min(*next);
    }
    Ok(positions)
}
