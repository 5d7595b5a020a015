//! openraft's membership, with each node's role computed once.
//!
//! A follower's core asks for a role about 20 times for each entry, and openraft's type searches four trees each time.
//! The scans of all groups ask for the voters, which openraft's type collects into a new set each time.
//!
//! Invariant: openraft's type decides every quorum, role and change. [`Members`] only caches the answers.

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    fmt,
};

use openraft::{
    ChangeMembers,
    errors::MembershipError,
    impls::EmptyNode,
    membership::{NodeRef, NodeRole, RaftMembership, RaftMembershipEdit},
};

type Membership = openraft::Membership<u64, EmptyNode>;

/// The voters and learners of a group.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Members {
    rules: Box<Membership>,
    /// All members, sorted by id.
    nodes: Box<[Member]>,
}

#[derive(Clone, PartialEq, Eq)]
struct Member {
    id: u64,
    role: NodeRole,
    is_read_voter: bool,
    is_write_voter: bool,
}

impl Members {
    /// One set of voters, or two during a change.
    pub(crate) fn voter_sets(&self) -> &[BTreeSet<u64>] {
        self.rules.get_joint_config()
    }

    /// The voters of all sets, in ascending order.
    pub(crate) fn voters(&self) -> impl Iterator<Item = u64> {
        self.nodes.iter().filter(|node| node.is_write_voter).map(|node| node.id)
    }

    pub(crate) fn learners(&self) -> impl Iterator<Item = u64> {
        self.nodes.iter().filter(|node| !node.is_write_voter).map(|node| node.id)
    }

    /// Whether the nodes that are up are a majority of each set of voters.
    pub(crate) fn is_quorum(&self, is_up: impl Fn(u64) -> bool) -> bool {
        self.voter_sets().iter().all(|voters| voters.iter().filter(|voter| is_up(**voter)).count() * 2 > voters.len())
    }
}

impl From<Membership> for Members {
    fn from(rules: Membership) -> Self {
        let member = |id: u64| {
            let NodeRef { role, is_read_voter, is_write_voter, .. } = RaftMembership::get_node(&rules, &id)?;
            Some(Member { id, role, is_read_voter, is_write_voter })
        };
        let nodes = RaftMembership::node_ids(&rules).filter_map(member).collect();
        Self { rules: Box::new(rules), nodes }
    }
}

impl From<BTreeMap<u64, EmptyNode>> for Members {
    fn from(voters: BTreeMap<u64, EmptyNode>) -> Self {
        Membership::from(voters).into()
    }
}

impl RaftMembership for Members {
    type NodeId = u64;
    type Node = EmptyNode;
    type QuorumSet = <Membership as RaftMembership>::QuorumSet;
    type Iter = <Membership as RaftMembership>::Iter;

    fn read_quorum_set(&self) -> Self::QuorumSet {
        self.rules.read_quorum_set()
    }

    fn write_quorum_set(&self) -> Self::QuorumSet {
        self.rules.write_quorum_set()
    }

    fn supports_direct_transition_to(&self, other: &Self) -> bool {
        self.rules.supports_direct_transition_to(&other.rules)
    }

    fn get_node(&self, id: &u64) -> Option<NodeRef<'_, EmptyNode>> {
        let Member { role, is_read_voter, is_write_voter, .. } = *self.nodes.iter().find(|node| node.id == *id)?;
        Some(NodeRef { node: &EmptyNode {}, role, is_read_voter, is_write_voter })
    }

    fn node_ids(&self) -> Self::Iter {
        self.rules.node_ids()
    }

    fn joint_with(&self, goal: &Self) -> Self {
        self.rules.joint_with(&goal.rules).into()
    }
}

impl RaftMembershipEdit<Members> for ChangeMembers<u64, EmptyNode> {
    type Error = Infallible;

    fn apply(self, members: &Members, retain: bool) -> Result<Members, MembershipError<u64, Infallible>> {
        RaftMembershipEdit::<Membership>::apply(self, &members.rules, retain).map(Members::from)
    }
}

impl fmt::Debug for Members {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.rules, f)
    }
}

impl fmt::Display for Members {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.rules, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_roles_are_openrafts_in_each_step_of_a_change() {
        let old = Members::from(Membership::new_with_defaults(vec![BTreeSet::from([2, 3, 4])], [1, 5, 6]));
        let change: ChangeMembers<u64, EmptyNode> = ChangeMembers::ReplaceAllVoters(BTreeSet::from([1, 2, 5]));
        let new = RaftMembershipEdit::<Members>::apply(change, &old, false).unwrap();
        let joint = old.joint_with(&new);
        assert!(!old.supports_direct_transition_to(&new));
        assert!(joint.supports_direct_transition_to(&new));
        assert_eq!([&old, &joint, &new].map(|members| members.is_quorum(|id| id <= 2)), [false, false, true]);
        for members in [Members::default(), old, joint, new] {
            assert!(members.voters().eq(members.rules.voter_ids()));
            assert!(members.learners().eq(members.rules.non_write_voter_ids()));
            for id in 0..8 {
                assert_eq!(members.get_node(&id), RaftMembership::get_node(&*members.rules, &id));
            }
        }
    }
}
