//! Brings this node's replicas back into their groups after a rollback of the data directory
//! ([`crate::raft::recovery::rollback`]).
//!
//! A restored replica is in doubt, and does not vote until it has caught up. The catalog catches up first, and then
//! tells which replicas the node should have and who their other voters are.

use std::{collections::BTreeSet, convert::Infallible, sync::Arc, time::Duration};

use busbar_proto::{GroupId, NodeId, backoff::Backoff};
use futures::{StreamExt as _, stream};

use crate::{
    cluster::LocalNode,
    data_dir::ACCEPT_DATA_LOSS,
    raft::{
        GroupHandle,
        recovery::rollback::{Phase, Rollback},
    },
};

/// The delay between two rounds. It grows while no replica makes progress.
const ROUND_BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_millis(500));
const CONCURRENT_STEPS: usize = 256;
/// How often the node logs which replicas still wait.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Advances the replicas that are in doubt.
pub(crate) struct DiskRollbackController {
    node: Arc<LocalNode>,
    disk_rollback: Arc<Rollback>,
}

impl DiskRollbackController {
    pub(crate) fn new(node: Arc<LocalNode>) -> Self {
        Self { disk_rollback: node.links.rollback().clone(), node }
    }

    pub(crate) async fn run(self) {
        loop {
            self.disk_rollback.wait_active().await;
            let is_new_rollback = self.disk_rollback.doubts_all_groups();
            // An operator's consent from before this disk rollback does not apply to it.
            if self.take_acceptance() {
                tracing::warn!("removed {ACCEPT_DATA_LOSS}, which counts only if it is created while replicas wait");
            }

            // `limit_doubt` runs beside the replicas' steps, because the catalog may take long to respond.
            let has_caught_up = tokio::select! {
                biased;
                has_caught_up = self.advance_replicas() => has_caught_up,
                never = self.limit_doubt() => match never {},
            };
            if is_new_rollback && has_caught_up {
                tracing::info!("all replicas on this node have caught up after its restore");
            }
        }
    }

    /// Removes the operator's file, and returns whether it was there.
    fn take_acceptance(&self) -> bool {
        self.node.files.remove_file(&self.node.config.node.data_dir.join(ACCEPT_DATA_LOSS)).is_ok()
    }

    /// Runs until no replica is in doubt. Returns false if the operator has ended the wait by accepting data loss.
    async fn advance_replicas(&self) -> bool {
        let mut backoff = ROUND_BACKOFF;
        let mut logged_at = self.node.clock.now();
        while self.disk_rollback.is_active() {
            if self.take_acceptance() {
                let replicas = self.node.registry.recovering().catching_up.len();
                tracing::warn!(replicas, "found {ACCEPT_DATA_LOSS}: replicas vote although they have not caught up");
                self.disk_rollback.end_doubt();
                return false;
            }

            let mut has_advanced = self.advance(self.node.catalog.group()).await;
            let mut steps = stream::iter(self.node.replicas.all())
                .map(|replica| async move { self.advance(replica.group()).await })
                .buffer_unordered(CONCURRENT_STEPS)
                .boxed();
            while let Some(advanced) = steps.next().await {
                has_advanced |= advanced;
            }

            let local = self.local_groups();
            self.disk_rollback.retain(|group| local.contains(&group));
            if has_advanced {
                backoff.reset();
            }

            let now = self.node.clock.now();
            if now.saturating_duration_since(logged_at) >= LOG_INTERVAL {
                logged_at = now;
                self.log_waiting();
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
        true
    }

    /// Returns whether the replica has reached its next phase.
    async fn advance(&self, group: &GroupHandle) -> bool {
        if !group.is_catching_up() || group.is_stopped() {
            return false;
        }

        let others = self.other_voters(group);
        let phase = group.catch_up(&others, &self.node.links).await;
        if phase == Some(Phase::Current) && others.is_empty() {
            let name = self.node.display_name(group.id());
            // The mark of a shared group counts the records of all its partitions.
            let is_shared =
                self.node.catalog.read(|it| it.placement().set(group.id()).is_some_and(|set| set.is_shared()));
            let end = if is_shared {
                "each partition's current end".to_owned()
            } else {
                format!("offset {}", group.log().state().last_mark.unwrap_or(0))
            };
            tracing::error!(
                group = %group.id(),
                "{name}: this node has the only replica, and was restored from an older copy. Whatever it acknowledged \
                 after that copy is lost: any records from {end} on, whose offsets will be used again"
            );
        }
        phase.is_some()
    }

    /// The group's other voters. A partition's voters come from the catalog, as the restored log may have an old
    /// membership.
    fn other_voters(&self, group: &GroupHandle) -> BTreeSet<NodeId> {
        let assigned = self.node.catalog.read(|catalog| {
            let partition = catalog.placement().set(group.id())?;
            Some(partition.replicas.iter().chain(partition.target()).copied().collect())
        });
        let mut voters: BTreeSet<NodeId> = assigned.unwrap_or_else(|| group.members().0);
        if voters.is_empty() {
            // The copy is older than the replica's first entry, so any node may be a voter.
            voters.extend(self.node.addresses.all().into_iter().map(|(node, _)| node));
        }
        voters.remove(&self.node.id());
        voters
    }

    /// The groups that have a log here or are assigned here.
    fn local_groups(&self) -> BTreeSet<GroupId> {
        let mut groups: BTreeSet<_> = self.node.engine.groups().iter().map(|group| GroupId::new(group.0)).collect();
        let node = self.node.id();
        self.node.catalog.read(|catalog| groups.extend(catalog.placement().sets_on(node).map(|known| known.group)));
        groups
    }

    /// Once the catalog is current, limits the doubt to the groups that exist. Otherwise one replica that can't catch
    /// up would keep all others in doubt after each restart.
    async fn limit_doubt(&self) -> Infallible {
        let mut backoff = ROUND_BACKOFF;
        loop {
            // A further disk rollback during the wait raises the epoch, and `limit_to` then ignores this outdated call.
            let epoch = self.disk_rollback.epoch();
            if self.disk_rollback.doubts_all_groups()
                && self.disk_rollback.phase(GroupId::CATALOG) == Phase::Current
                && self.node.catalog.catch_up().await
            {
                let newest =
                    self.node.catalog.read(|catalog| catalog.placement().sets().map(|known| known.group).max());
                self.disk_rollback.limit_to(epoch, newest.unwrap_or(GroupId::CATALOG), self.local_groups());
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    fn log_waiting(&self) {
        let waiting = self.node.registry.recovering().catching_up;
        let Some(first) = waiting.first() else { return };
        let name = self.node.display_name(*first);
        let needs = match self.disk_rollback.phase(*first) {
            Phase::Surveying => "a leader, or a response from all its other replicas: are their nodes running?",
            Phase::CatchingUp(_) | Phase::Current => "more entries from its leader",
        };
        tracing::warn!(replicas = waiting.len(), "replicas are catching up after a restore; {name} needs {needs}");
    }
}
