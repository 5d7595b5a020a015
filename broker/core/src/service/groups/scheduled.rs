//! Lists a group's or a queue's scheduled records by due time. It runs on the group's coordinator, which has the
//! commits, and merges what the partitions' leaders find in their due indexes.
//!
//! Invariant: a page leaves out no record before its end. If a leader does not answer, the call fails.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
};

use busbar_delivery::progress::Progress;
use busbar_machine::{
    catalog::{Access, Catalog, FeatureLevel},
    group::{Committed, PartitionKey},
};
use busbar_macros::boxed;
use busbar_peer::ScheduleQuestion;
use busbar_proto::{
    GroupName, Offset, Reason, Refusal, TopicName,
    limits::DUE_RECORDS_MAX,
    ops::{ListScheduledResponse, ScheduledRecord},
    v1,
};
use bytes::Bytes;

use super::{lag, router::ShardRouter, surveys};
use crate::{
    cluster::{
        LocalNode,
        unfinished::{Unfinished, progress_of},
    },
    service::{RequestContext, authorization::Authorizer},
};

const LIMIT_DEFAULT: usize = 100;

/// A request for one page.
pub struct ListScheduled {
    pub group: GroupName,
    /// `None` stands for all of the group's topics.
    pub topic: Option<TopicName>,
    /// 0 stands for the default.
    pub limit: usize,
    /// The `next` of the previous page, or empty.
    pub after: String,
}

/// Serves `busbar group scheduled`.
pub struct ScheduledHandler {
    node: Arc<LocalNode>,
    router: ShardRouter,
    authorizer: Arc<Authorizer>,
}

/// A record's place in the list.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Cursor {
    due_ms: i64,
    topic: String,
    partition: u32,
    offset: u64,
}

/// One of the group's partitions.
struct Source {
    key: PartitionKey,
    topic: String,
    unfinished: Unfinished,
}

impl ScheduledHandler {
    pub(crate) fn new(node: Arc<LocalNode>, authorizer: Arc<Authorizer>) -> Self {
        Self { router: ShardRouter::new(node.clone()), node, authorizer }
    }

    /// One page of the records that wait for their delivery time. Cancel safe.
    #[boxed]
    pub async fn list(
        &self,
        context: &RequestContext,
        request: &ListScheduled,
    ) -> Result<ListScheduledResponse, Refusal> {
        self.authorizer.require(context, Access::DescribeGroup(request.group.as_str())).await?;
        if let Some(topic) = &request.topic {
            self.authorizer.require(context, Access::Subscribe(topic.as_str())).await?;
        }
        self.node.catalog.read(Catalog::feature_level).require(FeatureLevel::V15)?;
        let limit = match request.limit {
            0 => LIMIT_DEFAULT,
            limit @ 1..=DUE_RECORDS_MAX => limit,
            limit => return Err(invalid(format!("the limit is {limit}: it must be at most {DUE_RECORDS_MAX}"))),
        };
        // A record that is due is lag. Outside a commit's delayed ranges it can't be told from a retry, so a list with
        // such records would depend on how far the members have read.
        let first_delayed = Cursor::first_at(self.node.clock.unix_ms().saturating_add(1));
        let from = Cursor::parse(&request.after)?.max(first_delayed);

        // Keys and delivery times are parts of the records.
        let sources = self.sources(request)?;
        let topics: BTreeSet<&str> = sources.iter().map(|source| source.topic.as_str()).collect();
        for topic in topics {
            self.authorizer.require(context, Access::Subscribe(topic)).await?;
        }

        let (found, next) = find(&self.node, &sources, &from, limit).await?;
        let mut keys = keys_of(&self.node, &sources, &found).await;
        let mut response = ListScheduledResponse::default();
        response.next = next.map(|next| next.to_string()).unwrap_or_default();
        for (Cursor { due_ms, topic, partition, offset }, source) in found {
            let mut record = ScheduledRecord::default();
            record.topic = topic;
            record.partition = partition;
            record.offset = offset;
            record.due_ms = due_ms;
            record.key = keys.remove(&(source, offset));
            response.records.push(record);
        }
        Ok(response)
    }

    fn sources(&self, request: &ListScheduled) -> Result<Vec<Source>, Refusal> {
        let name = &request.group;
        let shard = self.router.led_shard_of_existing(name)?;
        let mut commits: BTreeMap<PartitionKey, Option<Committed>> = BTreeMap::new();
        if let Some(group) = shard.read().group(name) {
            if group.kafka().is_some() && group.queue().is_none() {
                return Err(invalid(format!("group '{name}' is a Kafka consumer group, which ignores delivery times")));
            }
            commits.extend(group.partitions().iter().map(|(key, position)| (*key, position.committed.clone())));
        }

        let known: BTreeSet<PartitionKey> = commits.keys().copied().collect();
        let mut named: Vec<(PartitionKey, String)> = Vec::new();
        self.node.catalog.read(|catalog| {
            for key in known.iter().copied().chain(lag::missing_partitions(catalog, &known, [])) {
                named.extend(catalog.topics().by_id(key.topic).map(|topic| (key, topic.name.to_string())));
            }
        });
        if let Some(wanted) = &request.topic {
            named.retain(|(_, topic)| topic == wanted.as_str());
            if named.is_empty() {
                return Err(invalid(format!("group '{name}' does not read topic '{wanted}'")));
            }
        }

        let source = |(key, topic): (PartitionKey, String)| {
            let progress: Progress = commits.remove(&key).flatten().as_ref().map(progress_of).unwrap_or_default();
            Source { key, topic, unfinished: Unfinished::within(progress, Offset::ZERO, Offset::new(u64::MAX)) }
        };
        Ok(named.into_iter().map(source).collect())
    }
}

/// The first records from a cursor on, each with the index of its source, and the cursor of the next page.
async fn find(
    node: &LocalNode,
    sources: &[Source],
    from: &Cursor,
    limit: usize,
) -> Result<(Vec<(Cursor, usize)>, Option<Cursor>), Refusal> {
    let question = |source: &Source| {
        let list_from = Some(from.position_in(&source.topic, source.key.partition.get()));
        let question = surveys::question_about(&source.unfinished);
        Some((source.key, ScheduleQuestion { list_from, limit: limit as u32, ..question }))
    };
    let questions = sources.iter().map(question).collect();
    let answers = surveys::ask(node, questions).await;

    let mut found: Vec<(Cursor, usize)> = Vec::new();
    // The list is complete before the first record that any partition has left out.
    let mut ends: Vec<Cursor> = Vec::new();
    for (index, (source, answer)) in sources.iter().zip(answers).enumerate() {
        let partition = source.key.partition.get();
        let answer = answer.ok_or_else(|| {
            let message = format!(
                "the scheduled records of {}/{partition} are not known now: it has no leader, or its index of due \
                 times is being built",
                source.topic
            );
            Refusal::new(Reason::KeyIndexUnavailable, message)
        })?;
        let cursor = |due_ms, offset| Cursor { due_ms, topic: source.topic.clone(), partition, offset };
        found.extend(answer.records.iter().map(|record| (cursor(record.due_ms, record.offset), index)));
        ends.extend(answer.next.map(|next| cursor(next.due_ms, next.offset)));
    }

    found.sort_unstable();
    ends.extend(found.get(limit).map(|(cursor, _)| cursor.clone()));
    let next = ends.into_iter().min();
    found.retain(|(cursor, _)| next.as_ref().is_none_or(|next| cursor < next));
    Ok((found, next))
}

/// The keys that can be read in time, by source and offset. They are asked for last, because each costs a read.
async fn keys_of(node: &LocalNode, sources: &[Source], found: &[(Cursor, usize)]) -> BTreeMap<(usize, u64), Bytes> {
    let mut ranges: Vec<Vec<v1::DueRange>> = vec![Vec::new(); sources.len()];
    for (cursor, source) in found {
        ranges[*source].push(v1::DueRange { start: cursor.offset, end: cursor.offset + 1, due_ms: cursor.due_ms });
    }

    let mut questions = Vec::new();
    for (source, mut ranges) in sources.iter().zip(ranges) {
        ranges.sort_unstable_by_key(|range| range.start);
        let list_from = Some(v1::DuePosition { due_ms: i64::MIN, offset: 0 });
        let limit = ranges.len() as u32;
        let question = ScheduleQuestion { ranges, parts: Vec::new(), list_from, limit, wants_keys: true };
        questions.push((limit > 0).then_some((source.key, question)));
    }

    let mut keys = BTreeMap::new();
    for (source, answer) in surveys::ask(node, questions).await.into_iter().enumerate() {
        let records = answer.into_iter().flat_map(|answer| answer.records);
        keys.extend(records.filter_map(|record| Some(((source, record.offset), record.key?))));
    }
    keys
}

impl Cursor {
    fn first_at(due_ms: i64) -> Self {
        Self { due_ms, topic: String::new(), partition: 0, offset: 0 }
    }

    /// The empty text stands for the start of the list.
    fn parse(text: &str) -> Result<Self, Refusal> {
        if text.is_empty() {
            return Ok(Self::first_at(i64::MIN));
        }

        let mut fields = text.splitn(4, '.');
        let mut parse = || {
            let due_ms = fields.next()?.parse().ok()?;
            let partition = fields.next()?.parse().ok()?;
            let offset = fields.next()?.parse().ok()?;
            Some(Self { due_ms, partition, offset, topic: fields.next()?.to_owned() })
        };
        parse().ok_or_else(|| invalid("`after` is not the `next` of a page of scheduled records".to_owned()))
    }

    /// Where the list goes on in one partition.
    fn position_in(&self, topic: &str, partition: u32) -> v1::DuePosition {
        let due_ms = self.due_ms;
        match (topic, partition).cmp(&(self.topic.as_str(), self.partition)) {
            std::cmp::Ordering::Less => v1::DuePosition { due_ms: due_ms.saturating_add(1), offset: 0 },
            std::cmp::Ordering::Equal => v1::DuePosition { due_ms, offset: self.offset },
            std::cmp::Ordering::Greater => v1::DuePosition { due_ms, offset: 0 },
        }
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}.{}", self.due_ms, self.partition, self.offset, self.topic)
    }
}

fn invalid(message: String) -> Refusal {
    Refusal::new(Reason::InvalidArgument, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cursor_goes_on_in_each_partition_without_a_gap_or_a_repeat() {
        let cursor = Cursor { due_ms: 500, topic: "b.c".to_owned(), partition: 1, offset: 7 };
        assert_eq!(Cursor::parse(&cursor.to_string()).unwrap(), cursor);
        assert_eq!(Cursor::parse("500.1").unwrap_err().reason, Reason::InvalidArgument);

        for (topic, partition, due_ms, offset) in
            [("a", 5, 501, 0), ("b.c", 0, 501, 0), ("b.c", 1, 500, 7), ("b.c", 2, 500, 0), ("c", 0, 500, 0)]
        {
            assert_eq!(cursor.position_in(topic, partition), v1::DuePosition { due_ms, offset }, "{topic}/{partition}");
        }
    }
}
