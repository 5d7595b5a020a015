//! Periodic repair of known damage with copies from other replicas.
//!
//! Entries that can't be repaired are logged with topic, partition and offsets, once and again when they change. Every
//! round retries them.

use std::{collections::BTreeMap, ops::Range, sync::Arc, time::Duration};

use busbar_proto::{GroupId, LogIndex, NodeId, PartitionId};
use busbar_storage::GroupLog;

use super::{
    offset_range::{NEIGHBOURS_MAX, Offsets, SharedOffsets},
    rebuild, rebuilt_store,
    supervisor::Supervisor,
};
use crate::{cluster::LocalNode, controller::placement::lag::is_responsive, raft::recovery::sections::offsets_in};

/// Time between two repair rounds.
const REPAIR_INTERVAL: Duration = Duration::from_secs(5);

/// What is waiting for a leader that can't read part of its log. The same value in two consecutive rounds means that
/// there is no progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stall {
    /// Nothing after this entry is committed.
    Quorum(LogIndex),
    /// The group makes progress, but this replica does not.
    Replica { node: NodeId, matched: Option<LogIndex> },
}

/// Repairs known damage and reports entries that no replica can supply.
pub(crate) struct RepairController {
    node: Arc<LocalNode>,
    supervisor: Arc<Supervisor>,
}

impl RepairController {
    pub(crate) fn new(node: Arc<LocalNode>, supervisor: Arc<Supervisor>) -> Self {
        Self { node, supervisor }
    }

    pub(crate) async fn run(self) {
        let mut logged: BTreeMap<GroupId, Vec<Range<u64>>> = BTreeMap::new();
        let mut stalls = BTreeMap::new();
        loop {
            tokio::time::sleep(REPAIR_INTERVAL).await;
            rebuilt_store::complete(&self.node).await;
            for (group, log) in open_logs(&self.node) {
                repair_known(group, &log).await;
                let missing = log.missing();
                let known = logged.get(&group).map_or(&[][..], Vec::as_slice);
                if missing != known {
                    self.log_missing(group, &log, &missing).await;
                    logged.insert(group, missing.clone());
                }

                let stall = self.find_stall(group, &missing).await;
                let previous = std::mem::replace(stalls.entry(group).or_default(), stall);
                if stall.is_some() && stall == previous {
                    self.supervisor.request_step_down(group);
                }
            }
        }
    }

    /// Finds a stall in a group that this node leads and that has unreadable entries.
    ///
    /// openraft's leader sends old entries to a lagging replica, and to find where a follower's log diverges. If it
    /// can't read them and the others have purged them, it retries forever.
    ///
    /// The cure is a step-down, in which this replica adopts one peer's log start and so drops the damage. One peer is
    /// enough only with fsync: otherwise a quorum can still lose entries that this peer has purged.
    async fn find_stall(&self, group: GroupId, missing: &[Range<u64>]) -> Option<Stall> {
        let replica = self.node.replicas.get(group)?;
        if missing.is_empty() || !replica.is_fsynced() {
            return None;
        }
        if let Some(applied) = replica.group().stalled_at() {
            return Some(Stall::Quorum(applied));
        }

        // The slowest responding follower is sent the first entry that it lacks and that this log has not purged.
        let slowest = replica.group().lags().into_iter().filter(is_responsive).min_by_key(|lag| lag.matched)?;
        let first_lacking = slowest.matched.map_or(0, |matched| matched.next().get());
        let first_in_log = replica.group().progress().purged.map_or(0, |purged| purged.index.next().get());
        let next_to_send = first_lacking.max(first_in_log);

        let missing_ahead = missing.iter().filter(|lost| next_to_send < lost.end);
        let blocking_entry = missing_ahead.map(|lost| lost.start.max(next_to_send)).min()?;

        // If no replica has purged the entry, no other leader could do better, and this one still accepts records.
        let is_purged = rebuild::is_purged_elsewhere(&self.node, group, LogIndex::new(blocking_entry)).await;
        is_purged.then_some(Stall::Replica { node: slowest.node, matched: slowest.matched })
    }

    async fn log_missing(&self, group: GroupId, log: &GroupLog, missing: &[Range<u64>]) {
        let name = self.node.display_name(group);
        let shared = self.node.catalog.read(|catalog| {
            catalog
                .placement()
                .set(group)
                .filter(|found| found.is_shared())
                .map(|found| found.members().collect::<Vec<_>>())
        });

        for entries in missing {
            let offsets = match &shared {
                Some(partitions) => shared_offsets(log, entries, partitions).await.to_string(),
                None => offsets(log, entries).await.to_string(),
            };
            tracing::error!(
                %group,
                ?entries,
                "{name}: {offsets} can't be read on this node, and no reachable replica has an intact copy"
            );
        }
        if missing.is_empty() {
            tracing::info!(%group, "{name}: all entries are readable again");
        }
    }
}

/// The logs of the catalog and of all open replicas.
pub(crate) fn open_logs(local: &LocalNode) -> Vec<(GroupId, GroupLog)> {
    let catalog = (GroupId::CATALOG, local.catalog.group().log().clone());
    let replicas = local.replicas.all().into_iter().map(|replica| (replica.group_id(), replica.group().log().clone()));
    std::iter::once(catalog).chain(replicas).collect()
}

/// Repairs all known damage in a log.
async fn repair_known(group: GroupId, log: &GroupLog) {
    let damaged = log.damaged().into_iter().map(|damaged| damaged.at.index..damaged.at.index + 1);
    let mut known: Vec<Range<u64>> = damaged.chain(log.missing()).collect();
    known.sort_unstable_by_key(|known| known.start);

    // One repair may cover many entries, even of later ranges. `next` skips those, and always advances by at least one.
    let mut next = 0;
    for entries in known {
        next = next.max(entries.start);
        while next < entries.end {
            let checked_to = match log.repair(next).await {
                Ok(repaired) => repaired.missing.last().map_or(next + repaired.entries, |missing| missing.end),
                Err(error) => {
                    tracing::debug!(%group, index = next, %error, "repair failed");
                    next
                }
            };
            next = checked_to.max(next + 1);
        }
    }
}

/// The offsets of unreadable entries, as far as the neighbouring entries show them.
async fn offsets(log: &GroupLog, entries: &Range<u64>) -> Offsets {
    let before = match entries.start.checked_sub(1) {
        Some(index) => log.peek(index).await,
        None => None,
    };
    Offsets::between(before.as_ref(), log.peek(entries.end).await.as_ref())
}

/// Like [`offsets`], for each partition of a shared Raft group.
async fn shared_offsets(log: &GroupLog, entries: &Range<u64>, partitions: &[PartitionId]) -> SharedOffsets {
    let mut found = SharedOffsets::new(partitions.iter().copied());
    let state = log.state();
    for index in (state.first.unwrap_or(0)..entries.start).rev().take(NEIGHBOURS_MAX) {
        if log.peek(index).await.is_some_and(|entry| !found.note_before(offsets_in(&entry))) {
            break;
        }
    }

    for index in (entries.end..state.last.map_or(0, |last| last.index + 1)).take(NEIGHBOURS_MAX) {
        if log.peek(index).await.is_some_and(|entry| !found.note_after(offsets_in(&entry))) {
            break;
        }
    }
    found
}
