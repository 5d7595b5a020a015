//! Purges the trash: when a topic's time is over, and earlier where live data needs its room.
//!
//! | cause | who sees it | what goes |
//! |---|---|---|
//! | the time is over | the catalog's leader | that topic |
//! | the limits on topics, partitions, replicas and configs | the catalog's leader | the oldest |
//! | a drain can't move it, or has waited only for trash | the catalog's leader | all on that node |
//! | a disk fills | that node | the oldest with a replica there |
//! | a shard is full | its leader | the oldest with offsets there |
//! | a transaction can't end | its coordinator | that topic |

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use busbar_machine::catalog::{Catalog, PlacedSet, Trashed};
use busbar_proto::{GroupId, NodeId, TopicId};
use futures::{FutureExt as _, StreamExt as _, stream};

use super::{Purge, family_of};
use crate::{
    cluster::{LocalNode, floor, trash::PurgeCause},
    controller::remote::deleted_topics::has_expired,
    service::audit::Audit,
};

const TICK: Duration = Duration::from_millis(500);
/// The purges in flight.
const PURGES_MAX: usize = 16;
/// How long a drain may go on with nothing but trash to move.
const DRAIN_WAIT: Duration = Duration::from_secs(30);
/// How long an expiry waits for the leaders of a dead-letter topic, as after a restart, before it sets that aside.
const LEADERS_WAIT: Duration = Duration::from_secs(30);
/// How long the node may take to remove purged replicas. Until then the free space says nothing.
const REMOVAL_WAIT: Duration = Duration::from_secs(10);
/// How long after a deletion its last upload may still run, which needs the replicas.
const UPLOAD_WAIT_MS: u64 = 15_000;
/// The trash leaves a tenth of a disk free, but no more than this.
const FREE_BYTES_MAX: u64 = 10 << 30;

/// Deletions, each with the cause of its purge.
type Due = BTreeMap<TopicId, PurgeCause>;

/// Runs on every node.
pub(in crate::service) struct Sweeper {
    node: Arc<LocalNode>,
    audit: Arc<Audit>,
    /// Since when each draining node has had only trash.
    drains: BTreeMap<NodeId, Instant>,
    /// Since when each deletion has been due.
    due_since: BTreeMap<TopicId, Instant>,
    /// This node's Raft groups that were purged for its disk, and until when their removal is awaited.
    freeing: Option<(Vec<GroupId>, Instant)>,
}

impl Sweeper {
    pub(in crate::service) fn new(node: Arc<LocalNode>, audit: Arc<Audit>) -> Self {
        Self { node, audit, drains: BTreeMap::new(), due_since: BTreeMap::new(), freeing: None }
    }

    /// Runs until the node stops. What fails is found again later.
    pub(in crate::service) async fn run(mut self) {
        floor::wait_reached(&self.node).await;
        loop {
            tokio::time::sleep(TICK).await;
            let awaited = self.node.catalog.trash.take_awaited();
            if self.node.catalog.read(|catalog| catalog.topics().trash().is_empty()) {
                self.drains.clear();
                self.due_since.clear();
                continue;
            }

            let due = self.find_due(awaited).await;
            let now = self.node.clock.now();
            self.due_since.retain(|id, _| due.contains_key(id));
            let mut purges = Vec::new();
            for (id, cause) in due {
                let due_since = *self.due_since.entry(id).or_insert(now);
                let may_wait = cause == PurgeCause::Expiry && now < due_since + LEADERS_WAIT;
                purges.push(purge(self.node.clone(), self.audit.clone(), id, cause, may_wait).boxed());
            }
            stream::iter(purges).buffer_unordered(PURGES_MAX).collect::<()>().boxed().await;
        }
    }

    async fn find_due(&mut self, awaited: BTreeSet<TopicId>) -> Due {
        let node = self.node.clone();
        let mut due = Due::new();
        let mut add = |ids: Vec<TopicId>, cause| due.extend(ids.into_iter().map(|id| (id, cause)));

        add(self.filling_disk().await, PurgeCause::Disk);
        add(filling_shards(&node), PurgeCause::Limit);
        add(node.catalog.read(|catalog| roots_of(catalog, awaited)), PurgeCause::Transaction);
        if node.catalog.group().leadership().is_self {
            node.catalog.read(|catalog| {
                add(catalog.trash_beyond_limits(node.config.limits.replicas_max), PurgeCause::Limit);
                add(self.holding_up_drains(catalog), PurgeCause::Drain);
                let expired = catalog.topics().deletions().into_iter().filter(|it| has_expired(&node, it.deleted_ms));
                add(expired.map(|it| it.topic.id).collect(), PurgeCause::Expiry);
            });
        }
        due
    }

    /// The deletions with a replica that a draining node can't give up, or that are all that it has left.
    fn holding_up_drains(&mut self, catalog: &Catalog) -> Vec<TopicId> {
        let now = self.node.clock.now();
        let before = std::mem::take(&mut self.drains);
        let mut topics = BTreeSet::new();
        for node in catalog.nodes().iter().filter(|node| node.draining).map(|node| node.id) {
            let sets = catalog.placement().sets_on(node);
            let (trashed, live): (Vec<&PlacedSet>, Vec<&PlacedSet>) =
                sets.partition(|it| catalog.is_in_trash(it.group));
            let since = before.get(&node).copied().filter(|_| live.is_empty()).unwrap_or(now);
            self.drains.insert(node, since);

            let is_overdue = now >= since + DRAIN_WAIT;
            topics.extend(trashed.iter().filter(|set| is_overdue || set.target().contains(&node)).map(|set| set.topic));
        }
        roots_of(catalog, topics)
    }

    /// The oldest deletions whose replicas on this node make up what its disk lacks.
    async fn filling_disk(&mut self) -> Vec<TopicId> {
        let node = self.node.clone();
        if let Some((groups, until)) = self.freeing.take() {
            let is_there = |group: &GroupId| node.engine.find(busbar_storage::GroupId(group.get())).is_some();
            if node.clock.now() < until && groups.iter().any(is_there) {
                self.freeing = Some((groups, until));
            }
            return Vec::new();
        }

        let total = node.files.total_bytes(&node.config.node.data_dir).unwrap_or(0);
        let wanted = wanted_free_bytes(total, node.config.log.reserve_disk_bytes.get());
        let lacking = wanted.saturating_sub(node.engine.free_disk_bytes());
        if lacking == 0 {
            return Vec::new();
        }

        // The first look at a log's size reads its directory.
        let local = node.clone();
        let Ok(sizes) = node.tasks.spawn_blocking(move || local_sizes(&local)).await else { return Vec::new() };
        let mut purged = node.catalog.read(|catalog| oldest(catalog, sizes, lacking));
        purged.retain(|id| !may_be_uploading(&node, *id));
        let is_purged = |it: &&Trashed| purged.contains(&it.deleted_with);
        let groups = node.catalog.read(|catalog| {
            catalog.topics().trash().values().filter(is_purged).flat_map(|it| it.topic.groups()).collect::<Vec<_>>()
        });
        self.freeing = Some((groups, node.clock.now() + REMOVAL_WAIT));
        purged
    }
}

/// The free space that the trash must leave. Publishes are refused only below `reserve`, so there is time to purge.
fn wanted_free_bytes(total: u64, reserve: u64) -> u64 {
    (total / 10).min(FREE_BYTES_MAX).max(reserve.saturating_mul(2))
}

/// The size of each replica in the trash on this node, with its topic.
fn local_sizes(node: &LocalNode) -> Vec<(TopicId, u64)> {
    let mut sets = node.replicas.sets();
    node.catalog.read(|catalog| sets.retain(|set| catalog.is_in_trash(set.group_id())));
    sets.iter().map(|set| (set.topic(), set.group().log().size_bytes() + set.key_index_bytes())).collect()
}

/// The oldest deletions whose hidden offsets make up what the shards of this leader lack.
fn filling_shards(node: &LocalNode) -> Vec<TopicId> {
    let mut purged = Vec::new();
    for shard in node.replicas.shards().iter().filter(|shard| shard.require_leading().is_ok()) {
        node.catalog.read(|catalog| {
            let machine = shard.read();
            let sizes = machine.hidden_topics().iter().map(|(id, topic)| (*id, topic.bytes));
            // The shard is about to drop the offsets in topics that are purged already.
            let (trashed, gone): (Vec<_>, Vec<_>) =
                sizes.partition(|(id, _)| catalog.topics().trash().contains_key(id));
            let lacking = machine.hidden_excess().saturating_sub(gone.iter().map(|(_, bytes)| bytes).sum());
            purged.extend(oldest(catalog, trashed, lacking));
        });
    }
    purged
}

/// The oldest deletions among those of the topics in `sizes`, as many as make up `lacking`.
fn oldest(catalog: &Catalog, sizes: Vec<(TopicId, u64)>, mut lacking: u64) -> Vec<TopicId> {
    let mut by_age = BTreeMap::<(u64, TopicId), u64>::new();
    for (id, bytes) in sizes {
        if let Some(trashed) = catalog.topics().trash().get(&id) {
            *by_age.entry((trashed.version, trashed.deleted_with)).or_default() += bytes;
        }
    }

    let mut chosen = Vec::new();
    for ((_, id), bytes) in by_age {
        if lacking == 0 {
            break;
        }
        chosen.push(id);
        lacking = lacking.saturating_sub(bytes);
    }
    chosen
}

/// The deletions of those `topics` that are in the trash.
fn roots_of(catalog: &Catalog, topics: BTreeSet<TopicId>) -> Vec<TopicId> {
    topics.iter().filter_map(|id| catalog.topics().trash().get(id)).map(|trashed| trashed.deleted_with).collect()
}

/// Whether the request that has deleted a topic may still be uploading it. After a purge the bucket is its only copy.
fn may_be_uploading(node: &LocalNode, id: TopicId) -> bool {
    let now_ms = node.clock.unix_ms();
    node.catalog.read(|catalog| {
        let restorable = catalog.deleted_topics().restorable();
        catalog.topics().deleted_with(id).iter().any(|trashed| {
            // The time of the deletion may be from a clock that is ahead.
            let is_recent = now_ms.abs_diff(trashed.deleted_ms) < UPLOAD_WAIT_MS;
            is_recent && restorable.get(&trashed.topic.id).is_some_and(|topic| !topic.is_uploaded)
        })
    })
}

async fn purge(node: Arc<LocalNode>, audit: Arc<Audit>, id: TopicId, cause: PurgeCause, may_wait: bool) {
    if cause != PurgeCause::Expiry && may_be_uploading(&node, id) {
        return;
    }

    let family = family_of(&node, id);
    // The topic may have been undeleted and deleted again while this purge waited for its turn.
    let is_due = |first: &&Trashed| cause != PurgeCause::Expiry || has_expired(&node, first.deleted_ms);
    let Some(topic) = family.first().filter(is_due).map(|first| first.topic.name.to_string()) else { return };
    let planned = Purge::plan(&node, family).await;
    if planned.is_in_doubt && may_wait {
        return;
    }
    let is_own = match planned.propose(&node).await {
        Ok(is_own) => is_own,
        Err(refusal) => {
            tracing::debug!(topic, %refusal, "a deleted topic stays in the trash until the next check");
            return;
        }
    };
    if !is_own {
        return;
    }

    drop(planned.report(&node, is_own));
    node.catalog.trash.count_purge(cause);
    audit.own_change("topic.purge", &topic, cause.text());
    if cause != PurgeCause::Expiry {
        let has_backup = node.catalog.read(|catalog| catalog.deleted_topics().restorable().contains_key(&id));
        tracing::warn!(topic, cause = cause.text(), has_backup, "a deleted topic is purged before its time is over");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_trash_gives_way_well_before_publishes_are_refused() {
        const GIB: u64 = 1 << 30;
        for (total, want) in [(0, GIB / 2), (GIB, GIB / 2), (50 * GIB, 5 * GIB), (4_000 * GIB, 10 * GIB)] {
            assert_eq!(wanted_free_bytes(total, GIB / 4), want, "{total}");
        }
    }
}
