//! The lag of the consumer groups that this node coordinates, for each group and topic, by the rules of `busbar group
//! describe`. The ends of partitions that other nodes lead come from their reports, and are up to a second old.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Instant,
};

use busbar_delivery::state::State;
use busbar_machine::capacity::family;
use busbar_proto::{GroupName, Offset, PartitionId, TopicId};
use parking_lot::Mutex;

use super::{
    group_progress::{self, GroupFilter, PartitionProgress},
    oldest_records::OldestRecords,
};
use crate::{
    cluster::LocalNode,
    telemetry::exposition::{Exposition, Labels},
};

/// The most pairs of a group and a topic that one node exports. Abandoned groups are left out first, and then those
/// with the least lag.
pub(super) const SERIES_MAX: usize = 1_000;
/// The lag of an abandoned group only grows, and must not displace that of running ones.
const ABANDONED_AFTER_MS: i64 = 3_600_000;

type Key = (GroupName, TopicId);

/// A group's progress in one partition.
#[derive(Clone, Copy)]
struct Progress {
    committed: Option<Offset>,
    /// The timestamp of the newest finished record.
    record_time_ms: Option<i64>,
    /// The unfinished records that are due.
    due: u64,
}

/// A group's figures in the partitions of one topic.
#[derive(Debug, Default)]
pub(super) struct Figures {
    /// The unfinished records that are due: the lag that the commands and the console show.
    pub(super) due: u64,
    /// The other unfinished records.
    pub(super) delayed: u64,
    /// Whether a partition has no leader, so that more records may be unfinished.
    pub(super) is_partial: bool,
    /// Whether any partition has a leader or known offsets. Otherwise a metric of 0 would pass for "caught up".
    has_known_partition: bool,
    /// The age in seconds of each lagging partition's oldest unfinished record, where it is known.
    pub(super) ages: Vec<(PartitionId, f64)>,
    /// The largest age of the newest finished record, among the partitions with unfinished records.
    finished_age_seconds: f64,
    offset_lag: Lag,
    /// `None` for a queue.
    removed: Option<u64>,
}

impl Figures {
    fn add(&mut self, partition: &PartitionProgress, age_seconds: Option<f64>, now_ms: i64) {
        let backlog = &partition.backlog;
        self.due = self.due.saturating_add(backlog.lag);
        self.delayed = self.delayed.saturating_add(backlog.delayed);
        self.removed = partition.removed.map(|records| records.saturating_add(self.removed.unwrap_or(0)));
        self.is_partial |= !partition.has_leader;
        self.has_known_partition |= partition.has_leader || partition.bounds.is_some();
        self.ages.extend(age_seconds.map(|age| (partition.key.partition, age)));

        let committed = partition.committed.as_ref();
        let mut record_time_ms = committed.map(|committed| committed.record_time_ms).filter(|time| *time > 0);
        if backlog.delayed > 0 {
            // The age of a finished record includes its delay, so that of the oldest due record takes its place.
            record_time_ms = Some(now_ms.saturating_sub((age_seconds.unwrap_or(0.0) * 1e3) as i64));
        }
        if let Some(time_ms) = record_time_ms
            && backlog.lag > 0
        {
            self.finished_age_seconds = self.finished_age_seconds.max(now_ms.saturating_sub(time_ms) as f64 / 1e3);
        }
        if let Some(bounds) = partition.bounds {
            let progress =
                Progress { committed: committed.map(|committed| committed.offset), record_time_ms, due: backlog.lag };
            self.offset_lag.add(progress, (bounds.log_start, bounds.readable_end), now_ms);
        }
    }

    /// The age of the oldest unfinished record: 0 without one, and `None` while no age is known.
    pub(super) fn behind_seconds(&self) -> Option<f64> {
        if self.due == 0 { Some(0.0) } else { self.ages.iter().map(|(_, age)| *age).reduce(f64::max) }
    }

    /// The "lag in time" of `busbar top`: the age of the newest finished record, or a lower bound if there is none.
    pub(super) fn lag_seconds(&self) -> f64 {
        self.finished_age_seconds.max(self.offset_lag.seconds)
    }
}

/// The lag between the committed offsets and the readable ends, for the `busbar_group_lag_*` metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Lag {
    records: u64,
    /// The largest age of the newest finished record, among the partitions that lag.
    seconds: f64,
    /// Whether a partition lags in which the group has not finished any record.
    has_unknown_age: bool,
}

impl Lag {
    fn add(&mut self, progress: Progress, (log_start, readable_end): (Offset, Offset), now_ms: i64) {
        // Records that retention has removed are no longer to be read.
        let next = progress.committed.unwrap_or_default().max(log_start);
        let records = readable_end.get().saturating_sub(next.get()).min(progress.due);
        self.records = self.records.saturating_add(records);
        if records == 0 {
            return;
        }

        match progress.record_time_ms {
            Some(time_ms) => self.seconds = self.seconds.max(now_ms.saturating_sub(time_ms) as f64 / 1e3),
            None => self.has_unknown_age = true,
        }
    }
}

/// Computes the lag at each scrape.
#[derive(Default)]
pub(super) struct GroupMetrics {
    /// The first scrape that saw a lag of unknown age. The time since then is a lower bound of that age.
    lagging_since: Mutex<BTreeMap<Key, Instant>>,
    oldest: Arc<OldestRecords>,
}

impl GroupMetrics {
    pub(super) fn new(oldest: Arc<OldestRecords>) -> Self {
        Self { lagging_since: Mutex::default(), oldest }
    }

    /// The figures of the selected groups in each of their topics.
    pub(super) fn lags(&self, node: &LocalNode, filter: GroupFilter<'_>) -> BTreeMap<Key, Figures> {
        let now_ms = node.clock.unix_ms();
        let mut lags = BTreeMap::new();
        group_progress::for_each_group(node, filter, |group, partitions| {
            let mut topics: BTreeMap<TopicId, Figures> = BTreeMap::new();
            for partition in &partitions {
                let age_seconds = self.oldest.age_seconds(group, partition, now_ms);
                topics.entry(partition.key.topic).or_default().add(partition, age_seconds, now_ms);
            }
            lags.extend(topics.into_iter().map(|(topic, figures)| ((group.clone(), topic), figures)));
        });

        self.bound_unknown_ages(&mut lags, filter, node.clock.now());
        lags
    }

    pub(super) fn export(&self, node: &LocalNode, out: &mut Exposition) {
        let mut lags: Vec<(Key, Figures)> = self.lags(node, GroupFilter::Exported).into_iter().collect();
        lags.retain(|(_, figures)| figures.has_known_partition);
        let omitted = limit_series(node, &mut lags) + unsampled_groups(node);
        export_pauses(node, &lags, out);

        let isolating = isolating_partitions(node);
        let series: Vec<(Labels, Figures, u64)> = node.catalog.read(|catalog| {
            let labelled = |((group, topic), lag): (Key, Figures)| {
                let partitions = isolating.get(&(group.clone(), topic)).copied().unwrap_or(0);
                let topic = catalog.topics().by_id(topic)?.name.to_string();
                Some((vec![("group", group.to_string()), ("topic", topic)], lag, partitions))
            };
            lags.into_iter().filter_map(labelled).collect()
        });

        let partitions = series.iter().map(|(labels, _, partitions)| (labels.clone(), *partitions));
        let help = "Partitions whose records are delivered one at a time, after repeated crashes. Always 0 for queues \
                    and Kafka groups.";
        out.gauges("busbar_group_isolating_partitions", help, partitions);

        let unfinished = series.iter().map(|(labels, lag, _)| (labels.clone(), lag.due.saturating_add(lag.delayed)));
        let help = "Records that the group has not finished, including delayed records and those that an open \
                    transaction holds back. Without the delayed ones, this is the lag that commands show.";
        out.gauges("busbar_group_unfinished_records", help, unfinished);
        let delayed = series.iter().map(|(labels, lag, _)| (labels.clone(), lag.delayed));
        let help = "Unfinished records whose delivery time has not come. They are no lag. Always 0 for Kafka groups.";
        out.gauges("busbar_group_delayed_records", help, delayed);
        let behind = series.iter().filter_map(|(labels, lag, _)| Some((labels.clone(), lag.behind_seconds()?)));
        let help = "The age of the oldest record that is due and unfinished, by its timestamp or delivery time; 0 without \
                    one, and absent while the age is unknown.";
        out.gauges("busbar_group_behind_seconds", help, behind);

        let removed = series.iter().filter_map(|(labels, lag, _)| Some((labels.clone(), lag.removed?)));
        let help = "Records that a trim or retention removed before the group had committed them as finished. Offsets \
                    without a record count too. Queues have `busbar_queue_dropped_records_total` instead.";
        out.counters("busbar_group_removed_records_total", help, removed);

        let records = series.iter().map(|(labels, lag, _)| (labels.clone(), lag.offset_lag.records));
        let help = "Records that are due and unfinished, between the committed offsets and the last readable records. \
                    Records that retention removed don't count.";
        out.gauges("busbar_group_lag_records", help, records);
        let seconds = series.into_iter().map(|(labels, lag, _)| (labels, lag.offset_lag.seconds));
        let help = "The age of the newest finished record in the partition that lags most; 0 without lag. If the group \
                    has finished none, the time since a scrape first saw the lag. In a partition with delayed \
                    records, the age of the oldest due one.";
        out.gauges("busbar_group_lag_seconds", help, seconds);
        let help = "Pairs of a group and a topic that are left out, because the node exports at most 1,000.";
        out.gauge("busbar_group_lag_omitted_series", help, omitted);
    }

    /// A group that has finished no record has no timestamp from which to measure its lag in seconds. The time since a
    /// scrape first saw that lag is used instead.
    fn bound_unknown_ages(&self, lags: &mut BTreeMap<Key, Figures>, filter: GroupFilter<'_>, now: Instant) {
        let mut lagging_since = self.lagging_since.lock();
        // Forget the lags that have ended or got a timestamp. `lags` says nothing about groups outside the filter.
        lagging_since.retain(|key, _| {
            let (group, _) = key;
            !filter.allows_name(group) || lags.get(key).is_some_and(|figures| figures.offset_lag.has_unknown_age)
        });

        for (key, figures) in lags {
            let lag = &mut figures.offset_lag;
            if !lag.has_unknown_age {
                continue;
            }
            let since = *lagging_since.entry(key.clone()).or_insert(now);
            lag.seconds = lag.seconds.max(now.saturating_duration_since(since).as_secs_f64());
        }
    }
}

/// Keeps at most [`SERIES_MAX`] entries, and returns how many it drops. Groups in use come first, then larger lags.
fn limit_series(node: &LocalNode, lags: &mut Vec<(Key, Figures)>) -> usize {
    let omitted = lags.len().saturating_sub(SERIES_MAX);
    let in_use = groups_in_use(node);
    let lag = |figures: &Figures| figures.due;
    lags.sort_by_key(|(_, figures)| Reverse(lag(figures)));
    keep_first_of_each_family(lags, |group, figures| (!in_use.contains(group), lag(figures) == 0));
    omitted
}

/// Keeps [`SERIES_MAX`] of the `series`, which are sorted by their importance. A lower `tier` comes first. Within a
/// tier, the families of names take turns, so that one application's abandoned groups hide no other backlog.
pub(super) fn keep_first_of_each_family<K, V, T: Ord + Copy>(
    series: &mut Vec<((GroupName, K), V)>,
    tier: impl Fn(&GroupName, &V) -> T,
) {
    let mut turns: BTreeMap<(T, String), usize> = BTreeMap::new();
    let mut ranked = Vec::new();
    for ((group, topic), value) in std::mem::take(series) {
        let tier = tier(&group, &value);
        let turn = turns.entry((tier, family(group.as_str()).to_owned())).or_default();
        *turn += 1;
        ranked.push(((tier, *turn), ((group, topic), value)));
    }

    ranked.sort_by_key(|(rank, _)| *rank);
    series.extend(ranked.into_iter().take(SERIES_MAX).map(|(_, entry)| entry));
}

/// The idle groups that a scrape does not visit.
fn unsampled_groups(node: &LocalNode) -> usize {
    let mut shards = node.replicas.shards();
    shards.retain(|shard| shard.require_leading().is_ok());
    shards.iter().map(|shard| shard.read().sample_groups(SERIES_MAX).omitted).sum()
}

/// Exports the pauses with the labels of the lag, so that an alert can combine the two.
fn export_pauses(node: &LocalNode, lags: &[(Key, Figures)], out: &mut Exposition) {
    let policies = node.catalog.read(|catalog| catalog.policies().active().clone());
    let series = lags.iter().filter_map(|((group, topic), _)| {
        let topic = node.catalog.read(|catalog| Some(catalog.topics().by_id(*topic)?.name.to_string()))?;
        let labels: Labels = vec![("group", group.to_string()), ("topic", topic)];
        Some((labels, u64::from(policies.pause_of(group.as_str()).is_some())))
    });
    let help = "1 while a policy pauses the group or queue, even if members ignore the pause.";
    out.gauges("busbar_group_paused", help, series);
}

/// Counts the partitions whose last commit has an isolated delivery, in the groups that have members.
///
/// After repeated crashes, a native consumer delivers records one at a time to find the one that crashes it, and its
/// commit names the record in flight (`solo_offset`). The argument of `recent_groups` is the number of idle groups to
/// include.
fn isolating_partitions(node: &LocalNode) -> BTreeMap<Key, u64> {
    // Copied out before decoding, because a shard can't apply while it is locked.
    let mut commits = Vec::new();
    for shard in node.replicas.shards() {
        if shard.require_leading().is_err() {
            continue;
        }
        for (name, group) in
            shard.read().recent_groups(0).filter(|(_, group)| group.queue().is_none() && group.kafka().is_none())
        {
            for (key, position) in group.partitions() {
                commits.extend(position.committed.clone().map(|committed| ((name.clone(), key.topic), committed)));
            }
        }
    }

    let mut counts = BTreeMap::new();
    for (key, committed) in commits {
        if State::decode(committed.offset, &committed.state).is_ok_and(|state| state.solo_offset().is_some()) {
            *counts.entry(key).or_default() += 1;
        }
    }
    counts
}

fn groups_in_use(node: &LocalNode) -> BTreeSet<GroupName> {
    let since_ms = node.clock.unix_ms().saturating_sub(ABANDONED_AFTER_MS);
    let mut names = BTreeSet::new();
    for shard in node.replicas.shards() {
        let machine = shard.read();
        let recent = machine.recent_groups(SERIES_MAX).filter(|(_, it)| !it.is_idle() || it.idle_since_ms() > since_ms);
        names.extend(recent.map(|(name, _)| name.clone()));
    }
    names
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// The committed offset and its record's time, the log start and the high watermark.
    type Partition = (Option<(u64, i64)>, u64, u64);

    fn lag(partitions: &[Partition]) -> Lag {
        let mut lag = Lag::default();
        for &(committed, log_start, high_watermark) in partitions {
            let (committed, record_time_ms) = committed.map(|(offset, time)| (Offset::new(offset), time)).unzip();
            let bounds = (Offset::new(log_start), Offset::new(high_watermark));
            lag.add(Progress { committed, record_time_ms, due: u64::MAX }, bounds, 10_000);
        }
        lag
    }

    #[test]
    fn records_add_up_and_the_oldest_lagging_partition_gives_the_age() {
        let known = |records, seconds| Lag { records, seconds, has_unknown_age: false };
        assert_eq!(lag(&[(Some((7, 4_000)), 0, 10), (Some((1, 9_000)), 0, 3)]), known(5, 6.0));
        assert_eq!(lag(&[(Some((10, 1_000)), 0, 10), (Some((1, 9_000)), 0, 3)]), known(2, 1.0), "one is caught up");
        assert_eq!(lag(&[(Some((2, 4_000)), 4, 10)]), known(6, 6.0), "retention passed the committed offset");
        assert_eq!(lag(&[(Some((12, 4_000)), 0, 10)]), known(0, 0.0), "the report is older than the commit");
        assert_eq!(lag(&[(Some((1, 99_000)), 0, 2)]), known(1, 0.0), "the producer's clock is ahead");
    }

    #[test]
    fn abandoned_groups_with_more_lag_hide_no_other_family() {
        let mut series: Vec<((GroupName, ()), u64)> =
            (0..2 * SERIES_MAX).map(|run| ((format!("job-{run}").parse().unwrap(), ()), 9_000)).collect();
        series.extend([("monthly", 1), ("done", 0)].map(|(name, lag)| ((name.parse().unwrap(), ()), lag)));

        keep_first_of_each_family(&mut series, |_, lag| *lag == 0);
        let has = |name: &str| series.iter().any(|((group, ()), _)| group.as_str() == name);
        assert_eq!((series.len(), has("monthly"), has("done")), (SERIES_MAX, true, false));
    }

    #[test]
    fn a_group_that_finishes_nothing_still_ages() {
        let metrics = GroupMetrics::default();
        let start = Instant::now();
        let key: Key = ("g".parse().unwrap(), TopicId::from_bytes([1; 16]));
        let seconds_at = |seconds, lag| {
            let mut lags = BTreeMap::from([(key.clone(), Figures { offset_lag: lag, ..Figures::default() })]);
            // A request for another group must not restart this group's age.
            metrics.bound_unknown_ages(&mut BTreeMap::new(), GroupFilter::Named("other"), start);
            metrics.bound_unknown_ages(&mut lags, GroupFilter::All, start + Duration::from_secs(seconds));
            lags[&key].lag_seconds()
        };
        let stuck = lag(&[(None, 4, 10)]);
        let done = lag(&[(None, 10, 10)]);
        let seen = [(0, stuck), (30, stuck), (40, done), (50, stuck)].map(|(at, lag)| seconds_at(at, lag));
        assert_eq!(seen, [0.0, 30.0, 0.0, 0.0]);
    }
}
