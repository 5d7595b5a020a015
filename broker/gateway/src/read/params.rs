//! The query of a read, and the event id from which a stream resumes. Pure.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
};

use busbar_client::StartAt;
use busbar_proto::limits::PARTITIONS_PER_TOPIC_MAX;
use busbar_views::position;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::problem::Problem;

const PAGE_RECORDS: u64 = 100;
const PAGE_RECORDS_MAX: u64 = 10_000;

/// An offset for each partition.
pub(super) type Offsets = BTreeMap<u32, u64>;

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct ReadQuery {
    /// Where to start in each partition: `earliest` (the default), `latest`, an offset, `-20` for the last 20 offsets, a
    /// time in RFC 3339 such as `2026-11-20T12:00:00Z`, or an age such as `15m`.
    #[param(example = "earliest")]
    pub(super) from: Option<String>,
    /// Where to stop, exclusively: `end` (as of the request), an offset, a time or an age, none of which waits for new
    /// records; or `never`. The default is `never` for Server-Sent Events, and otherwise `end`. Times select each
    /// record by its own timestamp.
    #[param(example = "end")]
    pub(super) until: Option<String>,
    /// Only records whose headers match, such as `ce_type = 'order.paid'`.
    pub(super) filter: Option<String>,
    /// The partitions, such as `3` or `0-7,12`. Default: all.
    #[param(example = "0")]
    pub(super) partition: Option<String>,
    /// The most records, of all partitions together.
    pub(super) limit: Option<u64>,
    #[param(inline)]
    pub(super) format: Option<Format>,
    /// Leave out the partitions that have no leader now, instead of waiting for them and failing. The response's header
    /// `Busbar-Skipped-Partitions` has their number.
    pub(super) skip_leaderless: Option<bool>,
    /// Go on if a trim or retention has removed the next records, instead of failing with `OFFSET_OUT_OF_RANGE`. The
    /// default is true for a read that follows the topic from `latest`. Not for a batch of CloudEvents.
    pub(super) skip_removed: Option<bool>,
    /// End JSON lines with `{"end":{"records":COUNT}}` if the read is complete. The other framings always mark their end.
    pub(super) end_line: Option<bool>,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct PageQuery {
    /// The `cursor` of the previous page, from any node. It replaces `from`.
    pub(super) cursor: Option<String>,
    /// Where to start in each partition: `earliest` (the default), `latest`, an offset, `-20` for the last 20 offsets, a
    /// time in RFC 3339, or an age such as `15m`.
    #[param(example = "earliest")]
    from: Option<String>,
    /// Where to stop, exclusively: `end` (the default), an offset, a time or an age. A time selects each record by its
    /// own timestamp, and the cursor passes the others. An age stops at a partition's first newer record.
    #[param(example = "end")]
    until: Option<String>,
    /// Only records whose headers match, such as `ce_type = 'order.paid'`.
    filter: Option<String>,
    /// The partitions, such as `3` or `0-7,12`. Default: all.
    #[param(example = "0")]
    partition: Option<String>,
    /// The most records, by default 100. A page also ends after 4 MiB.
    #[param(minimum = 1, maximum = 10000)]
    limit: Option<u64>,
    format: Option<Format>,
    /// Go on if a trim or retention has removed the next records, instead of failing with `OFFSET_OUT_OF_RANGE`.
    skip_removed: Option<bool>,
}

impl PageQuery {
    pub(super) fn into_read(self) -> Result<ReadQuery, Problem> {
        let Self { cursor: _, from, until, filter, partition, limit, format, skip_removed } = self;
        let limit = limit.unwrap_or(PAGE_RECORDS);
        if !(1..=PAGE_RECORDS_MAX).contains(&limit) {
            return Err(Problem::invalid(format_args!("limit is {limit}: it must be from 1 to {PAGE_RECORDS_MAX}")));
        }
        if until.as_deref() == Some("never") {
            return Err(Problem::invalid("a page waits for no record: ask again with its cursor, or pull in a group"));
        }

        Ok(ReadQuery {
            from,
            until,
            filter,
            partition,
            limit: Some(limit),
            format,
            skip_leaderless: None,
            skip_removed,
            end_line: None,
        })
    }
}

/// The JSON form of each record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
#[schema(as = RecordFormat)]
pub(crate) enum Format {
    #[default]
    Record,
    CloudEvents,
}

/// A place in each partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Point {
    Earliest,
    End,
    Offset(u64),
    BeforeEnd(u64),
    /// Milliseconds since the Unix epoch.
    Time(i64),
}

impl Point {
    pub(crate) fn parse(name: &str, text: &str) -> Result<Self, Problem> {
        if let Some(count) = text.strip_prefix('-').and_then(|count| count.parse().ok()) {
            return Ok(Self::BeforeEnd(count));
        }
        match position::parse(if text == "end" { "latest" } else { text }) {
            Ok(StartAt::Earliest) => Ok(Self::Earliest),
            Ok(StartAt::Latest) => Ok(Self::End),
            Ok(StartAt::Offset(offset)) => Ok(Self::Offset(offset)),
            Ok(StartAt::Time(time_ms)) => Ok(Self::Time(time_ms)),
            Err(error) => Err(Problem::invalid(format_args!("{name} is {text:.60?}: {error}"))),
        }
    }
}

/// The first and last partition of `0-7` or `12`; `None` if the range is invalid.
fn partition_range(text: &str) -> Option<(u32, u32)> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let first: u32 = first.parse().ok()?;
    let last: u32 = last.parse().ok()?;
    (first <= last && last < PARTITIONS_PER_TOPIC_MAX).then_some((first, last))
}

/// Parses a list of partitions, such as `0-7,12`.
pub(super) fn partitions(text: &str) -> Result<BTreeSet<u32>, Problem> {
    let mut ranges = Vec::new();
    for part in text.split(',') {
        let Some(range) = partition_range(part) else {
            let detail = format!("partition has {part:.40?}: write numbers and ranges, such as 0-7,12");
            return Err(Problem::invalid(detail));
        };
        ranges.push(range);
    }

    ranges.sort_unstable();
    let mut all = BTreeSet::new();
    for (first, last) in ranges {
        // Skip what is already there, so that many overlapping ranges cost no more than one.
        let first_new = all.last().map_or(first, |highest: &u32| first.max(highest + 1));
        all.extend(first_new..=last);
    }
    Ok(all)
}

/// The start of the topic's id, then the next offset of each partition. A partition's number is left out if it follows
/// the previous one: `9f03c2d1,12,7,5:40` is offset 12 of partition 0, 7 of 1 and 40 of 5.
pub(super) fn event_id(topic_tag: &str, positions: &Offsets) -> String {
    let mut id = topic_tag.to_owned();
    let mut expected = 0;
    for (&partition, offset) in positions {
        let _ = if partition == expected { write!(id, ",{offset}") } else { write!(id, ",{partition}:{offset}") };
        expected = partition + 1;
    }
    id
}

pub(super) fn parse_event_id(id: &str) -> Option<(&str, Offsets)> {
    let (topic_tag, rest) = id.split_once(',')?;
    let mut positions = Offsets::new();
    let mut expected = 0_u32;
    for part in rest.split(',') {
        let (partition, offset) = match part.split_once(':') {
            Some((partition, offset)) => (partition.parse().ok()?, offset),
            None => (expected, part),
        };
        positions.insert(partition, offset.parse().ok()?);
        expected = partition.checked_add(1)?;
    }
    Some((topic_tag, positions))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn points_and_partitions_are_parsed() {
        let parse = |text| Point::parse("from", text).ok();
        let expected = [Point::Offset(0), Point::BeforeEnd(20), Point::Time(60_000), Point::End];
        assert_eq!(["0", "-20", "1970-01-01T00:01Z", "end"].map(parse), expected.map(Some));
        assert_eq!(["", "--1", "2026-11-20T12:0ü:00Z", "18446744073709551615s 1000ms"].map(parse), [None; 4]);
        assert_eq!(partitions("7,0-2,1-3,2").ok(), Some([0, 1, 2, 3, 7].into()));
        assert!(["", "2-1", "0-10000", "a"].iter().all(|text| partitions(text).is_err()));
    }

    #[test]
    fn an_event_id_has_every_position() {
        let positions = Offsets::from([(0, 12), (1, 7), (5, 40), (6, 0)]);
        assert_eq!(event_id("9f", &positions), "9f,12,7,5:40,0");
        assert_eq!(parse_event_id("9f,12,7,5:40,0"), Some(("9f", positions)));
        assert_eq!(["12", "9f,", "9f,a:1", "9f,4294967295:1"].map(parse_event_id), [None, None, None, None]);
    }
}
