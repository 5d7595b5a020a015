//! The Raft membership of the catalog: every registered node replicates it, and up to seven vote.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use busbar_planted::{Bug, planted};
use busbar_proto::NodeId;

use crate::{
    cluster::{LocalNode, healing, usability::Usability, voters::View},
    controller::placement::lag::can_lead,
    raft::{GroupError, network::link::Lane},
};

const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// A voter that is down for this long is replaced. Most restarts are quicker.
const DEAD_AFTER: Duration = Duration::from_secs(10);

/// Healing leaves at least this many voters. Fewer would survive no failure, even after the others return.
const VOTERS_MIN: usize = 3;

/// How long a change waits for the next reports of the nodes that it counts on. They report every second.
const REPORTS_WAIT: Duration = Duration::from_millis(1500);
const REPORTS_POLL: Duration = Duration::from_millis(50);

/// Adjusts the catalog's voters and learners while this node leads the catalog.
pub(crate) struct CatalogVoters {
    node: Arc<LocalNode>,
    /// The voters that this node last logged.
    logged: BTreeSet<NodeId>,
    /// The voters that are down, and since when this leader has seen that.
    down_since: BTreeMap<NodeId, Instant>,
}

impl CatalogVoters {
    pub(crate) fn new(node: Arc<LocalNode>) -> Self {
        Self { node, logged: BTreeSet::new(), down_since: BTreeMap::new() }
    }

    /// Checks the membership periodically while this node leads the catalog.
    pub(crate) async fn run(mut self) {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            if !self.node.catalog.group().leadership().is_self {
                self.down_since.clear();
            } else if let Err(error) = self.adjust().await {
                tracing::warn!(%error, "the catalog's membership could not be adjusted; retrying");
            }
        }
    }

    /// Adds new nodes as learners, and takes one step toward the wanted voters. If the voters need no change, removes
    /// the learners that have left the cluster.
    async fn adjust(&mut self) -> Result<(), GroupError> {
        let node = self.node.clone();
        let group = node.catalog.group();
        let nodes: BTreeSet<NodeId> = node.catalog.read(|catalog| catalog.nodes().ids().collect());
        if nodes.is_empty() || !group.may_change_members() {
            return Ok(()); // no node has registered yet, or a change is in progress
        }

        let (voters, learners) = group.members();
        if voters != self.logged && !group.is_joint_consensus() {
            tracing::info!(?voters, "the catalog's voters are committed");
            self.logged.clone_from(&voters);
        }

        let mut replicating = self.running_initial_nodes();
        replicating.extend(nodes);
        for node in replicating.iter().filter(|node| !voters.contains(node) && !learners.contains(node)) {
            tracing::info!(%node, "adding a node to the catalog as a learner");
            group.add_learner(*node).await?;
        }

        let view = self.view(voters.clone(), &learners);
        match Step::next(node.id(), &voters, view.wanted(), |voter| view.up.contains(&voter)) {
            Step::Transfer(target) => return group.transfer_leader(target).await,
            Step::Change(wanted) => {
                if needs_new_reports(&voters, &wanted, &view.up) && !self.are_still_up(&wanted & &view.up).await {
                    return Ok(());
                }
                tracing::info!(?voters, ?wanted, "changing the catalog's voters");
                return group.set_voters(wanted).await;
            }
            // The previous leader was lost in the middle of a membership change.
            Step::Keep if group.is_joint_consensus() => return group.set_voters(voters).await,
            Step::Keep => {}
        }

        let gone = &learners - &replicating;
        if !gone.is_empty() {
            group.remove_learners(gone).await?;
        }
        Ok(())
    }

    /// Waits briefly for a new report from each of `nodes`. Returns whether all arrive under the same leadership.
    ///
    /// A node counts as up for seconds after it has failed. If such nodes were most of the new voters, the catalog
    /// would have no quorum, not even to undo the change.
    async fn are_still_up(&self, nodes: BTreeSet<NodeId>) -> bool {
        let node = &self.node;
        let since = node.clock.now();
        let leadership = node.catalog.group().leadership();
        let has_reported = |other: &NodeId| *other == node.id() || node.leaders.has_reported_since(*other, since);
        let reported = async {
            // The planted bug is deliberate, for the simulator's self-test.
            while !nodes.iter().all(has_reported) && !planted(Bug::CountOnFailedVoters) {
                tokio::time::sleep(REPORTS_POLL).await;
            }
        };
        tokio::time::timeout(REPORTS_WAIT, reported).await.is_ok() && node.catalog.group().leadership() == leadership
    }

    /// Collects the facts from which the next voters are chosen, and updates `down_since`.
    fn view(&mut self, voters: BTreeSet<NodeId>, learners: &BTreeSet<NodeId>) -> View {
        let node = &self.node;
        let now = node.clock.now();
        let is_up = |other: &NodeId| *other == node.id() || node.leaders.is_alive(*other, now);
        let up: BTreeSet<NodeId> = voters.union(learners).copied().filter(is_up).collect();

        // A voter counts as dead after `DEAD_AFTER`, and is replaced if a spare node exists.
        let down_voters = &voters - &up;
        self.down_since.retain(|voter, _| down_voters.contains(voter));
        let mut dead = BTreeSet::new();
        for voter in down_voters {
            let since = *self.down_since.entry(voter).or_insert(now);
            if since + DEAD_AFTER <= now {
                dead.insert(voter);
            }
        }

        let lags = node.catalog.group().lags();
        let caught_up = lags.iter().filter(|lag| can_lead(lag) && learners.contains(&lag.node)).map(|lag| lag.node);
        // Healing gives a node up after `cluster.heal_after_ms`, and rebuilds its replicas elsewhere.
        let given_up = BTreeSet::from_iter(healing::dead_nodes(node));
        let faulty = BTreeSet::from_iter(Usability::of(node).not_working());

        node.catalog.read(|catalog| {
            let nodes = catalog.nodes();
            let mut serving: BTreeSet<NodeId> = nodes.iter().filter(|it| !it.draining).map(|it| it.id).collect();
            let spare = caught_up.filter(|learner| serving.contains(learner)).collect();
            // An initial voter that has not registered may still do so.
            serving.extend(voters.iter().filter(|voter| nodes.get(**voter).is_none() && !nodes.is_removed(**voter)));

            // Nodes that are given up do not count toward the number of voters, so that the next loss costs no quorum.
            let remaining = &serving - &given_up;
            // The planted bug is deliberate, for the simulator's self-test.
            if remaining.intersection(&up).count() >= VOTERS_MIN && !planted(Bug::HealingKeepsDeadVoters) {
                serving = remaining;
            }
            View { leader: node.id(), voters, serving, spare, up, faulty, dead, racks: nodes.racks() }
        })
    }

    /// Initial nodes beyond the first voters can register only once they replicate the catalog. One that does not run
    /// is left out, because it would hold the feature level back.
    fn running_initial_nodes(&self) -> BTreeSet<NodeId> {
        let listed = self.node.config.cluster.initial_nodes.iter().map(|listed| NodeId::new(listed.id));
        let is_removed = |node: NodeId| self.node.catalog.read(|catalog| catalog.nodes().is_removed(node));
        let others = listed.filter(|node| *node != self.node.id() && !is_removed(*node));
        others.filter(|node| self.node.links.get(*node, Lane::Control).is_up()).collect()
    }
}

/// Whether a change of the voters waits for [`CatalogVoters::are_still_up`]: it removes a running voter, or raises the
/// number of voters. Either can make the quorum rest on nodes that have just failed. Fewer than [`VOTERS_MIN`] voters
/// survive no failure anyway, so a new cluster grows to that number without waiting.
fn needs_new_reports(voters: &BTreeSet<NodeId>, wanted: &BTreeSet<NodeId>, up: &BTreeSet<NodeId>) -> bool {
    let loses_running_voter = voters.difference(wanted).any(|voter| up.contains(voter));
    let grows = wanted.len() > voters.len().max(VOTERS_MIN);
    loses_running_voter || grows
}

/// The next step of the catalog's leader toward the wanted voters.
#[derive(Debug, PartialEq, Eq)]
enum Step {
    /// Change nothing.
    Keep,
    /// The leader must leave the voters, so it first transfers leadership to this node.
    Transfer(NodeId),
    /// Change the voters to this set.
    Change(BTreeSet<NodeId>),
}

impl Step {
    /// Only a current voter can be the transfer target: no other node could win the election.
    fn next(
        leader: NodeId,
        voters: &BTreeSet<NodeId>,
        mut wanted: BTreeSet<NodeId>,
        is_alive: impl Fn(NodeId) -> bool,
    ) -> Self {
        if wanted.is_empty() {
            return Self::Keep;
        }
        if !wanted.contains(&leader) {
            if let Some(target) = voters.intersection(&wanted).copied().find(|node| is_alive(*node)) {
                return Self::Transfer(target);
            }
            wanted.insert(leader); // until one of the wanted nodes is a voter
        }
        if wanted == *voters { Self::Keep } else { Self::Change(wanted) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nodes(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().copied().map(NodeId::new).collect()
    }

    #[test]
    fn a_change_waits_for_reports_if_its_quorum_may_rest_on_new_voters() {
        for (voters, wanted, up, waits) in [
            // If 3, 4 and 5 have just failed, the old voters have a quorum, and the new ones have none.
            (nodes(&[1, 2, 3]), nodes(&[1, 2, 3, 4, 5]), nodes(&[1, 2, 3, 4, 5]), true),
            (nodes(&[1, 2, 3]), nodes(&[1, 4, 5]), nodes(&[1, 2, 3, 4, 5]), true),
            (nodes(&[1, 2, 3]), nodes(&[1, 2, 4]), nodes(&[1, 2, 4]), false),
            (nodes(&[1]), nodes(&[1, 2, 3]), nodes(&[1, 2, 3]), false),
            (nodes(&[1]), nodes(&[1, 2, 3, 4, 5]), nodes(&[1, 2, 3, 4, 5]), true),
        ] {
            assert_eq!(needs_new_reports(&voters, &wanted, &up), waits, "{voters:?} to {wanted:?}");
        }
    }

    #[test]
    fn the_catalog_leader_is_removed_last() {
        let is_alive = |node: NodeId| node != NodeId::new(2);
        for (voters, wanted, want) in [
            (nodes(&[1, 2, 3]), nodes(&[1, 2, 3]), Step::Keep),
            (nodes(&[1, 2, 3]), nodes(&[1, 2, 4]), Step::Change(nodes(&[1, 2, 4]))),
            (nodes(&[1, 2, 3]), nodes(&[2, 3, 4]), Step::Transfer(NodeId::new(3))),
            (nodes(&[1, 2, 3]), nodes(&[4, 5, 6]), Step::Change(nodes(&[1, 4, 5, 6]))),
            (nodes(&[1, 4, 5, 6]), nodes(&[4, 5, 6]), Step::Transfer(NodeId::new(4))),
            (nodes(&[1, 2]), nodes(&[2]), Step::Keep),
            (nodes(&[1]), nodes(&[]), Step::Keep),
        ] {
            let got = Step::next(NodeId::new(1), &voters, wanted.clone(), is_alive);
            assert_eq!(got, want, "{voters:?} to {wanted:?}");
        }
    }
}
