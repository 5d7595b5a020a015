//! The groups, queues and Kafka's groups that have not finished some records of a topic.
//!
//! Invariants: a group without an offset for a partition has finished nothing there. Neither the name nor the counts
//! of a group reach a caller who may not see the group.

use std::{collections::BTreeMap, ops::Range, sync::Arc, time::Duration};

use busbar_delivery::progress::Progress;
use busbar_machine::catalog::{Access, Topic};
use busbar_macros::boxed;
use busbar_proto::{GroupName, Offset, Reason, v1};
use futures::{StreamExt as _, stream};

use super::{
    UNCHECKED,
    survey::{Findings, Ranges},
};
use crate::{
    cluster::LocalNode,
    env::clock::deadline_after,
    queue::settings::{KEY_ORDER, Settings},
    service::{RequestContext, authorization::Authorizer, groups::admin::GroupAdminHandler},
};

/// How long the search for the groups may take.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(5);
const DESCRIPTIONS_AT_ONCE: usize = 16;
/// A message counts the groups beyond this number.
const GROUPS_NAMED_MAX: usize = 10;

pub(super) struct Readers {
    /// By name.
    lagging: Vec<Reader>,
    /// False if there may be more.
    pub(super) is_complete: bool,
}

struct Reader {
    /// `None` if the caller may not see the group.
    name: Option<String>,
    /// False for a queue that promises no order.
    has_key_order: bool,
    /// The name, even if the caller may not see it.
    group: String,
    positions: BTreeMap<u32, Position>,
}

struct Position {
    progress: Progress,
    has_scheduled: bool,
}

impl Reader {
    fn of(described: v1::DescribeGroupResponse, topic: &Topic) -> Self {
        let mut positions = BTreeMap::new();
        for state in described.partitions.into_iter().filter(|state| state.topic_id[..] == topic.id.as_bytes()[..]) {
            let position = Position { progress: Progress::described(&state), has_scheduled: state.delayed > 0 };
            positions.insert(state.partition, position);
        }
        let group = described.group;
        Self { name: Some(group.clone()), has_key_order: !described.is_queue, group, positions }
    }

    /// The offset below which the group has finished all records.
    fn offset(&self, partition: u32) -> Offset {
        self.positions.get(&partition).map_or(Offset::ZERO, |position| position.progress.offset())
    }

    fn unfinished_in(&self, partition: u32, range: &Range<Offset>) -> u64 {
        match self.positions.get(&partition) {
            Some(position) => position.progress.unfinished_within(range.start, range.end),
            None => range.end.distance_from(range.start),
        }
    }

    fn unfinished(&self, ranges: &Ranges) -> u64 {
        ranges.iter().map(|(partition, range)| self.unfinished_in(*partition, range)).fold(0, u64::saturating_add)
    }

    /// Whether the group waits for scheduled records; `None` in a partition that its description lacks.
    fn has_scheduled(&self, partition: u32) -> Option<bool> {
        self.positions.get(&partition).map(|position| position.has_scheduled)
    }
}

impl Readers {
    /// Finds the groups that have not finished one of `records`.
    #[boxed]
    pub(super) async fn find(
        node: &Arc<LocalNode>,
        authorizer: &Authorizer,
        context: &RequestContext,
        topic: &Topic,
        records: &Findings,
    ) -> Self {
        let deadline = deadline_after(SEARCH_TIMEOUT);
        let admin = &GroupAdminHandler::new(node.clone());
        let direct = false;
        let listing = admin.list(context, direct).await;
        let mut is_complete = listing.unanswered_shards.is_empty();

        let mut lookups = Vec::new();
        for summary in listing.groups.iter().filter(|summary| summary.topics.iter().any(|it| it == topic.name.as_str()))
        {
            let Ok(group) = GroupName::from_free_text(&summary.group) else {
                is_complete = false;
                continue;
            };
            lookups.push(async move {
                let described = admin.describe(context, &group, direct).await;
                (group, described)
            });
        }
        is_complete &= records.has_all_partitions || lookups.is_empty();

        let mut lagging = Vec::new();
        let mut lookups_left = lookups.len();
        let mut descriptions = stream::iter(lookups).buffer_unordered(DESCRIPTIONS_AT_ONCE);
        while let Ok(Some((group, described))) = tokio::time::timeout_at(deadline, descriptions.next()).await {
            lookups_left -= 1;
            let mut reader = match described {
                Ok(described) => Reader::of(described, topic),
                Err(refusal) => {
                    is_complete &= refusal.reason == Reason::UnknownGroup;
                    continue;
                }
            };
            if reader.unfinished(&records.ranges) > 0 {
                reader.name.take_if(|name| !authorizer.allows(context, Access::DescribeGroup(name.as_str())));
                reader.has_key_order |=
                    node.catalog.read(|catalog| Settings::of(catalog.entity_configs(), &group).flag(KEY_ORDER));
                lagging.push(reader);
            }
        }

        lagging.sort_by(|a, b| a.name.cmp(&b.name));
        Self { lagging, is_complete: is_complete && lookups_left == 0 }
    }

    /// Those that get each key's records in order.
    pub(super) fn with_key_order(mut self) -> Self {
        self.lagging.retain(|reader| reader.has_key_order);
        self
    }

    /// The readers that the retention of `topic` does not wait for.
    pub(super) fn unnamed_by(mut self, topic: &Topic) -> Self {
        self.lagging.retain(|reader| topic.retention_groups().all(|named| named != reader.group));
        self
    }

    /// The part of `records` from the first unfinished record of any group on.
    pub(super) fn unfinished(&self, records: &Findings) -> Findings {
        self.unfinished_by(records, |_, _| true)
    }

    /// Like [`Self::unfinished`], only where a group may wait for a scheduled record.
    pub(super) fn maybe_scheduled(&self, records: &Findings) -> Findings {
        self.unfinished_by(records, |reader, partition| reader.has_scheduled(partition) != Some(false))
    }

    fn unfinished_by(&self, records: &Findings, counts: impl Fn(&Reader, u32) -> bool) -> Findings {
        let mut ranges = Ranges::new();
        for (&partition, range) in &records.ranges {
            let lagging =
                self.lagging.iter().filter(|it| counts(it, partition) && it.unfinished_in(partition, range) > 0);
            let offsets = lagging.map(|it| it.offset(partition));
            ranges.extend(offsets.min().map(|offset| (partition, offset.max(range.start)..range.end)));
        }
        Findings::all(ranges, records.has_all_partitions)
    }

    /// Each group with unfinished records in the ranges, and their number. A group that the caller may not see has no
    /// name.
    pub(super) fn counts(&self, ranges: &Ranges) -> Vec<(Option<&str>, u64)> {
        let all = self.lagging.iter().map(|reader| (reader.name.as_deref(), reader.unfinished(ranges)));
        all.filter(|(_, records)| *records > 0).collect()
    }

    /// Describes the groups with unfinished records in the ranges.
    pub(super) fn victims(&self, ranges: &Ranges) -> Vec<String> {
        let counts = self.counts(ranges).into_iter();
        self.describe(counts.map(|(name, records)| (name, format!("has not finished {records} of the records"))))
    }

    /// Describes the groups that wait for one of the `late` records.
    pub(super) fn victims_of_schedule(&self, late: &Findings) -> Vec<String> {
        let waits = |reader: &&Reader| {
            late.ranges.iter().any(|(&partition, range)| {
                // A long backlog alone is no sign of a scheduled record.
                let is_likely = reader.has_scheduled(partition).unwrap_or(!late.unchecked.contains(&partition));
                is_likely && reader.unfinished_in(partition, range) > 0
            })
        };
        let verb = if late.unchecked.is_empty() { "would" } else { "may" };
        let fate = format!("waits for scheduled records that {verb} expire before they are due");
        self.describe(self.lagging.iter().filter(waits).map(|reader| (reader.name.as_deref(), fate.clone())))
    }

    fn describe<'a>(&self, fates: impl Iterator<Item = (Option<&'a str>, String)>) -> Vec<String> {
        let mut texts = Vec::new();
        let mut has_hidden = false;
        for (name, fate) in fates {
            has_hidden |= name.is_none();
            texts.extend(name.map(|name| format!("group {} {fate}", name.escape_debug())));
        }

        if texts.len() > GROUPS_NAMED_MAX {
            let others = texts.split_off(GROUPS_NAMED_MAX).len();
            texts.push(format!("further groups with unfinished records: {others}"));
        }
        if has_hidden {
            texts.push("a group that you may not see has unfinished records".to_owned());
        }
        if !self.is_complete {
            texts.push(UNCHECKED.to_owned());
        }
        texts
    }
}
