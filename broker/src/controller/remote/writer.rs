//! The one writer of a Raft group's directory in the bucket. Raft fences it, so the bucket needs no conditional writes.
//!
//! A writer first commits a new epoch, and only then reads the newest manifest. So it continues from one that is at
//! least the last committed, and all that it stores has higher ids than anything of earlier writers. After any failure
//! it is dropped, because the outcome of its last write or proposal is not known.

use std::sync::Arc;

use busbar_machine::{
    partition::{EntryHead, PartitionMachine},
    remote::{Manifest, ObjectId, OffsetRange, RemoteChange},
};
use busbar_proto::{Offset, PartitionId, Reason, Refusal};
use busbar_storage::ReadMode;

use super::{RemoteError, committed_id};
use crate::{
    cluster::LocalNode,
    env::BucketError,
    partition::{PartitionSet, remote::latest_time_ms, sequencer},
    remote::{DIVERGED, Draft, MANIFESTS, Tree},
};

/// Epochs begin anew with each term. With `durability = replicated` a claim can be lost, but a term can't.
const EPOCHS_PER_TERM: u64 = 1_000_000;

pub(super) struct Writer<'a> {
    node: &'a LocalNode,
    set: &'a Arc<PartitionSet>,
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
        let base = base(set, Tree::newest_id(dir).await?).await?;
        if base.manifest().id.epoch >= epoch {
            return Err(fenced().into());
        }
        let mut writer = Self { node, set, draft: Draft::new(base, epoch) };
        writer.drop_uncommitted().await?;
        Ok(writer)
    }

    /// Takes out of the draft what the group has not committed. It will be uploaded again, from the log.
    async fn drop_uncommitted(&mut self) -> Result<(), RemoteError> {
        let (found, replicas) = (self.draft.tree().clone(), self.set.replicas());
        let before = found.manifest();
        if Some(before.id) != committed_id(self.set) && is_lost(self.set, before).await {
            found.dir().put(&format!("{DIVERGED}/{}", before.id), vec![before.encode()]).await?;
            tracing::error!(
                partition = self.node.display_name(self.set.group_id()),
                manifest = %found.dir().join(DIVERGED).join(before.id),
                "the bucket has records that this cluster has lost; they stay there until this manifest is deleted"
            );
        }
        let manifest = self.draft.manifest_mut();
        for replica in &replicas {
            let (partition, offsets) = (replica.partition(), before.offsets_of(replica.partition()));
            let (log_start, local_start, upload_start) =
                replica.read_state(|it| (it.log_start(), it.local_start(), it.upload_start()));
            // A history that was lost may have deleted records, which this one still has.
            let is_complete = offsets.start <= upload_start;
            let end = if is_complete { offsets.end.min(upload_start) } else { Offset::ZERO };
            let start = match is_complete {
                true => offsets.start.max(log_start),
                false => local_start,
            };
            if end.max(start) < local_start {
                let cause = format!(
                    "{} lacks offsets {} to {local_start} of partition {partition}: check that all nodes have the same \
                     remote.url. If those records are lost, delete them from the topic",
                    found.dir(),
                    end.max(start)
                );
                return Err(BucketError::Missing(cause).into());
            }
            manifest.offsets.insert(partition, OffsetRange { start, end });
        }
        let ends = manifest.offsets.clone();
        let end_of = |partition| ends.get(&partition).map_or(Offset::ZERO, |offsets| offsets.end);
        manifest.roots = before.roots.iter().filter_map(|root| root.clone().clipped(end_of)).collect();
        manifest.staged.clear();
        if manifest.roots.is_empty() {
            manifest.erased_ms = self.node.clock.unix_ms();
        }
        manifest.offsets.values_mut().for_each(|offsets| offsets.end = offsets.end.max(offsets.start));
        Ok(())
    }

    /// Brings the draft's starts up to the log starts.
    pub(super) fn take_log_starts(&mut self) {
        for (partition, log_start, _) in self.set.bounds() {
            self.draft.trim(partition, log_start);
        }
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
            let (local_start, latest_time_ms) = leaving(tree, partition, before, end.min(*local_start)).await?;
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

/// The manifest to continue from: the newest, or else the committed one, or else an empty one.
async fn base(set: &PartitionSet, newest: Option<ObjectId>) -> Result<Tree, BucketError> {
    let (dir, committed) = (set.remote().dir(), committed_id(set));
    let mut found = Err(BucketError::Missing(String::new()));
    if let Some(id) = newest.filter(|id| Some(*id) >= committed) {
        found = Tree::open(dir, MANIFESTS, id).await;
    }
    if let (Err(BucketError::Damaged(_)), Some(id)) = (&found, committed) {
        found = set.remote().tree(id).await;
    }
    let is_all_local = set.group().machine().read().partitions().all(|(_, it)| it.log_start() == it.local_start());
    match found {
        Err(BucketError::Missing(_)) => Ok(Tree::new(dir.clone(), Manifest::default())),
        Err(BucketError::Damaged(_)) if is_all_local => Ok(Tree::new(dir.clone(), Manifest::default())),
        found => found,
    }
}

/// Whether the manifest has records of entries that the group's log has lost.
async fn is_lost(set: &PartitionSet, manifest: &Manifest) -> bool {
    let ((term, index), log) = (manifest.applied, set.group().log());
    if manifest.roots.is_empty() || set.config().remote.is_restoring || log.state().first.is_none_or(|it| index < it) {
        return false;
    }
    let entries = log.read(index, index.saturating_add(1), 0, ReadMode::HeadOnly).await.unwrap_or_default();
    let is_ahead = set.bounds().into_iter().any(|(partition, _, end)| manifest.offsets_of(partition).end > end);
    is_ahead || entries.first().is_none_or(|entry| entry.term != term)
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
