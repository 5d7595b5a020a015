//! Retention by age for partitions whose log time is in the future, because a leader's clock was ahead.
//!
//! Each replica keeps [`TimeMarks`] for such a log, in the state store under `"tm" group(8, big-endian)`. Lost marks
//! only delay the expiry.

use std::{collections::BTreeMap, sync::Arc};

use busbar_machine::retention::TimeMarks;
use busbar_proto::{GroupId, Offset};
use parking_lot::Mutex;

use crate::{cluster::LocalNode, env::clock::FUTURE_MS, partition::Replica};

/// The marks of all local replicas that need them.
pub(super) struct FutureTimes {
    node: Arc<LocalNode>,
    marks: Mutex<BTreeMap<GroupId, TimeMarks>>,
}

fn key(group: u64) -> Vec<u8> {
    [&b"tm"[..], &group.to_be_bytes()].concat()
}

impl FutureTimes {
    pub(super) fn load(node: Arc<LocalNode>) -> Self {
        let decode = |(key, value): (Vec<u8>, Vec<u8>)| {
            Some((GroupId::new(u64::from_be_bytes(*key.last_chunk()?)), TimeMarks::decode(&value)))
        };
        let stored = node.store.scan(key(0)..=key(u64::MAX)).unwrap_or_default();
        Self { marks: Mutex::new(stored.into_iter().filter_map(decode).collect()), node }
    }

    /// Notes how far each such log has grown, and drops the marks of all other logs.
    pub(super) async fn update(&self) {
        let changed = self.note();
        if changed.is_empty() {
            return;
        }
        let store = self.node.store.clone();
        let save = move || {
            changed.into_iter().try_for_each(|(group, marks)| match marks {
                Some(marks) => store.put(&key(group.get()), &marks.encode()),
                None => store.delete_range(key(group.get())..=key(group.get())),
            })
        };
        if let Ok(Err(error)) = self.node.tasks.spawn_blocking(save).await {
            tracing::debug!(%error, "can't save the ages of records with a future log time");
        }
    }

    /// Updates the marks in memory, and returns those that changed or were dropped.
    fn note(&self) -> Vec<(GroupId, Option<TimeMarks>)> {
        let (mut all, mut changed) = (self.marks.lock(), Vec::new());
        for replica in self.node.replicas.partitions() {
            let (group, bounds) = (replica.group_id(), replica.bounds());
            let now_ms = self.node.clock.unix_ms(); // read after the bounds, so that no record is younger
            let ahead_ms = replica.group().shared().read().log_time_ms().saturating_sub(now_ms);
            let Some(keep_ms) = replica.config().retention_ms.filter(|_| ahead_ms > FUTURE_MS) else {
                // A replica that is still replaying its log may not have reached that time yet.
                if bounds.1 >= all.get(&group).and_then(|marks| marks.expired_below(i64::MAX)).unwrap_or_default() {
                    changed.extend(all.remove(&group).map(|_| (group, None)));
                }
                continue;
            };
            let marks = all.entry(group).or_insert_with(|| {
                let partition = self.node.display_name(group);
                tracing::warn!(partition, ahead_ms, "the log's time is ahead of the clock: records age from now on");
                TimeMarks::default()
            });
            if marks.note(bounds, now_ms, keep_ms) {
                changed.push((group, Some(marks.clone())));
            }
        }
        let is_gone = |group: &GroupId| self.node.engine.find(busbar_storage::GroupId(group.get())).is_none();
        let gone: Vec<GroupId> = all.keys().copied().filter(is_gone).collect();
        changed.extend(gone.into_iter().filter_map(|group| all.remove(&group).map(|_| (group, None))));
        changed
    }

    /// The offset below which the marks show that all records were appended before `before_ms`. Marks count only once
    /// no record with a plausible time of its own is left.
    pub(super) async fn start_by_age(&self, replica: &Replica, before_ms: i64) -> Option<Offset> {
        let start = self.marks.lock().get(&replica.group_id())?.expired_below(before_ms)?;
        let (log_start, end) = replica.bounds();
        let oldest_ms = replica.retention().oldest_time_ms().await?;
        let is_future = oldest_ms.saturating_sub(self.node.clock.unix_ms()) > FUTURE_MS;
        (is_future && start > log_start && start <= end).then_some(start)
    }
}
