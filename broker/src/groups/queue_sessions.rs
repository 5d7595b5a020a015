//! What a shard's leader keeps in memory about the workers of its queues. A new leader gives each a full timeout. Pure.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use busbar_machine::group::{GroupShard, queue::Change};
use busbar_proto::GroupName;

/// Beyond this many, a worker gets its record without a promise to the other nodes.
const ISOLATIONS_MAX: usize = 10_000;

#[derive(Debug, Default)]
pub(crate) struct QueueSessions {
    last_seen: BTreeMap<(GroupName, String), Instant>,
    /// For each worker that has a record alone: the node that leased it, its token, and the end of the lease.
    isolations: BTreeMap<(GroupName, u64), ((u64, u64), Instant)>,
}

impl QueueSessions {
    pub(crate) fn touch(&mut self, group: GroupName, id: String, now: Instant) {
        self.last_seen.insert((group, id), now);
    }

    pub(crate) fn last_seen(&self, group: &GroupName, id: &str) -> Option<Instant> {
        self.last_seen.get(&(group.clone(), id.to_owned())).copied()
    }

    /// Returns the changes that remove the silent workers.
    pub(crate) fn expire(&mut self, shard: &GroupShard, now: Instant) -> Vec<Change> {
        self.isolations.retain(|_, (_, until)| *until > now);
        let (before, mut changes) = (std::mem::take(&mut self.last_seen), Vec::new());
        for (name, queue) in shard.groups().filter_map(|(name, group)| Some((name, group.queue()?))) {
            let mut workers = Vec::new();
            for (id, (epoch, worker)) in queue.workers() {
                let key = (name.clone(), id.clone());
                let last_seen = before.get(&key).copied().unwrap_or(now);
                if last_seen + Duration::from_millis(worker.session_timeout_ms) <= now {
                    workers.push((id.clone(), *epoch));
                }
                self.last_seen.insert(key, last_seen);
            }
            changes.extend((!workers.is_empty()).then(|| Change::Leave { group: name.clone(), workers }));
        }
        changes
    }

    /// Lets one node at a time give a worker a record alone, because a crash would otherwise count against the records of
    /// both. `by` is a node and a token. An `until` of `now` ends that isolation.
    pub(crate) fn isolate(&mut self, worker: (GroupName, u64), by: (u64, u64), now: Instant, until: Instant) -> bool {
        let holder = self.isolations.get(&worker).filter(|(_, until)| *until > now).map(|(holder, _)| *holder);
        let is_allowed = holder.is_none_or(|holder| holder == by || (holder.0 == by.0 && until > now));
        if is_allowed && (self.isolations.len() < ISOLATIONS_MAX || holder.is_some()) {
            self.isolations.insert(worker, (by, until));
        }
        is_allowed
    }
}
