//! Retention by age for partitions whose log time is in the future, because a leader's clock was ahead.
//!
//! Such records would expire too late by their own times. So each replica keeps [`TimeMarks`]: notes of how far the log
//! reached at which time of the local clock. The marks are in the state store under `"tm" group(8)`, followed in a
//! shared group by `partition(4)`, both big-endian. Lost marks only delay the expiry.

use std::{collections::BTreeMap, sync::Arc};

use busbar_machine::{partition::Slot, retention::TimeMarks};
use busbar_proto::{GroupId, Offset, PartitionId};
use parking_lot::Mutex;

use crate::{cluster::LocalNode, env::clock::FUTURE_MS, partition::Replica};

/// The marks of all local replicas that need them.
pub(super) struct FutureTimes {
    node: Arc<LocalNode>,
    marks: Mutex<BTreeMap<Place, TimeMarks>>,
}

/// A partition, by its group.
type Place = (GroupId, Slot);

fn key((group, slot): Place) -> Vec<u8> {
    let partition = slot.into_iter().flat_map(|partition| partition.get().to_be_bytes());
    b"tm".iter().copied().chain(group.get().to_be_bytes()).chain(partition).collect()
}

fn place_of(key: &[u8]) -> Option<Place> {
    let (group, partition) = key.strip_prefix(b"tm")?.split_first_chunk()?;
    let slot = partition.first_chunk().map(|bytes| PartitionId::new(u32::from_be_bytes(*bytes)));
    Some((GroupId::new(u64::from_be_bytes(*group)), slot))
}

impl FutureTimes {
    pub(super) fn load(node: Arc<LocalNode>) -> Self {
        let decode = |(key, value): (Vec<u8>, Vec<u8>)| Some((place_of(&key)?, TimeMarks::decode(&value)));
        let all = key((GroupId::new(0), None))..=key((GroupId::new(u64::MAX), None));
        let stored = node.store.scan(all).unwrap_or_default();
        Self { marks: Mutex::new(stored.into_iter().filter_map(decode).collect()), node }
    }

    /// Notes how far each log with a future time has grown, and drops the marks of all other logs.
    pub(super) async fn update(&self) {
        let changed = self.note();
        if changed.is_empty() {
            return;
        }

        let store = self.node.store.clone();
        let save = move || {
            changed.into_iter().try_for_each(|(place, marks)| match marks {
                Some(marks) => store.put(&key(place), &marks.encode()),
                None => store.delete_range(key(place)..=key(place)),
            })
        };
        if let Ok(Err(error)) = self.node.tasks.spawn_blocking(save).await {
            tracing::debug!(%error, "can't save the ages of records with a future log time");
        }
    }

    /// Updates the marks in memory. Returns the changes to store, with `None` for marks that were dropped.
    fn note(&self) -> Vec<(Place, Option<TimeMarks>)> {
        let mut all = self.marks.lock();
        let mut changed = Vec::new();
        for replica in self.node.replicas.partitions() {
            let place = (replica.group_id(), replica.slot());
            let (log_start, high_watermark) = replica.bounds();
            let now_ms = self.node.clock.unix_ms(); // read after the bounds, so that no record is younger
            let ahead_ms = replica.read_state(|state| state.log_time_ms()).saturating_sub(now_ms);

            // Only a log with a future time and with retention by age needs marks.
            let config = (ahead_ms > FUTURE_MS).then(|| replica.config());
            let keep_ms = config.and_then(|config| config.retention_ms.or(config.retention_min_age_ms));
            let Some(keep_ms) = keep_ms else {
                // Drop its old marks, unless the replica is still replaying and may yet reach the future time.
                let Some(marks) = all.get(&place) else { continue };
                let newest_mark = marks.expired_below(i64::MAX).unwrap_or_default();
                let is_replaying = high_watermark < newest_mark;
                if !is_replaying {
                    all.remove(&place);
                    changed.push((place, None));
                }
                continue;
            };

            let marks = all.entry(place).or_insert_with(|| {
                let partition = self.node.display_name(place.0);
                tracing::warn!(partition, ahead_ms, "the log's time is ahead of the clock: records age from now on");
                TimeMarks::default()
            });
            let has_changed = marks.note((log_start, high_watermark), now_ms, keep_ms);
            if has_changed {
                changed.push((place, Some(marks.clone())));
            }
        }

        let is_gone = |(group, _): &Place| self.node.engine.find(busbar_storage::GroupId(group.get())).is_none();
        let gone: Vec<Place> = all.keys().copied().filter(is_gone).collect();
        for place in gone {
            all.remove(&place);
            changed.push((place, None));
        }
        changed
    }

    /// The offset below which the marks show that all records were appended before `before_ms`. Marks count only once
    /// no record with a plausible time of its own is left.
    ///
    /// A *log time* is the append time that a leader has stamped. Retention uses the higher of this result and the
    /// start that those times give.
    pub(super) async fn start_by_age(&self, replica: &Replica, before_ms: i64) -> Option<Offset> {
        let start = self.marks.lock().get(&(replica.group_id(), replica.slot()))?.expired_below(before_ms)?;
        let (log_start, end) = replica.bounds();
        let oldest_ms = replica.log().oldest_time_ms().await?;
        let is_future = oldest_ms.saturating_sub(self.node.clock.unix_ms()) > FUTURE_MS;
        (is_future && start > log_start && start <= end).then_some(start)
    }
}
