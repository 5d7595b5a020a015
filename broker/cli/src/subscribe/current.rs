//! `sub --current`: collects the last records of each key, and picks its value by the rule of a table.

use std::{
    cmp::{Ordering, Reverse},
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use anyhow::ensure;
use busbar_client::{Client, ConsumedRecord, Filter, Staleness, internal};
use busbar_proto::{batch::FlatRecord, v1};

use super::last::KEPT_BYTES_MAX;
use crate::{
    output::{count, diagnose},
    units,
};

/// The last record of a key in one partition, compared by these two. A key is in several partitions after its topic has
/// grown.
struct Last(FlatRecord);

impl Last {
    /// The nodes of a set may be half empty.
    fn kept_bytes(&self) -> usize {
        self.0.heap_bytes() + 2 * size_of::<Self>()
    }
}

impl Ord for Last {
    fn cmp(&self, other: &Self) -> Ordering {
        self.0.key().cmp(other.0.key()).then_with(|| self.0.partition().cmp(&other.0.partition()))
    }
}

impl PartialOrd for Last {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Last {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Last {}

/// The order of a topic's current records.
#[derive(Clone, Copy)]
pub(super) enum Order {
    ByKey,
    NewestFirst,
}

/// What decides between the partitions of a topic.
#[derive(Clone, Copy)]
struct Layout {
    partitions: u32,
    is_compacted: bool,
}

#[derive(Default)]
pub(super) struct CurrentValues {
    layouts: BTreeMap<Arc<str>, Layout>,
    by_topic: BTreeMap<Arc<str>, BTreeSet<Last>>,
    bytes: usize,
    keyless: u64,
}

impl CurrentValues {
    /// Takes a record. Those of a partition must come in order.
    pub(super) fn insert(&mut self, record: &ConsumedRecord) -> anyhow::Result<()> {
        if record.key().is_none() {
            self.keyless += 1;
            return Ok(());
        }

        let last = Last(internal::flattened(record));
        self.bytes += last.kept_bytes();
        let replaced = match self.by_topic.get_mut(record.topic()) {
            Some(records) => records.replace(last),
            None => self.by_topic.entry(record.topic().into()).or_default().replace(last),
        };
        self.bytes -= replaced.as_ref().map_or(0, Last::kept_bytes);

        ensure!(
            self.bytes <= KEPT_BYTES_MAX,
            "--current would keep more than {} of records in memory; narrow it with --key-prefix or --partition",
            units::size_text(KEPT_BYTES_MAX as u64)
        );
        Ok(())
    }

    /// Looks up the topics that have a key in several partitions. Only there the result depends on the topic.
    pub(super) async fn describe_topics(&mut self, client: &Client) -> anyhow::Result<()> {
        let admin = client.admin();
        for (topic, records) in &self.by_topic {
            let mut neighbours = records.iter().zip(records.iter().skip(1));
            if neighbours.any(|(first, second)| first.0.key() == second.0.key()) {
                let described = Staleness::allow(admin.describe_topic(&**topic)).await?;
                let cleanup = described.config.as_ref().map(v1::TopicConfig::cleanup);
                let is_compacted = matches!(cleanup, Some(v1::Cleanup::Compact | v1::Cleanup::Both));
                let partitions = (described.partitions.len() as u32).max(1);
                self.layouts.insert(topic.clone(), Layout { partitions, is_compacted });
            }
        }
        Ok(())
    }

    /// The records of the keys that are not deleted, by topic. They are unpacked one at a time, because together they
    /// would take several times the memory. Call [`Self::describe_topics`] first.
    ///
    /// The filter applies only now. Before, it would hide a key's newer record, and let an outdated one pass as current.
    pub(super) fn finish(self, filter: Option<&Filter>, order: Order) -> impl Iterator<Item = ConsumedRecord> {
        if self.keyless > 0 {
            diagnose(format_args!("notice: --current leaves out {} without a key", count(self.keyless, "record")));
        }

        let layouts = self.layouts;
        let records = self.by_topic.into_iter().flat_map(move |(topic, records)| {
            let layout = layouts.get(&topic).copied().unwrap_or(Layout { partitions: 1, is_compacted: false });
            let (mut values, half_deleted) = values(records, layout.partitions);
            if half_deleted > 0 && layout.is_compacted {
                diagnose(format_args!(
                    "warning: {topic} still stores the value of {} in another partition than the tombstone. Such a key \
                     comes back once compaction has removed its tombstone; `busbar pub {topic} --key KEY --tombstone` \
                     deletes it in all partitions",
                    count(half_deleted, "deleted key")
                ));
            }
            if matches!(order, Order::NewestFirst) {
                values.sort_unstable_by_key(|it| Reverse((it.timestamp_ms(), it.partition(), it.offset())));
            }
            values.into_iter().map(move |record| internal::from_flat(topic.clone(), &record))
        });
        records.filter(move |record| {
            filter.is_none_or(|filter| filter.matches(|name| record.header(name).map(|value| &value[..])))
        })
    }
}

/// The last records of each key, ordered by key.
fn by_key(records: BTreeSet<Last>) -> impl Iterator<Item = Vec<FlatRecord>> {
    let mut records = records.into_iter().map(|last| last.0).peekable();
    std::iter::from_fn(move || {
        let mut of_key = vec![records.next()?];
        while let Some(other) = records.next_if(|next| next.key() == of_key[0].key()) {
            of_key.push(other);
        }
        Some(of_key)
    })
}

/// The values of the keys that are not deleted. Also counts the deleted keys that have a value in another partition.
fn values(records: BTreeSet<Last>, partitions: u32) -> (Vec<FlatRecord>, u64) {
    let mut values = Vec::new();
    let mut half_deleted = 0;
    for mut of_key in by_key(records) {
        match internal::take_value(&mut of_key, partitions) {
            Some(value) => values.push(value),
            None => half_deleted += u64::from(of_key.iter().any(|record| !record.is_null())),
        }
    }
    (values, half_deleted)
}

#[cfg(test)]
mod tests {
    use busbar_proto::{Offset, PartitionId, batch::RecordView};

    use super::*;

    fn record(partition: u32, timestamp_ms: i64, key: &str, value: Option<&str>) -> ConsumedRecord {
        let key = Some(key.to_owned().into());
        let view = RecordView::new(Offset::ZERO, timestamp_ms, key, value.map(|value| value.to_owned().into()));
        internal::from_flat("t".into(), &FlatRecord::new(PartitionId::new(partition), &view))
    }

    #[test]
    fn the_order_decides_within_a_partition_and_the_time_between_partitions() {
        for (order, want) in [(Order::ByKey, "13"), (Order::NewestFirst, "31")] {
            let mut current = CurrentValues::default();
            for (partition, timestamp_ms, key, value) in [
                (0, 9, "a", Some("0")),
                (0, 1, "a", Some("1")),
                (1, 5, "b", Some("2")),
                (0, 6, "b", Some("3")),
                (0, 8, "c", None),
                (1, 7, "c", Some("4")),
            ] {
                current.insert(&record(partition, timestamp_ms, key, value)).unwrap();
            }
            let values = Vec::from_iter(current.finish(None, order).map(|record| record.value()[0]));
            assert_eq!(values, want.as_bytes());
        }
    }

    #[test]
    fn small_records_count_less_than_twice_their_size() {
        let value = "v".repeat(100);
        let mut current = CurrentValues::default();
        for number in 0..2_000 {
            current.insert(&record(3, 1_800_000_000_000, &format!("k{:06}", number % 1_000), Some(&value))).unwrap();
        }
        assert!((107_000..2 * 107_000).contains(&current.bytes), "{}", current.bytes);
    }
}
