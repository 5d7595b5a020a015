//! The one writer of a Raft group's directory in the bucket. Raft fences it, so the bucket needs no conditional writes.
//!
//! To detect another history, the writer announces each manifest's id through Raft before storing the manifest.
//!
//! A writer first commits a new epoch, and only then chooses the manifest to continue from. So no earlier writer can
//! commit after that choice, and all new objects have higher ids than the objects of earlier writers. A writer and its
//! stored objects outlast an outage of the bucket.

use std::{collections::BTreeMap, sync::Arc, time::Instant};

use busbar_machine::remote::{ObjectId, OffsetRange, Part, RemoteChange, Upload};
use busbar_planted::{Bug, planted};
use busbar_proto::{Offset, PartitionId};
use futures::{StreamExt as _, TryStreamExt as _, stream};

use super::{
    RemoteError, base, claimed_epoch, committed_id,
    history::{self, Claim, History, Owner},
    repair, shared_bucket, spare, wait_for_sync,
};
use crate::{
    cluster::LocalNode,
    env::BucketError,
    partition::{
        PartitionSet,
        remote::{UploadSource, latest_time_ms},
    },
    remote::{Draft, ErasureRules, MANIFESTS, Roots, SPARES, Tree, see_copies},
};

/// The most objects between two commits, and how many of them are in flight.
const STEP_OBJECTS_MAX: usize = 16;
const PUTS_MAX: usize = 4;
/// A commit waits for the check of the other nodes' buckets. A pause of this many times the check's duration keeps a slow
/// node from throttling the uploads.
const TRIM_PAUSE_FACTOR: u32 = 4;

/// An offset for each of some partitions.
pub(super) type Offsets = BTreeMap<PartitionId, Offset>;

pub(super) struct Writer<'a> {
    node: &'a LocalNode,
    set: &'a Arc<PartitionSet>,
    history: History<'a>,
    claim: Claim,
    pub(super) draft: Draft,
    /// For each partition, the append time of the last batch that this writer has added.
    last_append_ms: BTreeMap<PartitionId, i64>,
    /// No commit before this time moves the local starts.
    next_trim_at: Instant,
}

impl<'a> Writer<'a> {
    /// Fences all earlier writers. The draft continues what the group has committed.
    pub(super) async fn claim(node: &'a LocalNode, set: &'a Arc<PartitionSet>) -> Result<Self, RemoteError> {
        let history = History::new(node, Owner::Set(set));
        let floor = claimed_epoch(set).max(history::first_epoch_of_term(set));

        // Before the first announcement, only its content can show that a manifest is of a history that was lost.
        let lost = if history.lineage().is_empty() { base::newest_if_lost(set).await? } else { None };
        let is_ahead = |id: ObjectId| id.epoch > claimed_epoch(set) || Some(id) == lost;
        let claim = history.claim(floor, &is_ahead).await?;

        let base = Tree::new(set.remote().dir().clone(), base::choose(node, set).await?);
        let draft = Draft::new(base, claim.epoch, node.admission.unpacker.clone());
        Ok(Self { node, set, history, claim, draft, last_append_ms: BTreeMap::new(), next_trim_at: node.clock.now() })
    }

    /// Whether the group needs a new writer, to carry out a take-over.
    pub(super) fn is_take_over_due(&self) -> bool {
        self.history.is_take_over_due()
    }

    /// Deletes from the draft what the group has deleted, and keeps erased records out of its next objects.
    pub(super) fn take_deletions(&mut self) {
        let set = self.set;
        self.draft.erasures = self.node.catalog.read(|all| ErasureRules::open(all, set.topic(), set.partitions()));
        for replica in self.set.replicas() {
            // Not the replica's log start: the survivor of a lost quorum may not know of any manifest.
            let start = replica.read_state(|state| state.remote()).map_or(Offset::ZERO, |remote| remote.start);
            self.draft.trim(replica.partition(), start);
        }
    }

    /// Uploads the next objects of `sources`, and adds them to the draft. Returns whether `sources` are used up. After
    /// an error, the draft has the objects before the failed object.
    pub(super) async fn put_objects(
        &mut self,
        sources: &mut [UploadSource],
        roots: Roots,
    ) -> Result<bool, RemoteError> {
        self.put_at_most(STEP_OBJECTS_MAX, sources, roots).await
    }

    /// Like [`Self::put_objects`], for a single object of new records.
    pub(super) async fn put_one_object(&mut self, sources: &mut [UploadSource]) -> Result<bool, RemoteError> {
        self.put_at_most(1, sources, Roots::Current).await
    }

    async fn put_at_most(
        &mut self,
        count: usize,
        sources: &mut [UploadSource],
        roots: Roots,
    ) -> Result<bool, RemoteError> {
        let (parts, result) = put_some(&self.draft, sources, count).await;

        // A source has skipped what was deleted, and a merge must know that.
        self.take_deletions();
        for part in parts {
            let with_batches = part.extents.iter().filter(|it| roots == Roots::Current && it.last_append_ms > i64::MIN);
            self.last_append_ms.extend(with_batches.map(|extent| (extent.partition, extent.last_append_ms)));
            self.draft.push(roots, part);
        }

        result?;
        self.draft.join_roots(roots).await?;
        Ok(sources.iter().all(UploadSource::is_done))
    }

    /// Stores and commits the draft. The replicas may then delete what is uploaded below `local_starts`.
    pub(super) async fn commit(&mut self, local_starts: &Offsets) -> Result<(), RemoteError> {
        let manifest = self.store_manifest().await?;
        let local_starts = self.seen_part(local_starts).await?;
        self.propose_commit(manifest, &local_starts).await
    }

    /// Like [`Self::commit`], for the first manifest of a restored group. The replicas have none of its records, so
    /// there is no copy to look for.
    pub(super) async fn commit_adopted(&mut self) -> Result<(), RemoteError> {
        let manifest = self.store_manifest().await?;
        let offsets = &self.draft.tree().manifest().offsets;
        let ends = offsets.iter().map(|(partition, range)| (*partition, range.end)).collect();
        self.propose_commit(manifest, &ends).await
    }

    /// Commits the stored `manifest` through Raft, with each partition's uploaded offsets and new local start. If any
    /// record is then only in the bucket, first stores a *spare*, a second copy of the manifest.
    async fn propose_commit(&self, manifest: ObjectId, local_starts: &Offsets) -> Result<(), RemoteError> {
        let tree = self.draft.tree();
        let mut changes = Vec::new();
        let mut needs_spare = spare::is_needed(self.set);
        for replica in self.set.replicas() {
            let partition = replica.partition();
            let OffsetRange { start, end } = tree.manifest().offsets_of(partition);
            let wanted = local_starts.get(&partition).copied().unwrap_or_default();
            let (local_start, latest_time_ms) = leaving(tree, partition, replica.remote_only().end, wanted).await?;
            let has_remote_only_records = local_start > start;
            needs_spare |= has_remote_only_records;

            // The last batch's append time tells histories apart.
            let upload = Upload { manifest, start, end, local_start, latest_time_ms };
            if let Some(&last_append_ms) = self.last_append_ms.get(&partition) {
                changes.push(RemoteChange::CommitBatches { upload, last_append_ms });
            } else {
                changes.push(RemoteChange::Commit(upload));
            }
        }

        // The spare comes before the commit, which lets the replicas delete records and the sweep delete older spares.
        if needs_spare {
            self.draft.store(SPARES).await?;
        }
        history::propose(self.set, changes).await?;
        self.set.remote().remember(tree);
        Ok(())
    }

    async fn store_manifest(&mut self) -> Result<ObjectId, RemoteError> {
        history::require_not_stopped(self.node)?;
        self.take_deletions();

        let applied = self.set.group().machine().applied().at;
        let id = self.draft.seal((applied.term.get(), applied.index.get()), self.node.clock.unix_ms());
        self.history.announce(self.claim, id.number).await?;

        // Without this wait, a power failure could lose the records and the announcement, and leave the manifest.
        // `UploadBeforeSync` is a deliberate bug for the simulator's self-test.
        if !planted(Bug::UploadBeforeSync) {
            wait_for_sync(self.node, self.set).await;
        }
        self.draft.store(MANIFESTS).await?;

        self.require_only_history(id).await?;
        Ok(id)
    }

    /// Looks for another history after a manifest is stored. If two histories both store and then look, at least one
    /// sees the other's manifest, so at most one commits.
    async fn require_only_history(&self, stored: ObjectId) -> Result<(), RemoteError> {
        let dir = &self.history.dir;
        let mut names = dir.names_after::<ObjectId>(committed_id(self.set).map(|id| id.to_string())).await?;
        // When an epoch gains a digit, the new name sorts before the committed name, so list all names.
        if !names.contains(&stored) {
            names = dir.names().await?;
        }
        self.history.require_own(&names, &|_| true).await
    }

    /// Lowers `local_starts` to the records whose copy is beyond doubt: this node has just read the manifest and seen the
    /// objects, and the other nodes have the same bucket.
    /// An empty result moves no local start.
    async fn seen_part(&mut self, local_starts: &Offsets) -> Result<Offsets, BucketError> {
        // `TrimBeforeUpload` is a deliberate bug for the simulator's self-test.
        if planted(Bug::TrimBeforeUpload) {
            return Ok(local_starts.clone());
        }

        let tree = self.draft.tree();
        // For each partition, the uploaded offsets that the replicas still have and would now delete.
        let mut wanted = BTreeMap::new();
        for replica in self.set.replicas() {
            let Some(&new_local_start) = local_starts.get(&replica.partition()) else { continue };
            let uploaded = tree.manifest().offsets_of(replica.partition());
            let old_local_start = replica.remote_only().end;
            wanted.insert(replica.partition(), old_local_start.max(uploaded.start)..new_local_start.min(uploaded.end));
        }
        // `TrimUnseenCopy` is a deliberate bug for the simulator's self-test.
        if planted(Bug::TrimUnseenCopy) {
            return Ok(wanted.into_iter().map(|(partition, range)| (partition, range.end)).collect());
        }
        if wanted.values().all(|range| range.is_empty()) || self.node.clock.now() < self.next_trim_at {
            return Ok(Offsets::new());
        }

        let id = tree.manifest().id;
        if let Err(error) = repair::read_manifest(self.set, id).await? {
            repair::note_lost_manifest(self.node, self.set, id, &error);
            return Err(error);
        }

        let began = self.node.clock.now();
        let is_shared = shared_bucket::confirm(self.node, self.set, id).await;
        let ended = self.node.clock.now();
        self.next_trim_at = ended + ended.saturating_duration_since(began) * TRIM_PAUSE_FACTOR;
        if !is_shared {
            return Ok(Offsets::new());
        }

        // Each local start moves only as far as this node sees the objects in the bucket.
        repair::examine_suspects(self.node, self.set, tree).await?;
        let seen = see_copies(tree, &wanted, &repair::known_losses(self.set)).await?;
        repair::add_losses(self.node, self.set, seen.losses);
        Ok(seen.ends)
    }
}

/// Stores up to `count` objects. Returns the objects before the first failure, and the failure if there is one.
async fn put_some(draft: &Draft, sources: &mut [UploadSource], count: usize) -> (Vec<Part>, Result<(), RemoteError>) {
    let objects = stream::try_unfold(sources, |sources| async move {
        if sources.iter().all(UploadSource::is_done) {
            return Ok::<_, RemoteError>(None);
        }

        let (mut object, reservation) = draft.begin_object().await;
        for source in sources.iter_mut() {
            source.fill(draft, &mut object).await?;
        }
        let Some(object) = object.finish(0) else { return Ok(None) };
        let put = async move { Ok(draft.put(object, reservation).await?) };
        Ok(Some((put, sources)))
    });

    let mut stored = objects.take(count).try_buffered(PUTS_MAX).boxed();
    let mut parts = Vec::new();
    loop {
        match stored.try_next().await {
            Ok(Some(part)) => parts.push(part),
            ended => return (parts, ended.map(drop)),
        }
    }
}

/// The new local start `to`, and the latest timestamp in `from..to`, the records that leave the replicas. Returns the
/// lowest values, which move nothing, if the range is empty or its copy can't be read.
async fn leaving(tree: &Tree, partition: PartitionId, from: Offset, to: Offset) -> Result<(Offset, i64), BucketError> {
    if to <= from {
        return Ok((Offset::ZERO, i64::MIN));
    }

    match latest_time_ms(tree, partition, from..to).await {
        Ok(time_ms) => Ok((to, time_ms)),
        Err(outage @ BucketError::Unavailable(_)) => Err(outage),
        Err(error) => {
            tracing::error!(%error, "records stay on the replicas, because their copy in the bucket can't be read");
            Ok((Offset::ZERO, i64::MIN))
        }
    }
}
