//! Partitions on their way: the leader of a partition that the catalog wants elsewhere carries the move out, one step a
//! look, from whatever state it finds; a leader that takes over half-way goes on where the last one stopped. The same
//! loop hands leadership back to the preferred replica, a few at a time.
//!
//! ```text
//!   replicas {1,2,3}, to {2,3,4}:   add learner 4 ▸ it has the log ▸ voters {2,3,4}+self ▸ self not in to? transfer
//!                                   ▸ voters {2,3,4} ▸ FinishMove
//! ```
//! Invariants: only who has the log and answers is made a voter, as one that is lost could leave its partition without
//! a majority, and that can't be taken back without one; a move is done when the new voters alone are in force.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use busbar_machine::catalog::Command;
use busbar_proto::{GroupId, LogIndex, NodeId};
use parking_lot::Mutex;

use super::{broker::Broker, hosted::Hosted, leaders::SILENCE_MAX};
use crate::raft::group::{GroupError, GroupHandle, Lag};

const TICK: Duration = Duration::from_millis(300);
/// Leaderships handed back in one tick: no storm after a failure.
const HAND_BACKS_PER_TICK: usize = 4;
/// A preferred replica takes over only when it is at most this many entries behind.
const LAG_MAX: u64 = 64;

struct Move {
    group: GroupId,
    move_id: u64,
    to: Vec<NodeId>,
}

impl Broker {
    pub(super) async fn keep_moving(self: Arc<Self>) {
        let under_way = Arc::new(Mutex::new(BTreeSet::new()));
        loop {
            tokio::time::sleep(TICK).await;
            for step in self.moves_here() {
                let Some(replica) = self.replicas.read().get(&step.group).cloned() else { continue };
                if !replica.group().leadership().is_self || !under_way.lock().insert(step.group) {
                    continue;
                }
                let (broker, under_way) = (self.clone(), under_way.clone());
                self.tasks().spawn("move partition", async move {
                    let group = step.group;
                    if let Err(error) = broker.advance_move(&replica, step).await {
                        tracing::warn!(%error, "a move does not get on; trying again");
                    }
                    under_way.lock().remove(&group);
                });
            }
            self.heed_disks().await;
            self.hand_over_where_short().await;
            self.hand_back_leadership().await;
        }
    }

    fn moves_here(&self) -> Vec<Move> {
        self.cluster().read(|catalog| {
            let mine = catalog.partitions_of_node(self.node()).filter_map(|partition| {
                let to = partition.moving_to.clone()?;
                Some(Move { group: partition.group, move_id: partition.move_id, to })
            });
            mine.collect()
        })
    }

    async fn advance_move(&self, replica: &Hosted, step: Move) -> Result<(), GroupError> {
        let group = replica.group();
        if !group.may_change_members() {
            return Ok(()); // what is in force may yet be taken back
        }
        let target: BTreeSet<NodeId> = step.to.iter().copied().collect();
        let (voters, learners) = group.members();
        let half_changed = group.is_joint_consensus();
        if voters == target && !half_changed {
            if !learners.is_empty() {
                group.remove_learners(learners).await?;
            }
            let finish = Command::FinishMove { group: step.group, move_id: step.move_id, replicas: step.to };
            if let Err(refusal) = self.cluster().submit(finish).await {
                tracing::warn!(group = %step.group, %refusal, "a finished move is not recorded yet; trying again");
            }
            return Ok(());
        }
        let joining: BTreeSet<NodeId> = target.difference(&voters).copied().collect();
        for node in joining.difference(&learners) {
            if self.begins_anew(replica, *node).await {
                group.add_learner(*node).await?;
            }
        }
        if !joining.is_empty() && !have_caught_up(group, &joining).await {
            return Ok(()); // the next look goes on, perhaps to another target
        }
        let stays = target.contains(&self.node());
        let mut next = target.clone();
        if !stays {
            next.insert(self.node()); // until the leadership is elsewhere
        }
        if next != voters || half_changed {
            group.set_voters(next).await?;
        }
        if stays {
            return Ok(());
        }
        let lags = group.lags();
        let is_there = |node: &&NodeId| lags.iter().any(|lag| lag.node == **node && answers(lag));
        match step.to.iter().find(is_there) {
            Some(heir) => group.transfer_leader(*heir).await,
            None => Ok(()),
        }
    }

    /// Has another replica lead where one needs a checkpoint that is lost here.
    async fn hand_over_where_short(&self) {
        for replica in self.local().into_iter().filter(|replica| replica.group().take_checkpoint_miss()) {
            let (group, now) = (replica.group(), self.clock().now());
            // Who takes over may have lost it, too: then it goes on from there, and not at once.
            if !group.leadership().is_self || !self.relief.lock().begin(replica.group_id(), now) {
                continue;
            }
            let ((voters, _), lags) = (group.members(), group.lags());
            let heir =
                lags.iter().find(|lag| voters.contains(&lag.node) && can_lead(lag) && self.parts.links.is_up(lag.node));
            tracing::warn!(group = %replica.group_id(), heir = ?heir.map(|lag| lag.node),
                "a replica has to begin anew, and the checkpoint for that is lost here: another one is to lead");
            if let Some(heir) = heir
                && let Err(error) = group.transfer_leader(heir.node).await
            {
                tracing::debug!(%error, "leadership could not be given away now");
            }
        }
    }

    /// Gives leadership of partitions back to their preferred replica when that has caught up.
    async fn hand_back_leadership(&self) {
        // As of this node's last report, which spares a look into each group: one that leads no more knows of no lags.
        let (led, now) = (self.leaders().led_by(self.node()), self.clock().now());
        let wanted: Vec<(GroupId, NodeId)> = self.cluster().read(|catalog| {
            let mine = led.iter().filter_map(|group| catalog.partition(*group));
            let settled = mine.filter(|partition| partition.moving_to.is_none());
            settled.filter_map(|partition| Some((partition.group, *partition.replicas.first()?))).collect()
        });
        let away = wanted
            .into_iter()
            .filter(|(_, preferred)| *preferred != self.node() && self.leaders().is_alive(*preferred, now))
            .filter(|(_, preferred)| {
                self.leaders().has_had_room(*preferred, now) && self.parts.links.is_up(*preferred)
            });
        let mut given = 0;
        for (group, preferred) in away {
            if given == HAND_BACKS_PER_TICK {
                return;
            }
            let Some(replica) = self.replicas.read().get(&group).cloned() else { continue };
            let lags = replica.group().lags();
            // Whoever has to begin anew may need what the preferred replica has lost.
            let have_begun = lags.iter().filter(|lag| answers(lag)).all(|lag| lag.has.is_some());
            if have_begun && lags.iter().any(|lag| lag.node == preferred && can_lead(lag)) {
                given += 1;
                if let Err(error) = replica.group().transfer_leader(preferred).await {
                    tracing::debug!(%error, "leadership could not be handed back now");
                }
            }
        }
    }

    /// Gives every leadership to the replica that is least behind, of those with room on their disks if there are any; before a
    /// stop. Waits shortly for the new leaders.
    pub(super) async fn give_leadership_away(&self, replicas: &[Hosted]) {
        let (mut given, full) = (Vec::new(), self.leaders().full_disks());
        for replica in replicas.iter().filter(|replica| replica.group().leadership().is_self) {
            let ((voters, _), lags) = (replica.group().members(), replica.group().lags());
            let heirs = lags.iter().filter(|lag| voters.contains(&lag.node) && answers(lag));
            let up = heirs.filter(|lag| self.parts.links.is_up(lag.node));
            let Some(best) = up.min_by_key(|lag| (full.contains(&lag.node), lag.entries)) else { continue };
            if replica.group().transfer_leader(best.node).await.is_ok() {
                given.push(replica.clone());
            }
        }
        let gone = given.iter().map(|replica| async {
            let mut watch = replica.group().watch_leadership();
            while watch.current().is_self && watch.changed().await {}
        });
        let _ = tokio::time::timeout(Duration::from_secs(2), futures::future::join_all(gone)).await;
    }
}

/// Whether the replica itself has answered lately. That its node lives says little: it may have thousands of others to
/// open first, or can't open this one.
pub(super) fn answers(lag: &Lag) -> bool {
    lag.silent.is_some_and(|silent| silent <= SILENCE_MAX)
}

/// Whether a replica could lead at once.
pub(super) fn can_lead(lag: &Lag) -> bool {
    lag.has.is_some() && lag.entries <= LAG_MAX && answers(lag)
}

/// Whether a replica may become a voter: it has the log up to `end`, and answers.
fn can_vote(lag: &Lag, end: Option<LogIndex>) -> bool {
    lag.has >= end && answers(lag)
}

/// Whether these learners have all that the log held a moment ago.
async fn have_caught_up(group: &GroupHandle, joining: &BTreeSet<NodeId>) -> bool {
    let end = group.progress().last.map(|last| last.index);
    tokio::time::sleep(TICK).await;
    let lags = group.lags();
    let have_all = joining.iter().all(|node| lags.iter().any(|lag| lag.node == *node && can_vote(lag, end)));
    if !have_all {
        tracing::debug!(group = %group.id(), ?joining, ?end, ?lags, "a move waits for its new replicas");
    }
    have_all
}

#[cfg(test)]
mod tests {
    use super::*;

    /// openraft takes a learner for caught up that is less than 5,000 entries behind: any, in a partition with fewer.
    #[test]
    fn who_has_nothing_or_does_not_answer_neither_votes_nor_leads() {
        let end = Some(LogIndex::new(20));
        for (has, entries, silent_ms, votes, leads, what) in [
            (Some(20), 0, Some(100), true, true, "has everything"),
            (Some(22), 3, Some(100), true, true, "lacks what came since"),
            (Some(19), 1, Some(100), false, true, "is a moment behind"),
            (Some(20), 900, Some(100), true, false, "can't keep up with much at once"),
            (Some(20), 0, Some(60_000), false, false, "is lost"),
            (None, 21, Some(100), false, false, "is new: all of the log is less than may be missing"),
            (None, 21, None, false, false, "is not open yet, on a node that lives"),
        ] {
            let silent = silent_ms.map(Duration::from_millis);
            let lag = Lag { node: NodeId::new(4), has: has.map(LogIndex::new), entries, silent };
            assert_eq!((can_vote(&lag, end), can_lead(&lag)), (votes, leads), "one that {what}");
        }
    }
}
