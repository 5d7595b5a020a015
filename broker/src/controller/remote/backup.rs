//! The leaders of the catalog and of each shard copy their state to the bucket, and delete the older copies.
//!
//! A leader stores one copy when its term begins, and then only a state that differs. So an idle cluster makes no
//! request, and wakes no Raft group.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use busbar_machine::{
    catalog::{Catalog, FeatureLevel, Topic},
    remote::Backup,
};
use busbar_proto::{GroupId, Reason, Refusal, Term, TopicId};
use bytes::Bytes;
use futures::FutureExt as _;
use ring::digest::{SHA256, digest};
use tokio::sync::watch;

use super::{
    CHECK_INTERVAL, RemoteError, deleted_topics,
    jobs::{Jobs, Retries},
    maintenance::longest_wait,
    uploader::upload_delay,
};
use crate::{
    cluster::LocalNode,
    groups::Shard,
    remote::{BackupName, Dir, offsets::drop_leases},
};

/// The shortest time between two looks at the catalog's topics.
const TICK: Duration = Duration::from_millis(50);
/// Only `busbar cluster recover` skips this many terms.
const RECOVERY_TERMS: u64 = 50_000;

/// Keeps the backups of what this node leads.
pub(in crate::controller) async fn run(node: Arc<LocalNode>) {
    let mut jobs = Jobs::default();
    while node.config.remote.url.is_some() {
        tokio::time::sleep(CHECK_INTERVAL).await;
        jobs.update(&node, led(&node), |shard| keep(node.clone(), shard).boxed());
    }
}

/// The shards that this node leads, and `None` for the catalog.
fn led(node: &LocalNode) -> BTreeMap<(GroupId, Term), Option<Arc<Shard>>> {
    if node.catalog.read(Catalog::feature_level) < FeatureLevel::V8 {
        return BTreeMap::new();
    }
    let (group, shards) = (node.catalog.group(), node.replicas.shards().into_iter());
    let leadership = group.leadership();
    let leads = leadership.is_self && group.machine().applied().at.term == leadership.term;
    let catalog = (leads && group.require_one_history().is_ok()).then_some(((GroupId::CATALOG, leadership.term), None));
    shards
        .filter_map(|shard| Some(((shard.group_id(), shard.require_leading().ok()?), Some(shard))))
        .chain(catalog)
        .collect()
}

async fn keep(node: Arc<LocalNode>, shard: Option<Arc<Shard>>) {
    let (dir, what) = match &shard {
        Some(shard) => (node.remote_dir().groups().join(shard.partition()), format!("shard {}", shard.partition())),
        None => (node.remote_dir().catalog(), "the catalog".to_owned()),
    };
    let keeper = Keeper { node: &node, shard, dir, what, stored: watch::Sender::new(None) };
    tokio::select! {
        biased;
        () = keeper.store_changes() => {}
        () = keeper.sweep() => {}
        () = deleted_topics::purge(&node, keeper.stored.subscribe()), if keeper.shard.is_none() => {}
    }
}

struct Keeper<'a> {
    node: &'a LocalNode,
    /// `None` for the catalog.
    shard: Option<Arc<Shard>>,
    dir: Dir,
    what: String,
    /// The last backup that this leader has stored.
    stored: watch::Sender<Option<BackupName>>,
}

impl Keeper<'_> {
    async fn store_changes(&self) {
        let (mut retries, mut stored_hash) = (Retries::of(format!("the backup of {}", self.what)), Vec::new());
        let (delay, clock) = (upload_delay(self.node.config.remote.upload_within_ms.duration()), &self.node.clock);
        let mut pending = self.node.remote.pending_backup(clock.unix_ms());
        loop {
            let (seen, topics, began) = (self.position(), self.remote_topics(), (clock.unix_ms(), clock.now()));
            if let Err(error) = self.store(&mut stored_hash).await {
                tokio::time::sleep(retries.failed(&error).min(delay)).await;
                continue;
            }
            retries.succeeded();
            drop(pending);
            let (since_ms, since) = match self.has_changed(seen) {
                true => began,
                false => self.wait_for_change(seen).map(|()| (clock.unix_ms(), clock.now())).await,
            };
            pending = self.node.remote.pending_backup(since_ms);
            // Without the catalog that names a topic, its records can't be restored.
            let topics_changed = async {
                while self.remote_topics() == topics {
                    self.wait_for_change(self.position()).await;
                    tokio::time::sleep(TICK).await;
                }
            };
            let _ = tokio::time::timeout((since + delay).saturating_duration_since(clock.now()), topics_changed).await;
            tokio::time::sleep(TICK.min(delay / 4)).await;
        }
    }

    /// The name that the state would get in generation 0. Read it before the state, which then is at least as new.
    fn position(&self) -> BackupName {
        let catalog = self.node.catalog.group().machine();
        let at = self.shard.as_ref().map_or(catalog.applied().at, |shard| shard.group().machine().applied().at);
        let catalog_version = self.node.catalog.read(Catalog::version);
        BackupName { generation: 0, applied: (at.term.get(), at.index.get()), catalog_version }
    }

    fn has_changed(&self, seen: BackupName) -> bool {
        let now = self.position();
        now.catalog_version != seen.catalog_version || (self.shard.is_some() && now.applied != seen.applied)
    }

    async fn wait_for_change(&self, seen: BackupName) {
        let mut catalog = self.node.catalog.group().machine().watch();
        let mut own = self.shard.as_ref().map_or_else(|| catalog.clone(), |shard| shard.group().machine().watch());
        while !self.has_changed(seen) {
            // A sender lives as long as its machine, which this holds.
            let _ = tokio::select! { biased; seen = catalog.changed() => seen, seen = own.changed() => seen };
        }
    }

    /// What the catalog's backup must follow at once.
    fn remote_topics(&self) -> Vec<(TopicId, u32, bool)> {
        if self.shard.is_some() {
            return Vec::new();
        }
        let describe = |topic: &Topic| (topic.id, topic.partition_count(), topic.config.remote.is_restoring);
        self.node.catalog.read(|it| it.topics().iter().filter(|it| it.config.remote.is_enabled).map(describe).collect())
    }

    fn content(&self) -> Bytes {
        let Some(shard) = &self.shard else { return self.node.catalog.read(Catalog::encode) };
        let mut saved = self.node.catalog.read(|catalog| {
            // This node's catalog may lag behind the shard.
            shard.read().save(|id| catalog.topics().by_id(id).is_none_or(|topic| topic.config.remote.is_enabled))
        });
        saved.0.iter_mut().for_each(drop_leases);
        saved.encode()
    }

    /// Stores the state, unless it has `stored_hash`.
    async fn store(&self, stored_hash: &mut Vec<u8>) -> Result<(), RemoteError> {
        let (mut name, mut content) = (self.position(), self.content());
        let hash = |content: &Bytes| digest(&SHA256, content).as_ref().to_vec();
        if hash(&content) == *stored_hash {
            return Ok(());
        }
        let newest = self.dir.highest::<BackupName>().await?.pop_last().unwrap_or_default();
        if newest.applied > name.applied {
            self.catch_up().await?;
            (name, content) = (self.position(), self.content());
        }
        if newest.applied.0 >= name.applied.0.saturating_add(RECOVERY_TERMS) {
            let message = format!(
                "{} was written after a `busbar cluster recover` that this node has no part in: stop this node, or \
                 delete that directory",
                self.dir.join(newest)
            );
            return Err(Refusal::new(Reason::FailedPrecondition, message).into());
        }
        // What is still ahead of all that is committed is from a history that was lost.
        name.generation = newest.generation.saturating_add((newest.applied > name.applied).into());
        // A PUT that fails may take effect, so the last content is no longer known to be the newest.
        stored_hash.clear();
        let backup = Backup { written_ms: self.node.clock.unix_ms(), content };
        self.dir.put(&name.to_string(), vec![backup.encode()]).await?;
        *stored_hash = hash(&backup.content);
        self.stored.send_replace(Some(name));
        Ok(())
    }

    async fn catch_up(&self) -> Result<(), Refusal> {
        match &self.shard {
            Some(shard) => shard.read_barrier().await,
            None if self.node.catalog.catch_up().await => Ok(()),
            None => Err(Refusal::new(Reason::NoLeader, "the catalog has no quorum")),
        }
    }

    /// A copy is deleted a delay after a newer one was stored. The last but one stays longer, in case the last is
    /// damaged, but not so long that a deleted user or group outlives `retention.erase_within_ms`.
    async fn sweep(&self) {
        let (longest, mut stored) = (longest_wait(self.node), self.stored.subscribe());
        loop {
            let Some(name) = *stored.borrow_and_update() else {
                let _ = stored.changed().await;
                continue;
            };
            tokio::time::sleep(self.node.config.remote.delete_delay_ms.duration().min(longest)).await;
            self.delete_before(name, 2).await;
            if tokio::time::timeout(2 * longest, stored.changed()).await.is_err() {
                self.delete_before(name, 1).await;
                let _ = stored.changed().await;
            }
        }
    }

    async fn delete_before(&self, name: BackupName, kept: usize) {
        let mut retries = Retries::of(format!("deleting the old backups of {}", self.what));
        let delete = || async {
            let mut names: Vec<BackupName> = Vec::new();
            self.dir.visit(|name| names.extend(name.parse::<BackupName>())).await?;
            names.sort_unstable();
            names.truncate(names.len().saturating_sub(kept));
            let old: Vec<String> = names.iter().filter(|old| **old < name).map(ToString::to_string).collect();
            self.dir.delete(&old).await
        };
        while let Err(error) = delete().await {
            tokio::time::sleep(retries.failed(&error)).await;
        }
        retries.succeeded();
    }
}
