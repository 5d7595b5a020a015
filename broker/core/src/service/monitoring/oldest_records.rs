//! How far groups are behind: the age of the oldest record that is due and unfinished, in each partition.
//!
//! A commit has that record's offset but not its timestamp. A scrape must not wait for a disk or a peer, so a task
//! looks the timestamps and the delivery times up in rounds. A record on which a group is stuck is read only once.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use busbar_machine::group::PartitionKey;
use busbar_proto::{GroupName, Offset};
use parking_lot::Mutex;

use super::group_progress::{self, GroupFilter, PartitionProgress};
use crate::{
    cluster::LocalNode,
    service::groups::{record_times, surveys},
};

const ROUND_INTERVAL: Duration = Duration::from_secs(2);
/// The wait before a failed lookup of the same record is repeated.
const RETRY_AFTER_MS: i64 = 15_000;

/// The last lookup for one group and partition.
#[derive(Clone, Copy)]
struct Lookup {
    offset: Offset,
    /// `None` if the record could not be read, or has no timestamp.
    timestamp_ms: Option<i64>,
    made_at_ms: i64,
}

impl Lookup {
    /// The age of the record at `oldest`. If the group has moved on since the lookup, the age at the time of the lookup
    /// is the estimate: the finished record must not go on ageing.
    fn age_seconds(self, oldest: Offset, now_ms: i64) -> Option<f64> {
        let until_ms = if self.offset == oldest { now_ms } else { self.made_at_ms };
        Some(until_ms.saturating_sub(self.timestamp_ms?).max(0) as f64 / 1e3)
    }

    fn is_outdated(self, oldest: Offset, now_ms: i64) -> bool {
        let is_retry_due = self.timestamp_ms.is_none() && now_ms.saturating_sub(self.made_at_ms) >= RETRY_AFTER_MS;
        self.offset != oldest || is_retry_due
    }
}

/// A record whose timestamp is needed.
struct Wanted {
    group: GroupName,
    key: PartitionKey,
    offset: Offset,
    last_lookup_ms: Option<i64>,
}

type Lookups = BTreeMap<GroupName, BTreeMap<PartitionKey, Lookup>>;

/// The timestamps of the oldest unfinished records of the groups that this node coordinates.
#[derive(Default)]
pub(super) struct OldestRecords(Mutex<Lookups>);

impl OldestRecords {
    /// The age of a partition's oldest record that is lag. `None` if there is none, or its timestamp is not known.
    pub(super) fn age_seconds(&self, group: &GroupName, partition: &PartitionProgress, now_ms: i64) -> Option<f64> {
        let backlog = &partition.backlog;
        let of_oldest =
            backlog.oldest.and_then(|oldest| self.last_lookup(group, partition.key)?.age_seconds(oldest, now_ms));
        let of_ranges = backlog.due_since_ms.map(|since_ms| now_ms.saturating_sub(since_ms) as f64 / 1e3);
        of_oldest.into_iter().chain(of_ranges).reduce(f64::max)
    }

    fn last_lookup(&self, group: &GroupName, key: PartitionKey) -> Option<Lookup> {
        self.0.lock().get(group)?.get(&key).copied()
    }

    /// Runs until the node stops.
    pub(super) async fn refresh(self: Arc<Self>, node: Arc<LocalNode>) {
        loop {
            tokio::time::sleep(ROUND_INTERVAL).await;
            if surveys::are_available(&node) {
                Box::pin(refresh_surveys(&node)).await;
            } else {
                refresh_due_times(&node).await;
            }

            let made_at_ms = node.clock.unix_ms();
            let wanted = self.start_round(&node, made_at_ms);
            let records = wanted.iter().map(|record| (record.key, record.offset)).collect();
            let timestamps = record_times::look_up(&node, records).await;

            for Wanted { group, key, offset, .. } in wanted {
                let timestamp_ms = timestamps.get(&(key, offset)).copied();
                self.0.lock().entry(group).or_default().insert(key, Lookup { offset, timestamp_ms, made_at_ms });
            }
        }
    }

    /// Forgets the partitions without lag, and returns the records that have waited longest for a lookup.
    fn start_round(&self, node: &LocalNode, now_ms: i64) -> Vec<Wanted> {
        let mut kept = Lookups::new();
        let mut wanted = Vec::new();
        group_progress::for_each_group(node, GroupFilter::Tracked, |group, partitions| {
            for PartitionProgress { key, backlog, .. } in partitions {
                let Some(offset) = backlog.oldest else { continue };
                let last = self.last_lookup(group, key);
                if let Some(last) = last {
                    kept.entry(group.clone()).or_default().insert(key, last);
                }
                if last.is_none_or(|last| last.is_outdated(offset, now_ms)) {
                    let last_lookup_ms = last.map(|last| last.made_at_ms);
                    wanted.push(Wanted { group: group.clone(), key, offset, last_lookup_ms });
                }
            }
        });
        *self.0.lock() = kept;

        // A partition without a lookup ranks as if it had waited for a fixed time. If it always came first, busy groups
        // would starve the others: they keep catching up and lagging again, and each time their lookups are forgotten.
        let assumed_lookup_ms = now_ms - RETRY_AFTER_MS;
        wanted.sort_by_key(|record| record.last_lookup_ms.unwrap_or(assumed_lookup_ms));
        wanted.truncate(record_times::LOOKUPS_MAX);
        wanted
    }
}

/// Asks the partitions' leaders which of the unfinished records are delayed.
async fn refresh_surveys(node: &LocalNode) {
    // This frees what the node has read before the feature level rose.
    node.due_times.retain(&BTreeMap::new(), 0);

    let mut groups = Vec::new();
    let mut asked = Vec::new();
    group_progress::for_each_group(node, GroupFilter::Tracked, |group, partitions| {
        for PartitionProgress { key, unfinished, .. } in partitions {
            let Some(unfinished) = unfinished.filter(|it| !it.is_empty()) else { continue };
            groups.push(group.clone());
            asked.push((key, unfinished));
        }
    });

    let answers = surveys::take(node, &asked).await;
    let now_ms = node.clock.unix_ms();
    let mut round = Vec::with_capacity(asked.len());
    for ((group, (key, unfinished)), survey) in groups.into_iter().zip(asked).zip(answers) {
        round.push((group, key, survey.map(|survey| unfinished.surveyed(&survey, now_ms))));
    }
    node.surveyed.replace(round, node.clock.now());
}

/// Forgets the due times that no group needs, and reads some of the missing ones. Only for feature level 14.
async fn refresh_due_times(node: &LocalNode) {
    let mut starts = BTreeMap::new();
    let mut unread = BTreeSet::new();
    group_progress::for_each_group(node, GroupFilter::Tracked, |_, partitions| {
        for PartitionProgress { key, committed, backlog, .. } in partitions {
            let offset = committed.map_or(Offset::ZERO, |committed| committed.offset);
            let start = starts.entry(key).or_insert(offset);
            *start = offset.min(*start);
            unread.extend(backlog.unread.into_iter().map(|range| (key, range)));
        }
    });

    node.due_times.retain(&starts, node.clock.unix_ms());
    record_times::read_due_times(node, unread.into_iter().collect()).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_ages_only_while_it_is_unfinished() {
        let stuck = Offset::new(7);
        let later = Offset::new(8);
        let lookup = Lookup { offset: stuck, timestamp_ms: Some(1_000), made_at_ms: 3_000 };

        assert_eq!(lookup.age_seconds(stuck, 61_000), Some(60.0));
        assert!(!lookup.is_outdated(stuck, 61_000));
        assert_eq!(lookup.age_seconds(later, 61_000), Some(2.0));
        assert!(lookup.is_outdated(later, 61_000));

        let failed = Lookup { timestamp_ms: None, ..lookup };
        assert_eq!(failed.age_seconds(stuck, 4_000), None);
        assert!(!failed.is_outdated(stuck, 4_000));
        assert!(failed.is_outdated(stuck, 61_000));
    }
}
