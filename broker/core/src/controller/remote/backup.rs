//! The leaders of the catalog and of each shard copy their state to the bucket.
//!
//! A leader stores one backup when its term begins, and another only if the state differs or the bucket has lost the
//! last backup. So an idle shard only lists its directory now and then, and stays asleep.
//!
//! A backup also records *ends*: the partitions' high watermarks, which a restore compares with the uploaded records.
//!
//! To tell its own backups from another history's, a leader claims a generation, and announces each name through Raft
//! before writing (see `history`).

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use busbar_machine::{
    catalog::{Catalog, ErasureId, FeatureLevel, Topic},
    remote::Backup,
};
use busbar_proto::{GroupId, Refusal, Term, TopicId};
use bytes::Bytes;
use futures::FutureExt as _;
use parking_lot::Mutex;
use ring::digest::{SHA256, digest};
use tokio::sync::watch;

use super::{
    CHECK_INTERVAL, RemoteError,
    backup_ends::BackupEnds,
    default_backups, delete_delay, deleted_topics, heartbeats,
    history::{self, Claim, History, Owner},
    jobs::{Jobs, Retries, wait_to_retry},
    old_backups, repair,
    uploader::upload_delay,
};
use crate::{
    cluster::LocalNode,
    env::{BucketError, bucket::Listed},
    groups::Shard,
    remote::{BackupName, flush_state::BackupRounds, offsets::drop_leases},
};

/// The shortest time between two looks at the catalog's topics.
const TICK: Duration = Duration::from_millis(50);
/// How often the partitions' ends are asked for while a partition has no leader. Enough to outlast an election.
const NEEDS_ATTEMPTS: u32 = 5;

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
    let mut led = BTreeMap::new();
    // The id names the cluster's directory.
    let has_cluster_id = node.catalog.read(|catalog| catalog.incarnation().is_some());
    if !has_cluster_id {
        return led;
    }

    let catalog = node.catalog.group();
    let leadership = catalog.leadership();
    let has_applied_all = catalog.machine().applied().at.term == leadership.term;
    if leadership.is_self && has_applied_all && catalog.require_one_history().is_ok() {
        led.insert((GroupId::CATALOG, leadership.term), None);
    }

    for shard in node.replicas.shards() {
        if let Ok(term) = shard.require_leading() {
            led.insert((shard.group_id(), term), Some(shard));
        }
    }
    led
}

async fn keep(node: Arc<LocalNode>, shard: Option<Arc<Shard>>) {
    let shard = shard.as_deref();
    let history = History::new(&node, shard.map_or(Owner::Catalog, Owner::Shard));
    let what = shard.map_or_else(|| "the catalog".to_owned(), |shard| format!("shard {}", shard.partition()));
    let keeper =
        Keeper { node: &node, shard, history, what, newest: watch::Sender::new(None), damaged: Mutex::default() };
    let is_catalog = shard.is_none();
    tokio::select! {
        biased;
        () = heartbeats::run(&node), if is_catalog => {}
        () = keeper.store_changes() => {}
        () = old_backups::sweep(&keeper) => {}
        () = default_backups::run(&node, keeper.newest.subscribe()), if is_catalog => {}
        () = deleted_topics::purge(&node, keeper.newest.subscribe()), if is_catalog => {}
    }
}

/// The backups of the catalog or of one shard, in one term.
pub(super) struct Keeper<'a> {
    pub(super) node: &'a LocalNode,
    /// `None` for the catalog.
    pub(super) shard: Option<&'a Shard>,
    pub(super) history: History<'a>,
    pub(super) what: String,
    /// The last backup that this leader has stored.
    pub(super) newest: watch::Sender<Option<BackupName>>,
    /// The newest backup that the deletion of old backups has found damaged.
    pub(super) damaged: Mutex<Option<BackupName>>,
}

/// A backup that need not be stored again while the state stays the same.
struct Stored {
    hash: Vec<u8>,
    object: Listed,
    ends: BackupEnds,
}

/// The facts whose change makes the catalog's backup due at once.
#[derive(Default, PartialEq, Eq)]
struct UrgentFacts {
    /// The topics with remote storage: without the catalog that names a topic, its records can't be restored.
    remote_topics: Vec<(TopicId, u32, bool)>,
    /// The rounds of the open erasures, without which a restore would bring their records back.
    erasures: Vec<(ErasureId, u32)>,
}

/// A time on both clocks: the metric needs the wall clock, and the timer needs the monotonic clock.
#[derive(Clone, Copy)]
struct Moment {
    unix_ms: i64,
    at: Instant,
}

impl Keeper<'_> {
    /// Stores a backup in each round. The next round begins the upload delay after the state has changed, or sooner if
    /// the [`UrgentFacts`] change, a flush asks for a round, or the ends are outdated.
    async fn store_changes(&self) {
        let delay = upload_delay(self.node.config.remote.upload_within_ms.duration());
        let mut retries = Retries::of(format!("the backup of {}", self.what));
        let mut claim = None;
        let mut stored = None;
        // While this guard lives, the metrics show how long a change has waited for its backup.
        let mut pending = self.node.remote.pending_backup(self.now().unix_ms);
        let rounds = self.rounds();

        loop {
            let round = rounds.begin();
            let began = self.now();
            let seen = self.position();
            let facts = self.urgent_facts();
            if let Err(error) = self.store(&mut claim, &mut stored).await {
                // A claim outlasts only an outage of the bucket.
                if !error.is_outage() {
                    claim = None;
                }
                rounds.fail(error.to_string());
                wait_to_retry(retries.failed(&error).min(delay), rounds.hurried()).await;
                continue;
            }

            retries.succeeded();
            if stored.as_ref().is_some_and(|stored| stored.ends.high_watermarks.are_known()) {
                rounds.succeed(round);
            } else {
                rounds.fail("a partition with remote storage has no leader".to_owned());
            }
            drop(pending);

            let ends = stored.as_ref().map(|stored| stored.ends.clone());
            let state_is_due = async {
                // If the state has changed during this round, the delay counts from the round's start.
                let mut outdated_since = began;
                if stored.is_some() && !self.has_changed(seen) {
                    self.wait_until_outdated(seen, &mut stored).await;
                    outdated_since = self.now();
                }

                let pending = self.node.remote.pending_backup(outdated_since.unix_ms);
                self.wait_until_due(outdated_since.at + delay, &facts).await;
                pending
            };
            pending = tokio::select! {
                biased;
                () = rounds.hurried() => self.node.remote.pending_backup(self.now().unix_ms),
                pending = state_is_due => pending,
                () = self.wait_for_new_ends(ends, delay) => self.node.remote.pending_backup(self.now().unix_ms),
            };
            tokio::time::sleep(TICK.min(delay / 4)).await;
        }
    }

    /// Waits until `due_at`, or until the urgent facts differ from the `stored` ones.
    async fn wait_until_due(&self, due_at: Instant, stored: &UrgentFacts) {
        let facts_changed = async {
            while self.urgent_facts() == *stored {
                self.wait_for_change(self.position()).await;
                tokio::time::sleep(TICK).await;
            }
        };
        let time_left = due_at.saturating_duration_since(self.node.clock.now());
        let _ = tokio::time::timeout(time_left, facts_changed).await;
    }

    fn now(&self) -> Moment {
        Moment { unix_ms: self.node.clock.unix_ms(), at: self.node.clock.now() }
    }

    /// The name that the state would get in generation 0.
    fn position(&self) -> BackupName {
        let catalog = self.node.catalog.group().machine();
        let at = self.shard.map_or(catalog.applied().at, |shard| shard.group().machine().applied().at);
        let catalog_version = self.node.catalog.read(Catalog::version);
        BackupName { generation: 0, applied: (at.term.get(), at.index.get()), catalog_version }
    }

    fn has_changed(&self, seen: BackupName) -> bool {
        let now = self.position();
        now.catalog_version != seen.catalog_version || (self.shard.is_some() && now.applied != seen.applied)
    }

    async fn wait_for_change(&self, seen: BackupName) {
        let mut catalog = self.node.catalog.group().machine().watch();
        let mut own = self.shard.map_or_else(|| catalog.clone(), |shard| shard.group().machine().watch());
        while !self.has_changed(seen) {
            // This can't fail: a sender lives as long as its state machine, which the keeper holds.
            let _ = tokio::select! { biased; seen = catalog.changed() => seen, seen = own.changed() => seen };
        }
    }

    /// Waits until the state changes, or the bucket has lost its backup.
    async fn wait_until_outdated(&self, seen: BackupName, stored: &mut Option<Stored>) {
        while tokio::time::timeout(delete_delay(self.node), self.wait_for_change(seen)).await.is_err() {
            if self.forget_if_lost(stored).await.is_ok() && stored.is_none() {
                return;
            }
        }
    }

    /// Waits until the `ends` of the last backup call for a new one, even if the state is the same.
    async fn wait_for_new_ends(&self, ends: Option<BackupEnds>, interval: Duration) {
        let Some(ends) = ends else { return std::future::pending().await };
        if self.shard.is_none() {
            return ends.wait_for_change(self.node, interval).await;
        }

        // No restore takes offsets whose backup lacks the ends of a topic with remote storage.
        let catalog = &self.node.catalog;
        let mut applied = catalog.group().machine().watch();
        while !catalog.read(|catalog| ends.misses_a_topic(catalog)) {
            // The sender lives as long as the catalog's machine, which the node holds.
            let _ = applied.changed().await;
            tokio::time::sleep(TICK).await;
        }
    }

    async fn forget_if_lost(&self, stored: &mut Option<Stored>) -> Result<(), RemoteError> {
        let Some(wanted) = stored.as_ref().map(|stored| stored.object.clone()) else { return Ok(()) };
        if self.damaged.lock().is_some_and(|name| name.to_string() == wanted.name) {
            *stored = None;
            return Ok(());
        }

        let mut is_there = false;
        self.history.dir.visit(None, |listed| is_there |= *listed == wanted).await?;
        if !is_there {
            // The backup is not lost if another history has replaced it, so check for that first.
            history::require_own_bucket(self.node).await?;
            let error = BucketError::Missing(format!("{} is missing or cut", self.history.dir.join(&wanted.name)));
            repair::note_lost(self.node, &self.what, 1, &error);
            *stored = None;
        }
        Ok(())
    }

    /// Empty for a shard.
    fn urgent_facts(&self) -> UrgentFacts {
        if self.shard.is_some() {
            return UrgentFacts::default();
        }
        let describe = |topic: &Topic| (topic.id, topic.partition_count(), topic.config.remote.is_restoring);
        self.node.catalog.read(|catalog| UrgentFacts {
            remote_topics: catalog.topics().iter().filter(|it| it.config.remote.is_enabled).map(describe).collect(),
            erasures: catalog.erasures().iter().filter(|it| it.is_open()).map(|it| (it.id, it.round)).collect(),
        })
    }

    /// The state, its name in generation 0, and the deleted topics whose final offsets are saved once it is stored. The
    /// state is at least as new as the position in the name.
    ///
    /// A deleted topic is restored from the last backup whose name has a version of the catalog from before the
    /// deletion. So a shard's backup keeps such a version until it has had the topic's final offsets.
    fn copy(&self) -> (BackupName, Bytes, BTreeSet<(TopicId, u64)>) {
        let position = self.position();
        let saved_before = self.rounds().saved_topics.lock().clone();
        self.node.catalog.read(|catalog| {
            let name = BackupName { catalog_version: catalog.version(), ..position };
            let Some(shard) = self.shard else { return (name, catalog.encode_backup(), BTreeSet::new()) };
            let machine = shard.read();
            let dropped = machine.final_offsets();
            // This node's catalog may lag behind the shard.
            let topics = catalog.topics();
            let deleted = catalog.deleted_topics();
            let deleted_at = |id: TopicId| deleted.version_of(id).filter(|_| deleted.restorable().contains_key(&id));
            let held = machine.topics().keys().copied().chain(dropped.topics());
            let unsaved = |id: TopicId| deleted_at(id).filter(|version| !saved_before.contains(&(id, *version)));
            let first_deletion = held.filter_map(unsaved).min();
            let catalog_version = first_deletion.map_or(catalog.version(), |version| version.saturating_sub(1));

            // A shard may drop topics in another order than they were deleted. So an undelete may take this backup also
            // for a topic that is saved already.
            let is_needed = |id: TopicId| match topics.by_id(id) {
                Some(topic) => topics.should_be_remote(topic),
                None => deleted_at(id).is_some_and(|version| version > catalog_version),
            };
            let saved = machine.save(|id| topics.by_id(id).is_none_or(|topic| topics.should_be_remote(topic)));
            let mut saved = dropped.add_to(saved, is_needed);
            saved.0.iter_mut().for_each(drop_leases);
            if catalog.feature_level() >= FeatureLevel::V15 {
                saved.add_level_15_state(&machine);
            }

            let saved_topics = dropped.topics().filter_map(|id| Some((id, deleted.version_of(id)?))).collect();
            (BackupName { catalog_version, ..name }, saved.encode(), saved_topics)
        })
    }

    fn rounds(&self) -> Arc<BackupRounds> {
        self.node.remote.flushes.backup_rounds(self.shard.map_or(GroupId::CATALOG, Shard::group_id))
    }

    /// Stores a backup and updates `stored`, unless `stored` has the same state and current ends and is still in the
    /// bucket.
    ///
    /// A shard's ends are gathered after the state is copied, so that the ends cover every record that the offsets
    /// depend on.
    async fn store(&self, claim: &mut Option<Claim>, stored: &mut Option<Stored>) -> Result<(), RemoteError> {
        let written_ms = self.node.clock.unix_ms();
        // The catalog's ends are gathered before the copy. Otherwise a topic that is deleted in between would seem
        // empty.
        let catalog_ends = if self.shard.is_none() { Some(BackupEnds::gather(self.node).await?) } else { None };

        let (mut name, content, saved_topics) = self.copy();
        let hash = digest(&SHA256, &content).as_ref().to_vec();
        // After an operator's take-over of the bucket, a new claim and a new backup are due even for the same state.
        if self.history.is_take_over_due() {
            *claim = None;
        } else if self.is_already_stored(stored, &hash, catalog_ends.as_ref()).await {
            *self.rounds().saved_topics.lock() = saved_topics;
            return Ok(());
        }

        // A PUT that fails may take effect, so the last content is no longer known to be the newest.
        *stored = None;
        let claim = self.check_and_claim(claim).await?;
        let ends = match catalog_ends {
            Some(ends) => ends,
            None => self.gather_needed_ends().await?,
        };
        name.generation = claim.epoch;
        let (_, applied_index) = name.applied;
        self.history.announce(claim, applied_index).await?;

        let BackupEnds { high_watermarks: needs, untracked, .. } = ends.clone();
        let backup = Backup { written_ms, content, needs, untracked: Some(untracked) };
        let encoded = backup.encode();
        let object = Listed { name: name.to_string(), bytes: encoded.len() as u64 };
        self.history.dir.put(&object.name, vec![encoded]).await?;

        // No restore uses a shard's backup with unknown ends, so the next round stores the offsets again.
        let is_usable = self.shard.is_none() || backup.needs.are_known();
        *stored = is_usable.then_some(Stored { hash, object, ends });
        if is_usable {
            *self.rounds().saved_topics.lock() = saved_topics;
        }
        self.newest.send_replace(Some(name));
        Ok(())
    }

    /// Whether the last backup has the state with this `hash` and current ends, and is not known to be lost.
    async fn is_already_stored(&self, stored: &mut Option<Stored>, hash: &[u8], ends: Option<&BackupEnds>) -> bool {
        let Some(last) = stored.as_ref() else { return false };
        if last.hash != hash || !self.has_current_ends(last, ends) {
            return false;
        }

        // A busy leader never reaches `wait_until_outdated`, so look for a lost backup here too. An error is ignored,
        // because no change is waiting to be stored.
        let _ = self.forget_if_lost(stored).await;
        stored.is_some()
    }

    /// The catalog's backup follows the `gathered` ends. Unchanged offsets depend on no newer records, so a shard's
    /// backup only needs the ends of all topics.
    fn has_current_ends(&self, stored: &Stored, gathered: Option<&BackupEnds>) -> bool {
        if self.shard.is_none() {
            return Some(&stored.ends) == gathered;
        }
        !self.node.catalog.read(|catalog| stored.ends.misses_a_topic(catalog))
    }

    /// Looks for another history, and claims the directory unless this leader has done that.
    async fn check_and_claim(&self, claim: &mut Option<Claim>) -> Result<Claim, RemoteError> {
        let names = self.history.dir.names::<BackupName>().await?;
        // Only the newest generation is compared: a later writer has already superseded any earlier generation.
        let generation = names.last().map(|newest| newest.generation);
        let is_ahead = |name: BackupName| Some(name.generation) == generation && name.applied > self.position().applied;
        match *claim {
            Some(claim) => self.history.require_own(&names, &is_ahead).await.map(|()| claim),
            None => Ok(*claim.insert(self.history.claim(0, &is_ahead).await?)),
        }
    }

    /// Gathers the ends of the records that the copied offsets may depend on. Retries briefly while an end is unknown.
    async fn gather_needed_ends(&self) -> Result<BackupEnds, Refusal> {
        for _ in 1..NEEDS_ATTEMPTS {
            let ends = BackupEnds::gather(self.node).await?;
            if ends.high_watermarks.are_known() {
                return Ok(ends);
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }

        let ends = BackupEnds::gather(self.node).await?;
        if !ends.high_watermarks.are_known() {
            tracing::warn!(
                "a restore would not use this backup of {}: a partition with remote storage has no leader",
                self.what
            );
        }
        Ok(ends)
    }
}
