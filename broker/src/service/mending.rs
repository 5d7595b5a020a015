//! Damage by the clock: what is known of it is mended with the other replicas' copies, and what nobody reads is gone over
//! now and then, so that it is found while there is an intact copy.
//!
//! What can't be mended is told by topic, partition and offsets, once, and again when it changes. It is never given up: each
//! round asks again.

use std::{collections::BTreeMap, ops::Range, sync::Arc, time::Duration};

use busbar_proto::{GroupId, LogIndex, NodeId};
use busbar_storage::{GroupLog, ReadError};

use super::{broker::Broker, moves::answers, offline::Offsets};

/// How often known damage is looked after.
const MEND_EVERY: Duration = Duration::from_secs(5);
/// Bytes gone over at once.
const SCRUB_STEP: u64 = 4 << 20;
/// A node that has just started has other things to do.
const SCRUB_AFTER: Duration = Duration::from_secs(60);

/// What one pass over all segments found.
#[derive(Debug, Default)]
struct Pass {
    bytes: u64,
    repaired: u64,
    missing: u64,
}

/// Who waits for a leader that can't read some of its log. The same in two rounds running means that nothing moves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Waiting {
    /// Nothing is committed behind this entry.
    Majority(LogIndex),
    /// The group goes on, but without this replica.
    Replica { node: NodeId, has: Option<LogIndex> },
}

impl Broker {
    /// The logs of what runs here.
    fn logs(&self) -> Vec<(GroupId, GroupLog)> {
        let catalog = (GroupId::CATALOG, self.cluster().group().log().clone());
        let hosted = self.local().into_iter().map(|hosted| (hosted.group_id(), hosted.group().log().clone()));
        std::iter::once(catalog).chain(hosted).collect()
    }

    /// A group in the words of whoever reads the node's log.
    pub(super) fn name_of(&self, group: GroupId) -> String {
        let named = self.cluster().read(|catalog| {
            let found = catalog.partition(group)?;
            Some(format!("topic {}, partition {}", catalog.topic_by_id(found.topic)?.name, found.partition))
        });
        named.unwrap_or_else(|| if group == GroupId::CATALOG { "the catalog".into() } else { format!("group {group}") })
    }

    pub(super) async fn keep_mended(self: Arc<Self>) {
        let mut told: BTreeMap<GroupId, Vec<Range<u64>>> = BTreeMap::new();
        let mut standing = BTreeMap::new();
        loop {
            tokio::time::sleep(MEND_EVERY).await;
            for (group, log) in self.logs() {
                mend_known(group, &log).await;
                let missing = log.missing();
                let known = told.get(&group).map_or(&[][..], Vec::as_slice);
                if missing != known {
                    self.tell_missing(group, &log, &missing).await;
                    told.insert(group, missing.clone());
                }
                let waits = self.who_waits(group, &missing).await;
                let waited = std::mem::replace(standing.entry(group).or_default(), waits);
                if waits.is_some() && waits == waited {
                    self.clone().leave_to_others(group);
                }
            }
        }
    }

    /// Who waits in a group that is led here and has entries which nobody has intact. openraft's leader sends entries from far
    /// back to a replica that is behind, and to find where a follower's log parts from its own: what it can't read, and the
    /// others have removed, it would try to send for ever.
    async fn who_waits(&self, group: GroupId, missing: &[Range<u64>]) -> Option<Waiting> {
        let replica = self.replicas.read().get(&group).cloned();
        let replica = replica.filter(|replica| !missing.is_empty() && replica.is_fsynced())?;
        if let Some(applied) = replica.group().stalled_at() {
            return Some(Waiting::Majority(applied));
        }
        let last = replica.group().lags().into_iter().filter(answers).min_by_key(|lag| lag.has)?;
        let purged = replica.group().progress().purged.map(|purged| purged.index);
        let next = last.has.max(purged).map_or(0, |index| index.next().get());
        let needed = missing.iter().filter(|lost| next < lost.end).map(|lost| lost.start.max(next)).min()?;
        // Where all still keep the entry no other leader could do better, and this one at least takes records.
        let can_be_helped = self.is_removed_elsewhere(group, LogIndex::new(needed)).await;
        can_be_helped.then_some(Waiting::Replica { node: last.node, has: last.has })
    }

    fn leave_to_others(self: Arc<Self>, group: GroupId) {
        if self.pauses.lock().take_turn(group, self.clock().now()) {
            self.tasks().spawn("replica that begins later", self.clone().begin_with_others(group));
        }
    }

    async fn tell_missing(&self, group: GroupId, log: &GroupLog, missing: &[Range<u64>]) {
        let name = self.name_of(group);
        for entries in missing {
            let offsets = offsets(log, entries).await;
            tracing::error!(
                %group,
                ?entries,
                "{name}: {offsets} can't be read here, and no replica that answers has an intact copy"
            );
        }
        if missing.is_empty() {
            tracing::info!(%group, "{name}: nothing is missing any more");
        }
    }

    pub(super) async fn keep_scrubbed(self: Arc<Self>) {
        let config = &self.config().scrub;
        let every = Duration::from_millis(config.every_ms.get());
        if every.is_zero() {
            return;
        }
        tokio::time::sleep(every.min(SCRUB_AFTER)).await;
        loop {
            let began = self.clock().now();
            let mut pass = Pass::default();
            for (group, log) in self.logs() {
                if let Err(error) = self.scrub(&log, &mut pass).await {
                    tracing::warn!(%error, "{}: not all of its segments could be gone over", self.name_of(group));
                }
            }
            let Pass { bytes, repaired, missing } = pass;
            let took = self.clock().now().saturating_duration_since(began);
            tracing::info!(bytes, repaired, missing, ?took, "all segments were gone over");
            tokio::time::sleep(every.saturating_sub(took)).await;
        }
    }

    /// Goes over one log's segments, no faster than configured.
    async fn scrub(&self, log: &GroupLog, pass: &mut Pass) -> Result<(), ReadError> {
        let mut at = None;
        loop {
            let began = self.clock().now();
            let scrubbed = log.scrub(at, SCRUB_STEP).await?;
            pass.bytes += scrubbed.bytes;
            for index in scrubbed.damaged {
                match log.repair(index).await {
                    Ok(repaired) => {
                        pass.repaired += repaired.entries;
                        pass.missing += repaired.missing.iter().map(|missing| missing.end - missing.start).sum::<u64>();
                    }
                    // What can't be mended now must not keep the rest from being looked at.
                    Err(error) => tracing::debug!(index, %error, "not mended now"),
                }
            }
            let due = scrubbed.bytes as f64 / self.config().scrub.bytes_per_second.get() as f64;
            let took = self.clock().now().saturating_duration_since(began);
            tokio::time::sleep(Duration::from_secs_f64(due).saturating_sub(took)).await;
            at = match scrubbed.next {
                None => return Ok(()),
                next => next,
            };
        }
    }
}

/// Looks after all damage of a log that is known of.
async fn mend_known(group: GroupId, log: &GroupLog) {
    let damaged = log.damaged().into_iter().map(|damaged| damaged.at.index..damaged.at.index + 1);
    let mut known: Vec<Range<u64>> = damaged.chain(log.missing()).collect();
    known.sort_unstable_by_key(|known| known.start);
    let mut next = 0;
    for known in known {
        next = next.max(known.start);
        while next < known.end {
            let seen_to = match log.repair(next).await {
                Ok(repaired) => repaired.missing.last().map_or(next + repaired.entries, |missing| missing.end),
                Err(error) => {
                    tracing::debug!(%group, index = next, %error, "not mended now");
                    next
                }
            };
            next = seen_to.max(next + 1);
        }
    }
}

/// The offsets of entries that can't be read, as far as their neighbours tell.
async fn offsets(log: &GroupLog, entries: &Range<u64>) -> Offsets {
    let before = match entries.start.checked_sub(1) {
        Some(index) => log.peek(index).await,
        None => None,
    };
    Offsets::between(before.as_ref(), log.peek(entries.end).await.as_ref())
}

#[cfg(test)]
mod tests;
