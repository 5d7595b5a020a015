//! Detects that *another history* writes to this cluster's directories in the bucket. Another history is a copy of the
//! cluster, or a past that the cluster has lost by starting from old disks. Each would delete objects that the other
//! needs.
//!
//! Each directory belongs to one Raft group, which *announces* a name by committing it to the group's [`Lineage`]
//! before the object is written. A writer looks for unannounced names before it begins, before it relies on a manifest,
//! and before it deletes. A node that finds such a name stops all nodes' writes and deletions through the catalog,
//! until the operator orders a *take-over*, which gives the bucket to this history. See decision 0057.

use std::{fmt::Display, str::FromStr, time::Duration};

use busbar_machine::{
    catalog::{BucketCommand, Command},
    group,
    partition::EntryHead,
    remote::{Announcement, Lineage, ObjectId, RemoteChange},
};
use busbar_planted::{Bug, planted};
use busbar_proto::{Reason, Refusal};

use super::{RemoteError, first_state};
use crate::{
    cluster::LocalNode,
    groups::Shard,
    partition::{PartitionSet, sequencer},
    remote::{DIVERGED, Dir, MANIFESTS},
};

/// Epochs begin anew with each term. With `durability = replicated` a claim can be lost, but a term can't.
const EPOCHS_PER_TERM: u64 = 1_000_000;
/// A writer skips a random number of epochs below this, so that the same writer in a copied cluster gets another epoch.
const EPOCH_GAP_MAX: u64 = 1_000_000;
/// The number that announces a writer's claim itself, before any of its names.
const CLAIM_NUMBER: u64 = 0;
/// How long each step of a read barrier may take.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(2);
/// How many of the newest heartbeats [`require_own_bucket`] lists again.
const RECHECKED_HEARTBEATS: usize = 100;

/// The name of a heartbeat, a backup or a manifest.
pub(super) trait Name: Copy + Ord + Display + FromStr + Into<ObjectId> + Send + Sync {}

impl<N: Copy + Ord + Display + FromStr + Into<ObjectId> + Send + Sync> Name for N {}

/// Whether a name is of another history, for a directory in which nothing was announced yet.
pub(super) type IsAhead<'a, N> = &'a (dyn Fn(N) -> bool + Sync);

/// Who announces the names in a directory.
#[derive(Clone, Copy)]
pub(super) enum Owner<'a> {
    Heartbeats,
    Catalog,
    Shard(&'a Shard),
    Set(&'a PartitionSet),
}

/// The right to write in one directory.
#[derive(Clone, Copy)]
pub(super) struct Claim {
    pub(super) epoch: u64,
    take_overs: u64,
}

/// One directory, as its Raft group's leader sees it.
pub(super) struct History<'a> {
    node: &'a LocalNode,
    owner: Owner<'a>,
    pub(super) dir: Dir,
}

impl<'a> History<'a> {
    pub(super) fn new(node: &'a LocalNode, owner: Owner<'a>) -> Self {
        let dir = match owner {
            Owner::Heartbeats => node.remote_dir().heartbeats(),
            Owner::Catalog => node.remote_dir().catalog(),
            Owner::Shard(shard) => node.remote_dir().groups().join(shard.partition()),
            Owner::Set(set) => set.remote().dir().join(MANIFESTS),
        };
        Self { node, owner, dir }
    }

    pub(super) fn lineage(&self) -> Lineage {
        match self.owner {
            Owner::Heartbeats => self.node.catalog.read(|catalog| catalog.bucket().heartbeats.clone()),
            Owner::Catalog => self.node.catalog.read(|catalog| catalog.bucket().backups.clone()),
            Owner::Shard(shard) => shard.read().lineage().clone(),
            Owner::Set(set) => first_state(set, |state| state.lineage().clone()),
        }
    }

    /// Whether the operator has taken over, and no writer has carried that out here.
    pub(super) fn is_take_over_due(&self) -> bool {
        self.node.is_take_over_due(&self.lineage())
    }

    /// Begins a writer, with an epoch above `floor` and above every listed or announced epoch. Another history's names
    /// stop the cluster's writes, unless a take-over is due in this directory: then the names are set aside.
    pub(super) async fn claim<N: Name>(&self, floor: u64, is_ahead: IsAhead<'_, N>) -> Result<Claim, RemoteError> {
        let ordered_take_overs = require_not_stopped(self.node)?;
        // `require_own_bucket` checks the heartbeats. If this directory has them, the code below does that.
        if !matches!(self.owner, Owner::Heartbeats) {
            require_own_bucket(self.node).await?;
        }

        // List before announcing: in an outage the listing fails, and the Raft log gets no entries in vain.
        let names = self.dir.names::<N>().await?;
        let foreign = self.foreign(&names, is_ahead).await?;
        if let Some(newest) = foreign.last() {
            let is_take_over_due = self.lineage().take_overs() < ordered_take_overs;
            if !is_take_over_due {
                return Err(self.stop_for(*newest, ordered_take_overs).await);
            }
            self.set_aside(&foreign).await?;
        }

        let listed_epoch = names.last().map_or(0, |name| (*name).into().epoch);
        let highest_epoch = listed_epoch.max(floor).max(self.lineage().epoch());
        let random_gap = 1 + rand::random::<u64>() % EPOCH_GAP_MAX;
        let claim = Claim { epoch: highest_epoch.saturating_add(random_gap), take_overs: ordered_take_overs };
        self.announce(claim, CLAIM_NUMBER).await?;
        Ok(claim)
    }

    /// Commits that the name with this number is about to be written. Number 0 announces the claim itself.
    ///
    /// Call this once the object's content is fixed. Any copy of the disks that has the announcement then also has
    /// every entry that the content was made from.
    pub(super) async fn announce(&self, claim: Claim, number: u64) -> Result<(), Refusal> {
        let announcement = Announcement { epoch: claim.epoch, number, take_overs: claim.take_overs };
        let command = match self.owner {
            Owner::Heartbeats => BucketCommand::AnnounceHeartbeat(announcement),
            Owner::Catalog => BucketCommand::AnnounceBackup(announcement),
            Owner::Shard(shard) => return shard.propose(&group::Command::Announce(announcement)).await.map(drop),
            Owner::Set(set) => {
                let mut changes = vec![RemoteChange::Announce(announcement)];
                if number == CLAIM_NUMBER {
                    // The announcement goes to the first partition. Each other partition gets the new epoch.
                    changes.resize(set.partitions().len(), RemoteChange::Claim { epoch: claim.epoch });
                }
                return propose(set, changes).await;
            }
        };

        // Never forwarded: a deposed leader must not get the highest epoch for its old state.
        self.node.catalog.propose(Command::Bucket(command).encode()).await?.into_result().map(drop)
    }

    /// Fails if any of `names`, which were just listed in this directory, is from another history.
    pub(super) async fn require_own<N: Name>(&self, names: &[N], is_ahead: IsAhead<'_, N>) -> Result<(), RemoteError> {
        let take_overs = require_not_stopped(self.node)?;
        if self.is_take_over_due() {
            return Err(Refusal::new(Reason::NoLeader, format!("the take-over of {} is not finished", self.dir)).into());
        }

        match self.foreign(names, is_ahead).await?.last() {
            Some(newest) => Err(self.stop_for(*newest, take_overs).await),
            None => Ok(()),
        }
    }

    /// Stops the cluster's writes if the `foreign` name is still there. A take-over may have removed the name since the
    /// caller's listing.
    async fn stop_for<N: Name>(&self, foreign: N, take_overs: u64) -> RemoteError {
        match self.dir.names::<N>().await {
            Ok(names) if names.contains(&foreign) => stop(self.node, self.dir.join(foreign), take_overs).await,
            Ok(_) => Refusal::new(Reason::NoLeader, format!("{} has changed while it was checked", self.dir)).into(),
            Err(error) => error.into(),
        }
    }

    /// The `names` that another history has written.
    async fn foreign<N: Name>(&self, names: &[N], is_ahead: IsAhead<'_, N>) -> Result<Vec<N>, Refusal> {
        // `IgnoreOtherHistory` is a deliberate bug for the simulator's self-test.
        if self.unannounced(names, is_ahead).is_empty() || planted(Bug::IgnoreOtherHistory) {
            return Ok(Vec::new());
        }

        // This replica may lag, or a newer leader may have announced the names, so catch up and check again.
        self.catch_up().await?;
        Ok(self.unannounced(names, is_ahead))
    }

    /// The `names` that this replica knows no announcement of. Before the first announcement, `is_ahead` decides.
    fn unannounced<N: Name>(&self, names: &[N], is_ahead: IsAhead<'_, N>) -> Vec<N> {
        let lineage = self.lineage();
        let is_unannounced = |name: &N| match lineage.owns((*name).into()) {
            Some(is_announced) => !is_announced,
            None => is_ahead(*name),
        };
        names.iter().copied().filter(is_unannounced).collect()
    }

    /// Waits until this replica has applied all that was committed before the call.
    async fn catch_up(&self) -> Result<(), Refusal> {
        let is_current = match self.owner {
            Owner::Heartbeats | Owner::Catalog => self.node.catalog.catch_up().await,
            Owner::Shard(shard) => return shard.read_barrier().await,
            Owner::Set(set) => {
                let wanted = set.group().read_index(BARRIER_TIMEOUT).await;
                let wanted = wanted.map_err(|error| sequencer::refusal(&error, set.group().leadership()))?;
                let mut applied = set.group().machine().watch();
                let reached = async { applied.wait_for(|applied| applied.at >= wanted).await.is_ok() };
                tokio::time::timeout(BARRIER_TIMEOUT, reached).await.unwrap_or(false)
            }
        };
        is_current.then_some(()).ok_or_else(|| Refusal::new(Reason::NoLeader, "this node can't confirm its state"))
    }

    /// Copies another history's newest object to [`DIVERGED`], unless it is a heartbeat. Then deletes all `foreign`
    /// names from this directory, so that no restore mixes the two histories.
    async fn set_aside<N: Name>(&self, foreign: &[N]) -> Result<(), RemoteError> {
        let Some((newest, older)) = foreign.split_last() else { return Ok(()) };
        let cluster = self.node.remote_dir().join(DIVERGED);
        let kept_in = match self.owner {
            Owner::Heartbeats => None,
            Owner::Catalog => Some(cluster.catalog()),
            Owner::Shard(shard) => Some(cluster.groups().join(shard.partition())),
            Owner::Set(set) => Some(set.remote().dir().join(DIVERGED)),
        };

        if let Some(kept_in) = kept_in {
            self.dir.copy_to(&newest.to_string(), &kept_in).await?;
            tracing::warn!(kept = %kept_in.join(newest), "the other history is set aside; it stays until this is deleted");
        }

        // The newest goes last, so that a second attempt keeps the same one.
        self.dir.delete(older).await?;
        Ok(self.dir.delete(&[*newest]).await?)
    }
}

/// The lowest epoch of a group's writers in its current term.
pub(super) fn first_epoch_of_term(set: &PartitionSet) -> u64 {
    set.group().leadership().term.get().saturating_mul(EPOCHS_PER_TERM)
}

/// Fails if any node has met another history. Returns the number of take-overs.
pub(super) fn require_not_stopped(node: &LocalNode) -> Result<u64, RemoteError> {
    node.catalog.read(|catalog| match &catalog.bucket().other_history {
        Some(evidence) => Err(RemoteError::OtherHistory(evidence.clone())),
        None => Ok(catalog.bucket().take_overs),
    })
}

/// Fails if the bucket has heartbeats of another history. An idle Raft group of that history leaves no other trace, but
/// still needs the objects that it shares with this history.
///
/// A bucket that refuses deletions collects heartbeats without end, and every sweep calls this. So in such a bucket
/// only the newest are listed. A foreign name may sort before those, which the catalog's leader finds at its next
/// heartbeat, because it lists them all.
pub(super) async fn require_own_bucket(node: &LocalNode) -> Result<(), RemoteError> {
    require_not_stopped(node)?;
    let history = History::new(node, Owner::Heartbeats);
    let checked = *node.remote.checked_heartbeat.lock();
    let names = history.dir.names_after::<ObjectId>(checked.map(|id| id.to_string())).await?;
    history.require_own(&names, &|_| true).await?;

    // Fewer names show that deletions work, so the next listing is whole.
    *node.remote.checked_heartbeat.lock() = match names.len().checked_sub(RECHECKED_HEARTBEATS) {
        None => None,
        Some(older) => names[..older].last().copied().or(checked),
    };
    Ok(())
}

/// Stops all nodes' writes and deletions, because another history has written `evidence`.
async fn stop(node: &LocalNode, evidence: Dir, take_overs: u64) -> RemoteError {
    let error = RemoteError::OtherHistory(evidence.to_string());
    if require_not_stopped(node).is_ok() {
        tracing::error!("{error}");
        let command = BucketCommand::Stop { evidence: evidence.to_string(), take_overs };
        // If this fails, the next look finds the same, and tries again.
        let _ = node.catalog.submit(Command::Bucket(command)).await;
    }
    error
}

/// Commits a change for each of a group's first partitions. They are accepted or ignored together.
pub(super) async fn propose(set: &PartitionSet, changes: Vec<RemoteChange>) -> Result<(), Refusal> {
    let heads = set.partitions().iter().copied().zip(changes.into_iter().map(EntryHead::Remote)).collect();
    let has_effect = set.propose(heads).await.map_err(|error| sequencer::refusal(&error, set.group().leadership()))?;
    has_effect.then_some(()).ok_or_else(fenced)
}

fn fenced() -> Refusal {
    Refusal::new(Reason::NotLeader, "another writer has taken over the group's directory in the bucket")
}
