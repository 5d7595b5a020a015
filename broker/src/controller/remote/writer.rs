//! The one writer of a Raft group's directory in the bucket. Raft fences it, so the bucket needs no conditional writes.
//!
//! A writer first commits a new epoch, and only then reads the newest manifest. So it continues from one that is at
//! least the last committed, and all that it stores has higher ids than anything of earlier writers. After any failure
//! it is dropped, because the outcome of its last write or proposal is not known.

use std::sync::Arc;

use busbar_machine::{
    partition::{EntryHead, PartitionMachine},
    remote::{Manifest, ObjectId, OffsetRange, Part, RemoteChange},
};
use busbar_planted::{Bug, planted};
use busbar_proto::{Offset, PartitionId, Reason, Refusal};
use busbar_storage::{ReadError, ReadMode};

use super::{RemoteError, committed_id};
use crate::{
    cluster::LocalNode,
    env::BucketError,
    partition::{PartitionSet, Replica, remote::latest_time_ms, sequencer},
    remote::{DIVERGED, Draft, MANIFESTS, Tree},
};

/// Epochs begin anew with each term. With `durability = replicated` a claim can be lost, but a term can't.
const EPOCHS_PER_TERM: u64 = 1_000_000;

pub(super) struct Writer<'a> {
    node: &'a LocalNode,
    pub(super) set: &'a Arc<PartitionSet>,
    pub(super) draft: Draft,
}

impl<'a> Writer<'a> {
    /// Fences all earlier writers. The draft continues what the group has committed.
    pub(super) async fn claim(node: &'a LocalNode, set: &'a Arc<PartitionSet>) -> Result<Self, RemoteError> {
        let dir = set.remote().dir();
        // This fails first in an outage, and so the log gets no entries in vain.
        let listed = Tree::newest_id(dir).await?.map_or(0, |id| id.epoch);
        let claimed = first_state(set, |state| state.remote().map_or(0, |remote| remote.epoch));
        let of_term = set.group().leadership().term.get().saturating_mul(EPOCHS_PER_TERM);
        let epoch = listed.max(claimed).max(of_term).saturating_add(1);
        propose(set, vec![RemoteChange::Claim { epoch }; set.partitions().len()]).await?;
        let newest = Tree::newest_id(dir).await?;
        if newest.is_some_and(|id| id.epoch >= epoch) {
            return Err(fenced().into());
        }
        let mut manifest = match base(node, set, newest).await? {
            Some(found) => committed_part(set, found.manifest()),
            None => {
                let empty = |(partition, start, _)| (partition, OffsetRange { start, end: start });
                let offsets = set.bounds().into_iter().map(empty).collect();
                Manifest { offsets, erased_ms: node.clock.unix_ms(), ..Manifest::default() }
            }
        };
        manifest.staged.clear();
        let mut writer = Self { node, set, draft: Draft::new(Tree::new(dir.clone(), manifest), epoch) };
        writer.require_no_gap()?;
        Ok(writer)
    }

    fn require_no_gap(&mut self) -> Result<(), BucketError> {
        for replica in self.set.replicas() {
            let (partition, local_start) = (replica.partition(), replica.remote_only().end);
            // After the local start is read, because a deletion moves both.
            self.take_log_start(&replica);
            let (dir, end) = (self.draft.tree().dir(), self.draft.tree().manifest().offsets_of(partition).end);
            if end < local_start {
                return Err(BucketError::Missing(format!(
                    "{dir} lacks the offsets from {end} and below {local_start} of partition {partition}: check that \
                     all nodes have the same remote.url. If those records are lost, delete them from the topic"
                )));
            }
        }
        Ok(())
    }

    /// Deletes from the draft what the group has deleted.
    pub(super) fn take_log_starts(&mut self) {
        self.set.replicas().iter().for_each(|replica| self.take_log_start(replica));
    }

    /// Not the replica's log start: the survivor of a lost quorum may not know of any manifest.
    fn take_log_start(&mut self, replica: &Replica) {
        self.draft.trim(replica.partition(), replica.read_state(|it| it.remote()).map_or(Offset::ZERO, |it| it.start));
    }

    /// Stores and commits the draft. `local_starts` has an offset for each partition, below which the replicas may then
    /// delete what is uploaded.
    pub(super) async fn commit(&mut self, local_starts: &[Offset]) -> Result<(), RemoteError> {
        self.take_log_starts();
        let applied = self.set.group().machine().applied().at;
        self.draft.write((applied.term.get(), applied.index.get()), self.node.clock.unix_ms()).await?;
        let (tree, mut changes) = (self.draft.tree(), Vec::new());
        let manifest = tree.manifest().id;
        for (replica, local_start) in self.set.replicas().iter().zip(local_starts) {
            let (partition, before) = (replica.partition(), replica.remote_only().end);
            let OffsetRange { start, end } = tree.manifest().offsets_of(partition);
            let wanted = if planted(Bug::TrimBeforeUpload) { *local_start } else { end.min(*local_start) };
            let (local_start, latest_time_ms) = leaving(tree, partition, before, wanted).await?;
            changes.push(RemoteChange::Commit { manifest, start, end, local_start, latest_time_ms });
        }
        propose(self.set, changes).await?;
        self.set.remote().remember(tree);
        Ok(())
    }
}

/// The new local start, and the latest timestamp of the records that leave the replicas with it.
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

/// The manifest to continue from; `None` if the bucket has none that is of use. That is the committed one, unless the
/// group's state has gone back and that one may be swept.
async fn base(node: &LocalNode, set: &PartitionSet, newest: Option<ObjectId>) -> Result<Option<Tree>, RemoteError> {
    let (dir, committed) = (set.remote().dir(), committed_id(set));
    let mut later = None;
    if let Some(id) = newest.filter(|id| Some(*id) > committed) {
        later = if_intact(Tree::open(dir, MANIFESTS, id).await)?;
    }
    if let Some(manifest) = later.as_ref().map(Tree::manifest)
        && is_lost(set, manifest).await?
    {
        dir.put(&format!("{DIVERGED}/{}", manifest.id), vec![manifest.encode()]).await?;
        tracing::error!(
            partition = node.display_name(set.group_id()),
            manifest = %dir.join(DIVERGED).join(manifest.id),
            "the bucket has records that this cluster has lost; they stay there until this manifest is deleted"
        );
        return Ok(later);
    }
    let Some(id) = committed else { return Ok(later) };
    Ok(match Tree::open(dir, MANIFESTS, id).await {
        // This node may still have it in memory.
        Err(BucketError::Damaged(_)) => if_intact(set.remote().tree(id).await)?.or(later),
        opened => if_intact(opened)?.or(later),
    })
}

fn if_intact(opened: Result<Tree, BucketError>) -> Result<Option<Tree>, BucketError> {
    match opened {
        Err(BucketError::Missing(_) | BucketError::Damaged(_)) => Ok(None),
        opened => opened.map(Some),
    }
}

/// A manifest without the records that the group has not committed as uploaded. They are uploaded again, from the log.
fn committed_part(set: &Arc<PartitionSet>, found: &Manifest) -> Manifest {
    let mut manifest = found.clone();
    for replica in set.replicas() {
        let OffsetRange { start, end } = found.offsets_of(replica.partition());
        let (local_start, upload_start) = replica.read_state(|it| (it.local_start(), it.upload_start()));
        let offsets = match start <= upload_start {
            true => OffsetRange { start, end: end.min(upload_start) },
            // A history that was lost has deleted records which this one still has.
            false => OffsetRange { start: local_start, end: local_start },
        };
        manifest.offsets.insert(replica.partition(), offsets);
    }
    let end_of = |partition| manifest.offsets_of(partition).end;
    // A part that is cut counts for nothing, or retention by size would count its records twice.
    let clip = |root: &Part| {
        let mut left = root.clone().clipped(end_of)?;
        left.extents.iter_mut().filter(|it| root.extent(it.partition) != Some(it)).for_each(|it| it.bytes = 0);
        Some(left)
    };
    Manifest { roots: found.roots.iter().filter_map(clip).collect(), ..manifest }
}

/// Whether the manifest has records of entries that the group's log has lost.
async fn is_lost(set: &PartitionSet, manifest: &Manifest) -> Result<bool, Refusal> {
    let (term, index) = manifest.applied;
    if manifest.roots.is_empty() || set.config().remote.is_restoring {
        return Ok(false);
    }
    let is_ahead = set.bounds().into_iter().any(|(partition, _, end)| manifest.offsets_of(partition).end > end);
    if is_ahead || index > set.group().machine().applied().at.index.get() {
        return Ok(true);
    }
    match set.group().log().read(index, index + 1, 0, ReadMode::HeadOnly).await {
        Ok(entries) => Ok(entries.first().is_none_or(|entry| entry.term != term)),
        Err(ReadError::Purged { .. }) => Ok(false),
        Err(error) => Err(Refusal::new(Reason::StorageCorrupt, format!("the log can't be read: {error}"))),
    }
}

fn first_state<T>(set: &Arc<PartitionSet>, read: impl FnOnce(&PartitionMachine) -> T) -> T {
    set.replicas()[0].read_state(read)
}

/// Commits a change for each partition. They are accepted or ignored together.
async fn propose(set: &PartitionSet, changes: Vec<RemoteChange>) -> Result<(), Refusal> {
    let heads = set.partitions().iter().copied().zip(changes.into_iter().map(EntryHead::Remote)).collect();
    let has_effect = set.propose(heads).await.map_err(|error| sequencer::refusal(&error, set.group().leadership()))?;
    has_effect.then_some(()).ok_or_else(fenced)
}

fn fenced() -> Refusal {
    Refusal::new(Reason::NotLeader, "another writer has taken over the group's directory in the bucket")
}
