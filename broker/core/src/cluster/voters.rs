//! Chooses the voters of the catalog. This file has no effects; `controller::cluster::catalog_voters` changes the
//! membership.
//!
//! Invariants: a quorum of the chosen voters is up. A voter that is down leaves only for a node that is up, or if there
//! are too many, so a partition of the network does not shrink the voters to one side.

use std::collections::BTreeSet;

use busbar_machine::catalog::Racks;
use busbar_planted::{Bug, planted};
use busbar_proto::NodeId;

use super::quorum::is_quorum;

/// The numbers of voters, largest first. An even number would survive no more failures than the next lower one.
const COUNTS: [usize; 3] = [7, 5, 3];

/// How many of `nodes` should vote: the largest of [`COUNTS`] that can survive the loss of a rack, or else the largest
/// that the nodes can fill. With fewer than three nodes, all vote.
pub(crate) fn voter_count(nodes: &BTreeSet<NodeId>, racks: &Racks) -> usize {
    // The planted bug is deliberate, for the simulator's self-test.
    if planted(Bug::ThreeVoters) {
        return nodes.len().min(3);
    }

    for count in COUNTS {
        if can_survive_rack_loss(count, nodes, racks) {
            return count;
        }
    }
    COUNTS.into_iter().find(|count| *count <= nodes.len()).unwrap_or(nodes.len())
}

/// Whether `count` voters can be chosen from `nodes` so that each rack has only a minority of them.
fn can_survive_rack_loss(count: usize, nodes: &BTreeSet<NodeId>, racks: &Racks) -> bool {
    let per_rack_max = count / 2;
    let mut eligible = 0;
    for &node in nodes {
        // 1 for the node with the lowest id in its rack, 2 for the next, and so on.
        let rank_in_rack = racks.count_in_rack_of(node, nodes.range(..=node));
        if rank_in_rack <= per_rack_max {
            eligible += 1;
        }
    }
    eligible >= count
}

/// The cluster as the catalog's leader sees it.
#[derive(Debug)]
pub(crate) struct View {
    pub(crate) leader: NodeId,
    pub(crate) voters: BTreeSet<NodeId>,
    /// The nodes that are neither draining nor removed, with the voters that have not registered yet.
    pub(crate) serving: BTreeSet<NodeId>,
    /// The serving learners that respond and have caught up. An empty voter could cost the catalog its quorum.
    pub(crate) spare: BTreeSet<NodeId>,
    pub(crate) up: BTreeSet<NodeId>,
    /// The nodes that are not working. A full or stalled node counts as up, but gets a vote only to fill a vacancy.
    pub(crate) faulty: BTreeSet<NodeId>,
    /// The voters that have been down for longer than a restart takes.
    pub(crate) dead: BTreeSet<NodeId>,
    pub(crate) racks: Racks,
}

impl View {
    /// The voters to change to next: fills vacancies, replaces dead voters, drops surplus voters, and spreads the rest
    /// over racks. Returns the current voters if no quorum of the result would be up.
    pub(crate) fn wanted(&self) -> BTreeSet<NodeId> {
        let count = voter_count(&self.serving, &self.racks);
        let mut wanted = &self.voters & &self.serving;
        let fill_to = count.min(self.size_max(&wanted));
        while wanted.len() < fill_to
            && let Some(joining) = self.least_crowded(&wanted)
        {
            wanted.insert(joining);
        }

        self.replace_dead(&mut wanted, count);

        // While one voter is down, all other voters are needed.
        if wanted.is_subset(&self.up) {
            while wanted.len() > count
                && let Some(leaving) = self.most_crowded(&wanted)
            {
                wanted.remove(&leaving);
            }
            self.spread(&mut wanted);
        }

        if is_quorum(&wanted, |node| self.up.contains(&node)) { wanted } else { self.voters.clone() }
    }

    /// The voters grow only while all are up, and straight to an odd number. Any other growth would raise the quorum,
    /// and survive no more failures.
    fn size_max(&self, staying: &BTreeSet<NodeId>) -> usize {
        let working = self.spare.intersection(&self.up).filter(|node| !self.faulty.contains(node));
        let available = staying.len() + working.count();
        let grown = COUNTS.into_iter().find(|count| *count <= available && staying.is_subset(&self.up));
        grown.unwrap_or(0).max(self.voters.len()).max(3)
    }

    /// Drops dead voters while there are more than `count` voters, and replaces the other dead ones with spare nodes.
    fn replace_dead(&self, wanted: &mut BTreeSet<NodeId>, count: usize) {
        let dead_voters: Vec<NodeId> = self.dead.intersection(wanted).copied().collect();
        for dead in dead_voters {
            let is_surplus = wanted.len() > count;
            wanted.remove(&dead);
            if !is_surplus {
                // Without a spare node, the dead voter stays.
                let successor = self.least_crowded(wanted).unwrap_or(dead);
                wanted.insert(successor);
            }
        }
    }

    /// A spare node that is up and not in `wanted`. Prefers a working node, and then the rack with the fewest voters.
    fn least_crowded(&self, wanted: &BTreeSet<NodeId>) -> Option<NodeId> {
        let free = self.spare.difference(wanted).filter(|node| self.up.contains(node));
        free.copied().min_by_key(|node| (self.faulty.contains(node), self.racks.count_in_rack_of(*node, wanted)))
    }

    /// A voter from the rack with the most voters. Never the leader, which would have to hand over first.
    fn most_crowded(&self, wanted: &BTreeSet<NodeId>) -> Option<NodeId> {
        let others = wanted.iter().copied().filter(|node| *node != self.leader);
        others.max_by_key(|node| (self.racks.count_in_rack_of(*node, wanted), self.faulty.contains(node)))
    }

    /// Replaces one voter, if that spreads the voters more evenly over the racks.
    fn spread(&self, wanted: &mut BTreeSet<NodeId>) {
        let joining = self.least_crowded(wanted).filter(|node| !self.faulty.contains(node));
        let Some((leaving, joining)) = self.most_crowded(wanted).zip(joining) else { return };
        // With a difference of only one voter, the two racks would just swap their counts.
        if self.racks.count_in_rack_of(joining, &*wanted) + 2 <= self.racks.count_in_rack_of(leaving, &*wanted) {
            wanted.remove(&leaving);
            wanted.insert(joining);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One letter for each node, from 1 on. A voter is up (`V`), down (`D`), dead (`X`) or draining (`L`). In lower case
    /// it is a learner, and `b` is one that is behind. The leader is node 1. `racks` has a letter for each node, or none.
    /// A node with a full disk is `F` or `f`.
    fn view(states: &str, racks: &str) -> View {
        let ids = || (1..).map(NodeId::new);
        let with =
            |letters: &str| ids().zip(states.chars()).filter(|it| letters.contains(it.1)).map(|it| it.0).collect();
        View {
            leader: NodeId::new(1),
            voters: with("VDXLF"),
            serving: with("VDXFvdxbf"),
            spare: with("vf"),
            up: with("VLFvlbf"),
            faulty: with("Ff"),
            dead: with("Xx"),
            racks: Racks::new(ids().zip(racks.split_inclusive(|_| true))),
        }
    }

    fn wanted(states: &str, racks: &str) -> String {
        view(states, racks).wanted().iter().map(ToString::to_string).collect()
    }

    #[test]
    fn the_voters_follow_the_size_of_the_cluster() {
        let cases = [
            ("Vv", "12"),
            ("Vvb", "12"),
            ("VVVv", "123"),
            ("VVVV", "123"),
            ("VVVvv", "12345"),
            ("VVVvb", "123"),
            ("VVDvv", "123"),
            ("VVVvvv", "12345"),
            ("VVVvvvvvv", "1234567"),
            ("VVVVL", "123"),
            ("VVL", "12"),
        ];
        for (states, voters) in cases {
            assert_eq!(wanted(states, ""), voters, "{states}");
        }
    }

    #[test]
    fn a_dead_voter_is_replaced_and_no_change_costs_the_quorum() {
        let cases = [
            ("VVDv", "123", "it may be restarting"),
            ("VVXv", "124", "a spare node takes its place"),
            ("VVXb", "123", "the only other node is behind"),
            ("VVVXX", "12345", "the others may be on the far side of a partition"),
            ("VVXV", "124", "there is one too many"),
            ("VVDV", "1234", "the others are needed while it is down"),
            ("VLX", "123", "the node that is drained is needed"),
            ("VLXv", "134", "the spare node fills the gap first"),
            ("VLDv", "134", "a spare node replaces the one that is drained"),
        ];
        for (states, voters, why) in cases {
            assert_eq!(wanted(states, ""), voters, "{states}: {why}");
        }
    }

    #[test]
    fn a_full_disk_gets_a_vote_only_to_fill_a_vacancy() {
        let cases = [
            ("VVVff", "", "123", "five voters would survive fewer failures"),
            ("VVVfvv", "", "12356", "enough other nodes have space"),
            ("VVLfv", "", "125", "a node with space replaces the drained node"),
            ("VFVVL", "", "134", "the full node loses its vote first"),
            ("VVVf", "aabc", "123", "another rack is not worth a full disk"),
            ("VVXf", "", "124", "a full node is better than a dead node"),
        ];
        for (states, racks, voters, why) in cases {
            assert_eq!(wanted(states, racks), voters, "{states}: {why}");
        }
    }

    #[test]
    fn the_voters_survive_the_loss_of_a_rack_if_they_can() {
        let cases = [
            ("VVVvvv", "aabbcc", "12345"),
            ("VVVvv", "aaabc", "124"),
            ("VVvVv", "aaabc", "145"),
            ("VvvVV", "aaabc", "145"),
            ("VVVVV", "aaabc", "145"),
            ("VVDvv", "aaabc", "123"),
            ("VVVvv", "aaabb", "12345"),
            ("VVVVVvv", "abcaaaa", "123"),
        ];
        for (states, racks, voters) in cases {
            assert_eq!(wanted(states, racks), voters, "{states} in {racks}");
        }
    }
}
