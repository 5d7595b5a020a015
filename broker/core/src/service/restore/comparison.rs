//! Compares what this cluster has of each partition with the newest end that the source is known to have had.
//!
//! A set is named by its first partition.
//!
//! Invariant: if a report has `complete_until_ms`, the reported topics with remote storage have every record that the
//! source acknowledged before that time.

use std::collections::{BTreeMap, BTreeSet};

use busbar_machine::{catalog::Catalog, group::PartitionKey};
use busbar_proto::{
    Offset, PartitionId,
    ops::{self, restored_topic::Status},
};

use super::{
    Report, incomplete,
    source::{Source, SourceTopic},
    source_ends::SourceEnds,
    topics::{PlannedTopic, summary},
};

const REMEDY: &str = "To get what the bucket has now, delete the topic and restore it again";

/// The time until which two parts are both complete. If the time of either is unknown, so is the result.
fn both_complete_until(one_ms: Option<i64>, other_ms: Option<i64>) -> Option<i64> {
    Some(one_ms?.min(other_ms?))
}

pub(super) struct Comparison<'a> {
    pub(super) source: &'a Source,
    pub(super) ends: &'a SourceEnds<'a>,
    pub(super) target: &'a Catalog,
    pub(super) request: &'a ops::RestoreRequest,
}

impl Comparison<'_> {
    /// Gives the report its verdict and its time. This step comes last, because any other finding may be a hole before
    /// the ends, and then no time can be promised.
    pub(super) fn judge(&self, planned: &mut [PlannedTopic], report: &mut Report) {
        let mut until_ms = report.is_complete.then_some(report.catalog_written_at_ms);
        let with_records = self.source.topics.iter().filter(|topic| topic.description.config.remote.is_enabled);
        let by_name: BTreeMap<_, _> = with_records.map(|topic| (topic.description.name.as_str(), topic)).collect();

        for plan in planned {
            if let Some(topic) = by_name.get(plan.report.name.as_str()) {
                until_ms = both_complete_until(until_ms, self.compare_topic(topic, plan, report));
            }
        }
        report.complete_until_ms = until_ms.unwrap_or_default();

        self.report_unlisted_partitions(report);
        if !self.ends.are_recorded() {
            let warning = "the source is below feature level 12, so the bucket may not show that records are missing";
            report.warnings.push(warning.to_owned());
        }
    }

    /// Reports the partitions of a topic that lack records. Returns the time before which the topic has every
    /// acknowledged record, or `None` if no such time is known.
    fn compare_topic(&self, topic: &SourceTopic, plan: &mut PlannedTopic, report: &mut Report) -> Option<i64> {
        let name = &topic.description.name;
        let earlier_pins = self.target.restores().pins(plan.id);
        if plan.report.status() == Status::AlreadyRestored && earlier_pins.is_none() {
            let cause = "was restored before it had remote storage, or below feature level 12";
            incomplete(report, format!("topic {name} {cause}, so it can't be compared with the source. {REMEDY}"));
            return None;
        }

        let until_ms = self.compare_sets(topic, plan);

        let shortfalls: Vec<String> = plan.report.partitions.iter().filter_map(shortfall).collect();
        if let Some(shortfall) = summary(&shortfalls) {
            let warning = match plan.report.status() {
                Status::Started => format!("topic {name}: {shortfall}"),
                _ => format!("topic {name} stays as an earlier call has restored it: {shortfall}. {REMEDY}"),
            };
            incomplete(report, warning);
        }
        until_ms
    }

    /// Compares each partition, and returns the time until which all are complete. Also stores each set's time in its
    /// pin for later requests, because a running source deletes the backups that prove the time.
    fn compare_sets(&self, topic: &SourceTopic, plan: &mut PlannedTopic) -> Option<i64> {
        let earlier_pins = self.target.restores().pins(plan.id);
        let mut entries: BTreeMap<_, _> =
            plan.report.partitions.drain(..).map(|entry| (entry.partition, entry)).collect();

        let mut topic_until_ms = Some(i64::MAX);
        for members in &topic.description.sets {
            let mut set_until_ms = Some(i64::MAX);
            for &partition in members {
                // A partition that the source has added since an earlier restore has no entry, and no records here.
                let entry = entries.entry(partition.get()).or_default();
                set_until_ms = both_complete_until(set_until_ms, self.compare_partition(topic, partition, entry));
            }

            // An earlier request may have proved a later time.
            let set = members[0];
            let stored_ms = earlier_pins.and_then(|pins| pins.get(&set)?.complete_until_ms);
            if let Some(stored_ms) = stored_ms
                && set_until_ms.is_none_or(|found_ms| found_ms < stored_ms)
            {
                set_until_ms = Some(stored_ms);
            }

            if let Some(pin) = plan.pins.get_mut(&set) {
                pin.complete_until_ms = set_until_ms;
            }
            topic_until_ms = both_complete_until(topic_until_ms, set_until_ms);
        }

        plan.report.partitions = entries.into_values().collect();
        topic_until_ms
    }

    /// Adds the source's end to `entry`. Returns the time before which the partition has every acknowledged record.
    fn compare_partition(
        &self,
        topic: &SourceTopic,
        partition: PartitionId,
        entry: &mut ops::RestoredPartition,
    ) -> Option<i64> {
        let key = PartitionKey { topic: topic.id, partition };
        let restored = Offset::new(entry.end_offset);
        entry.partition = partition.get();
        entry.source_end_offset = self.ends.newest(key, restored).map(Offset::get);

        let last_append_ms = Some(entry.newest_record_at_ms).filter(|time_ms| *time_ms != 0);
        self.ends.complete_until_ms(key, restored, last_append_ms)
    }

    /// Names the topics that were created, grown or given remote storage after the catalog's backup, and had records.
    fn report_unlisted_partitions(&self, report: &mut Report) {
        let wanted: BTreeMap<_, _> = self.source.topics.iter().map(|topic| (topic.id, &topic.description)).collect();
        let mut names = BTreeSet::new();

        for key in self.ends.partitions_with_records() {
            if let Some(description) = wanted.get(&key.topic) {
                let partitions = description.layout.last().map_or(0, |(partitions, _)| *partitions);
                if !description.config.remote.is_enabled || key.partition.get() >= partitions {
                    names.insert(description.name.to_string());
                }
            } else if self.request.topics.is_empty() && !self.source.knows(key.topic) {
                names.insert(key.topic.to_string());
            }
        }

        for name in names {
            incomplete(report, format!("topic {name} had records that the catalog's backup does not account for"));
        }
    }
}

/// Checks the submitted pins. A Raft group keeps its first pin, which a concurrent request may have chosen.
pub(super) fn confirm_pins(catalog: &Catalog, planned: &[PlannedTopic], report: &mut Report) {
    for plan in planned {
        let Some(actual) = catalog.restores().pins(plan.id) else { continue };
        let mut pairs = plan.pins.iter().filter_map(|(first, pin)| Some((pin, actual.get(first)?)));

        if pairs.any(|(planned, actual)| planned.manifest() != actual.manifest()) {
            let name = &plan.report.name;
            report.complete_until_ms = 0;
            incomplete(report, format!("topic {name} is restored by a concurrent call: repeat this one to compare it"));
        }
    }
}

/// Why a partition is not known to have all records of the source.
fn shortfall(entry: &ops::RestoredPartition) -> Option<String> {
    let source = match entry.source_end_offset {
        Some(end) if end <= entry.end_offset => return None,
        Some(end) => format!("the source had reached {end}"),
        None => "the source's end is unknown".to_owned(),
    };
    Some(format!("partition {} is restored up to offset {}, and {source}", entry.partition, entry.end_offset))
}
