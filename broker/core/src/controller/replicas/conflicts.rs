//! Handles replicas whose history is in conflict with their leader's ([`crate::raft::recovery::conflict`]).
//!
//! A conflict is *certain* if the replica's own entries are known to be committed.
//!
//! ```text
//!   stop the replica ─▶ find the first difference ─▶ archive from there ─▶ wait for the operator ─▶ remove the replica
//! ```
//! The group is reserved all that time, so the reconciler neither reopens nor deletes it. Afterwards the replica is
//! copied from the leader. If only blank and membership entries differ, there is nothing to archive or to decide. Entries
//! that are not known to be committed are archived, and the replica then reopens with its log.
//!
//! The catalog can't be replaced under a running node, and the meaning of all other logs depends on it. So a node with
//! a conflict there reports its partitions' differences and exits, with its data directory as it is.
//!
//! Invariant: a replica is removed only when its own entries are durable in an archive and a leader is running.

use std::{io, sync::Arc, time::Duration};

use busbar_proto::{GroupId, NodeId};
use busbar_storage::GroupLog;
use futures::{StreamExt as _, stream};
use tokio::sync::Semaphore;

use super::removal::remove_replica;
use crate::{
    cluster::LocalNode,
    raft::recovery::{
        conflict::{
            Conflict,
            archive::{self, Archive, Description, OwnRecords},
            search::{Difference, Search},
        },
        sections,
    },
};

/// The interval between two attempts of a step, or two checks of a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How many logs are compared or copied at once.
const CONCURRENT_LOGS: usize = 4;
/// How long a node with a conflict in the catalog compares its partitions before it exits.
const REPORT_TIMEOUT: Duration = Duration::from_secs(20);

/// Takes each conflict from its detection to its resolution.
pub(crate) struct ConflictController {
    node: Arc<LocalNode>,
    slots: Semaphore,
}

impl ConflictController {
    /// Resumes the conflicts of earlier runs and waits for new ones. Call it before any replica is opened.
    pub(crate) fn start(node: Arc<LocalNode>) {
        let this = Arc::new(Self { node, slots: Semaphore::new(CONCURRENT_LOGS) });
        for archive in Archive::unresolved(&this.node.files, &this.node.config.node.data_dir) {
            let group = GroupId::new(archive.description.group);
            if this.node.replicas.reserve(group) {
                this.node.registry.conflicts().insert(group);
                let is_certain = archive.description.certain;
                this.node.tasks.spawn("resolve conflict", this.clone().resolve(group, Some(archive), is_certain));
            }
        }
        this.node.tasks.spawn("conflicts", this.clone().run());
    }

    async fn run(self: Arc<Self>) {
        loop {
            match self.node.registry.conflicts().next().await {
                (GroupId::CATALOG, conflict) => return self.exit(conflict).await,
                (group, conflict) => self.node.tasks.spawn("new conflict", self.clone().handle(group, conflict)),
            }
        }
    }

    async fn handle(self: Arc<Self>, group: GroupId, conflict: Conflict) {
        while !self.node.replicas.reserve(group) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }

        if let Some(replica) = self.node.replicas.remove(group) {
            replica.group().trigger_election(&self.node.links);
            let checkpoint = false;
            replica.stop(checkpoint).await;
            self.node.leaders.request_report();
        }

        let unix_ms = self.node.clock.unix_ms();
        let archive = self.retry(group, "be compared with it", || self.create_archive(group, conflict, unix_ms)).await;
        self.resolve(group, archive, conflict.is_certain).await;
    }

    /// Describes the conflict on disk. `None` if the replica has no data that the leader lacks.
    async fn create_archive(&self, group: GroupId, conflict: Conflict, unix_ms: i64) -> io::Result<Option<Archive>> {
        let Some(log) = self.log(group) else { return Ok(None) };
        let (leader, difference) = self.find_difference(group, &log, conflict).await?;
        let Some(difference) = difference else { return Ok(None) };
        if !archive::read_contents(&log, difference.first_index).await?.has_data {
            return Ok(None);
        }

        let description = self.describe(&log, leader, difference, conflict.is_certain).await?;
        let files = self.node.files.clone();
        let data = self.node.config.node.data_dir.clone();
        self.node.tasks.spawn_blocking(move || Archive::create(files, &data, description, unix_ms)).await?.map(Some)
    }

    /// The leader, and where its log begins to differ from `log`; `None` if the logs don't differ.
    async fn find_difference(
        &self,
        group: GroupId,
        log: &GroupLog,
        conflict: Conflict,
    ) -> io::Result<(NodeId, Option<Difference>)> {
        let error = match self.search(log, conflict.leader, Some(conflict.index)).await {
            Ok(difference) => return Ok((conflict.leader, difference)),
            Err(error) => error,
        };

        // The leader that revealed the conflict may be gone, and the group may need this replica to elect another. So
        // an uncertain conflict does not wait: all uncommitted entries count as different.
        if !conflict.is_certain {
            let first_uncommitted = log.read_committed().map_or(0, |at| at.index + 1);
            let difference = Difference::starting_at(log, first_uncommitted.min(conflict.index)).await?;
            return Ok((conflict.leader, Some(difference)));
        }

        // A certain conflict is compared with the current leader instead.
        let Some((leader, _)) = self.node.leaders.leader(group) else { return Err(error) };
        if leader == self.node.id() {
            return Err(error);
        }
        Ok((leader, self.search(log, leader, Some(conflict.index)).await?))
    }

    /// Names the topic, the partitions and the offsets of a difference.
    async fn describe(&self, log: &GroupLog, leader: NodeId, at: Difference, certain: bool) -> io::Result<Description> {
        let group = log.id().0;
        let Difference { first_index, first_offset, end_offset } = at;
        let named = self.node.catalog.read(|catalog| {
            let found = catalog.placement().set(GroupId::new(group))?;
            Some((catalog.topics().stored_by_id(found.topic)?.name.to_string(), found.members().collect::<Vec<_>>()))
        });
        let (topic, members) = named.unwrap_or_default();

        let mut shared = Vec::new();
        if members.len() > 1 {
            let offsets = sections::offsets_from(log, first_index).await?;
            shared.extend(members.iter().map(|partition| {
                let own = offsets.get(partition).cloned().unwrap_or_default();
                OwnRecords { partition: partition.get(), first_offset: own.start, end_offset: own.end }
            }));
        }

        let sole = OwnRecords { partition: members.first().map_or(0, |first| first.get()), first_offset, end_offset };
        let OwnRecords { partition, first_offset, end_offset } = shared.first().copied().unwrap_or(sole);
        let leader = leader.get();
        Ok(Description { group, topic, partition, leader, first_index, first_offset, end_offset, certain, shared })
    }

    /// Fills the archive and releases the group. In a certain conflict, first waits for the operator's consent (if
    /// there is an archive) and for a running leader, and removes the replica.
    async fn resolve(self: Arc<Self>, group: GroupId, archive: Option<Archive>, is_certain: bool) {
        let conflicts = self.node.registry.conflicts();
        if let Some(archive) = &archive {
            if let Some(log) = self.log(group) {
                self.retry(group, "be archived", || archive.copy_from(&log, &self.node.tasks)).await;
            }
            log_conflict(archive);
            if is_certain {
                // Waits for the operator's consent. If the partition leaves this node, the next wait checks that again.
                self.wait_while_assigned(group, || archive.may_resolve()).await;
            }
        }

        // This node refuses and counts the leader's requests to a group in conflict. A rising count shows that a leader
        // runs, from which the replica can be copied.
        let refusals = conflicts.refusals(group);
        if is_certain && self.wait_while_assigned(group, || conflicts.refusals(group) > refusals).await {
            let name = self.node.display_name(group);
            tracing::warn!(%group, "{name}: replacing the replica on this node with a copy of the leader's history");
            let keep_tombstone = true;
            while !remove_replica(&self.node, group, keep_tombstone).await {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }

        if let Some(archive) = &archive {
            self.retry(group, "be marked as resolved", || async { archive.mark_resolved() }).await;
        }

        conflicts.remove(group);
        self.node.replicas.release(group);
    }

    /// Waits for `condition`. Returns false if the partition is deleted or moved off this node first.
    async fn wait_while_assigned(&self, group: GroupId, condition: impl Fn() -> bool) -> bool {
        let catalog = &self.node.catalog;
        let node = self.node.id();
        let is_assigned =
            || catalog.read(|catalog| catalog.placement().set(group).is_some_and(|known| known.involves(node)));
        while !condition() {
            // This node's catalog may be stale, so check again after catching up.
            if !is_assigned() && catalog.catch_up().await && !is_assigned() {
                return false;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        true
    }

    /// Repeats a step until it succeeds, and logs its first failure.
    async fn retry<T, F: Future<Output = io::Result<T>>>(&self, group: GroupId, what: &str, step: impl Fn() -> F) -> T {
        let mut is_logged = false;
        loop {
            let slot = self.slots.acquire().await;
            match step().await {
                Ok(done) => return done,
                Err(error) if !is_logged => {
                    is_logged = true;
                    let name = self.node.display_name(group);
                    tracing::error!(
                        %group, %error,
                        "{name}: the replica on this node has another history than its leader, and can't {what}; retrying"
                    );
                }
                Err(_) => {}
            }
            drop(slot);
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn log(&self, group: GroupId) -> Option<GroupLog> {
        self.node.engine.find(busbar_storage::GroupId(group.get()))
    }

    async fn search(&self, log: &GroupLog, peer: NodeId, known: Option<u64>) -> io::Result<Option<Difference>> {
        let address = self.node.addresses.get(peer);
        let address = address.ok_or_else(|| io::Error::other(format!("no address of node {peer} is known")))?;
        Search { log, identity: &self.node.identity, rpc: &self.node.rpc, peer_address: &address }.run(known).await
    }

    async fn exit(&self, Conflict { leader, index, .. }: Conflict) {
        let node = self.node.id();
        let partitions: Vec<(GroupId, NodeId)> = self.node.catalog.read(|catalog| {
            let with_peer = catalog.placement().sets_on(node).filter_map(|partition| {
                let others = partition.replicas.iter().copied().filter(|other| *other != node);
                // Prefer the catalog's leader as the peer; otherwise take any other replica.
                Some((partition.group, others.max_by_key(|other| *other == leader)?))
            });
            with_peer.collect()
        });

        let reports = stream::iter(partitions)
            .for_each_concurrent(CONCURRENT_LOGS, |(group, peer)| self.log_difference(group, peer));
        let _ = tokio::time::timeout(REPORT_TIMEOUT, reports).await;

        let data = self.node.config.node.data_dir.display();
        let message = format!(
            "the catalog has two histories: entry {index} differs between this node and node {leader}, as after the \
             restore of a node that no running peer could detect. Keep {data}: it may hold acknowledged records that \
             no other node has, and `busbar log export` prints them. See \"Two histories\" in RECOVERY.md"
        );
        tracing::error!("{message}");
        self.node.registry.conflicts().fail(message);
    }

    async fn log_difference(&self, group: GroupId, peer: NodeId) {
        let Some(log) = self.log(group) else { return };
        let described = async {
            let Some(difference) = self.search(&log, peer, None).await? else { return io::Result::Ok(None) };
            let certain = true;
            self.describe(&log, peer, difference, certain).await.map(Some)
        };
        match described.await {
            Ok(Some(description)) => {
                for (partition, own) in own_records(&description) {
                    let topic = &description.topic;
                    tracing::error!(
                        %group,
                        "topic {topic}, partition {partition} has two histories: {own} on this node are not those of \
                         node {peer}"
                    );
                }
            }
            Ok(None) => {}
            Err(error) => {
                let name = self.node.display_name(group);
                tracing::warn!(%group, %error, "{name} can't be compared with node {peer}");
            }
        }
    }
}

/// Each partition with records that the leader lacks, and their offsets as text.
fn own_records(description: &Description) -> Vec<(u32, String)> {
    let text = |own: &OwnRecords| format!("the records at offsets {} to {}", own.first_offset, own.end_offset - 1);
    let with_records = description.partitions().into_iter().filter(|own| own.first_offset < own.end_offset);
    with_records.map(|own| (own.partition, text(&own))).collect()
}

/// Logs a line for each partition with records in the archive, or one for the group if there is none.
fn log_conflict(archive: &Archive) {
    let Description { partition, first_index, .. } = archive.description;
    let mut lines = own_records(&archive.description);
    if lines.is_empty() {
        lines.push((partition, format!("the entries from index {first_index} on")));
    }
    lines.iter().for_each(|(partition, own)| log_partition(archive, *partition, own));
}

fn log_partition(archive: &Archive, partition: u32, own: &str) {
    let Description { group, ref topic, leader, certain, ref shared, .. } = archive.description;
    let stopped = if shared.is_empty() { "The partition is not" } else { "No partition of its Raft group is" };
    if !certain {
        return tracing::error!(
            group,
            "topic {topic}, partition {partition} may have two histories: its leader, node {leader}, replaces {own} on \
             this node. They may have been acknowledged, because another node was restored from an older copy. They are \
             kept in {}, where `busbar log export` reads them",
            archive.dir.display()
        );
    }
    tracing::error!(
        group,
        "topic {topic}, partition {partition} has two histories: {own} on this node are not those of its leader, node \
         {leader}. {stopped} served. This node's history is kept in {}, where `busbar log export` reads it. To \
         continue with the leader's history, run `busbar data-dir resolve` on it, or create the file {}",
        archive.dir.display(),
        archive.resolve_file().display()
    );
}
