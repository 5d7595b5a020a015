//! Partition moves. The leader of a partition carries out the move that the catalog describes, one step per tick, from
//! whatever state it finds, so a new leader continues where the last one stopped. The same tick drives [`DiskPressure`]
//! and [`LeaderBalancer`].
//!
//! ```text
//!   replicas {1,2,3}, to {2,3,4}:   add learner 4 ▸ it catches up ▸ voters {2,3,4}+self ▸ self not in to? transfer
//!                                   ▸ voters {2,3,4} ▸ FinishMove
//! ```
//! Invariants: only a replica that has the log and responds becomes a voter, because a dead voter could cost the
//! partition its quorum, and undoing the change needs a quorum. A move is finished when only the new voters are in
//! effect.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use busbar_machine::catalog::Command;
use busbar_proto::{GroupId, NodeId};
use parking_lot::Mutex;

use super::{
    disk_pressure::DiskPressure,
    lag::{can_vote, is_responsive},
    leadership::LeaderBalancer,
    stale_replica::prepare_learner,
};
use crate::{
    cluster::{LocalNode, LocalReplica},
    raft::{GroupError, GroupHandle},
};

const TICK: Duration = Duration::from_millis(300);

struct Move {
    group: GroupId,
    move_id: u64,
    to: Vec<NodeId>,
}

/// Carries out the moves of the partitions that this node leads.
pub(crate) struct MoveController {
    node: Arc<LocalNode>,
    disk_pressure: Arc<DiskPressure>,
    balancer: LeaderBalancer,
    /// Groups for which a task is running a step of the move.
    in_progress: Mutex<BTreeSet<GroupId>>,
}

impl MoveController {
    pub(crate) fn new(node: Arc<LocalNode>, disk_pressure: Arc<DiskPressure>) -> Self {
        let balancer = LeaderBalancer::new(node.clone(), disk_pressure.clone());
        Self { node, disk_pressure, balancer, in_progress: Mutex::default() }
    }

    pub(crate) async fn run(self: Arc<Self>) {
        loop {
            tokio::time::sleep(TICK).await;
            for step in self.local_moves() {
                let Some(replica) = self.node.replicas.get(step.group) else { continue };
                if !replica.group().leadership().is_self || !self.in_progress.lock().insert(step.group) {
                    continue;
                }
                let controller = self.clone();
                self.node.tasks.spawn("move partition", async move {
                    let group = step.group;
                    if let Err(error) = controller.advance_move(&replica, step).await {
                        tracing::warn!(%error, "a step of a partition move failed; retrying");
                    }
                    controller.in_progress.lock().remove(&group);
                });
            }
            self.disk_pressure.check().await;
            self.balancer.transfer_on_missing_checkpoint().await;
            self.balancer.restore_preferred_leaders().await;
        }
    }

    fn local_moves(&self) -> Vec<Move> {
        self.node.catalog.read(|catalog| {
            let mine = catalog.partitions_of_node(self.node.id()).filter_map(|partition| {
                let to = partition.moving_to.clone()?;
                Some(Move { group: partition.group, move_id: partition.move_id, to })
            });
            mine.collect()
        })
    }

    async fn advance_move(&self, replica: &LocalReplica, step: Move) -> Result<(), GroupError> {
        let group = replica.group();
        if !group.may_change_members() {
            return Ok(()); // the current membership is not committed yet
        }
        let target: BTreeSet<NodeId> = step.to.iter().copied().collect();
        let (voters, learners) = group.members();
        let is_joint = group.is_joint_consensus();
        if voters == target && !is_joint {
            if !learners.is_empty() {
                group.remove_learners(learners).await?;
            }
            let finish = Command::FinishMove { group: step.group, move_id: step.move_id, replicas: step.to };
            if let Err(refusal) = self.node.catalog.submit(finish).await {
                tracing::warn!(group = %step.group, %refusal, "a finished move is not recorded yet; retrying");
            }
            return Ok(());
        }
        let joining: BTreeSet<NodeId> = target.difference(&voters).copied().collect();
        for node in joining.difference(&learners) {
            if prepare_learner(&self.node, replica, *node).await {
                group.add_learner(*node).await?;
            }
        }
        if !joining.is_empty() && !have_caught_up(group, &joining).await {
            return Ok(()); // the next tick continues, perhaps with another target
        }
        let stays = target.contains(&self.node.id());
        let mut next = target.clone();
        if !stays {
            next.insert(self.node.id()); // until leadership is transferred
        }
        if next != voters || is_joint {
            group.set_voters(next).await?;
        }
        if stays {
            return Ok(());
        }
        let lags = group.lags();
        let is_up = |node: &&NodeId| lags.iter().any(|lag| lag.node == **node && is_responsive(lag));
        match step.to.iter().find(is_up) {
            Some(new_leader) => group.transfer_leader(*new_leader).await,
            None => Ok(()),
        }
    }
}

/// Whether these learners have everything that the log held one tick ago.
async fn have_caught_up(group: &GroupHandle, joining: &BTreeSet<NodeId>) -> bool {
    let end = group.progress().last.map(|last| last.index);
    tokio::time::sleep(TICK).await;
    let lags = group.lags();
    let have_all = joining.iter().all(|node| lags.iter().any(|lag| lag.node == *node && can_vote(lag, end)));
    if !have_all {
        tracing::debug!(group = %group.id(), ?joining, ?end, ?lags, "a move is waiting for its new replicas");
    }
    have_all
}
