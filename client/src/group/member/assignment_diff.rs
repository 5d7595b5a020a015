//! Compares a new assignment with the partitions that a member owns. Pure.
//!
//! | owned | assigned | action |
//! |---|---|---|
//! | no | yes | open |
//! | yes | same claim | keep, and cancel a revocation in progress |
//! | yes | another claim | the old claim is already invalid: drop it and open the partition again |
//! | yes | no | revoke: wait for settlements, commit, release |

use std::collections::BTreeMap;

use busbar_proto::{PartitionId, TopicId, v1};
use bytes::Bytes;

use crate::consumer::opening::AssignmentEpoch;

/// A member's ownership of a partition, as the coordinator identifies it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::group) struct Claim {
    pub(in crate::group) topic: TopicId,
    pub(in crate::group) partition: PartitionId,
    /// Changes whenever the partition changes owner.
    pub(in crate::group) number: u64,
}

impl Claim {
    pub(super) fn from_wire(claim: &v1::Claim) -> Option<Self> {
        let topic = TopicId::from_slice(&claim.topic_id)?;
        Some(Self { topic, partition: PartitionId::new(claim.partition), number: claim.claim })
    }

    pub(super) fn to_wire(self) -> v1::Claim {
        let topic_id = Bytes::copy_from_slice(self.topic.as_bytes());
        v1::Claim { topic_id, partition: self.partition.get(), claim: self.number }
    }

    fn topic_partition(&self) -> (TopicId, PartitionId) {
        (self.topic, self.partition)
    }
}

/// A partition that is assigned to the member.
#[derive(Clone, Debug, PartialEq)]
pub(in crate::group) struct Assigned {
    pub(in crate::group) claim: Claim,
    pub(in crate::group) topic: String,
    pub(in crate::group) committed: Option<v1::Committed>,
}

impl Assigned {
    /// Skips malformed entries, which only a broker of another version would send.
    pub(super) fn from_wire(assignment: v1::member_response::Assignment) -> Vec<Self> {
        let one = |assigned: v1::member_response::Assigned| {
            let v1::member_response::Assigned { claim, topic, committed } = assigned;
            Some(Self { claim: Claim::from_wire(&claim?)?, topic, committed })
        };
        assignment.partitions.into_iter().filter_map(one).collect()
    }
}

/// The actions that a new assignment requires.
#[derive(Debug, Default, PartialEq)]
pub(in crate::group) struct Changes {
    pub(in crate::group) begin: Vec<Assigned>,
    pub(in crate::group) keep: Vec<AssignmentEpoch>,
    pub(in crate::group) revoke: Vec<AssignmentEpoch>,
    pub(in crate::group) drop: Vec<AssignmentEpoch>,
}

/// Compares the owned partitions with the assigned ones.
///
/// The coordinator always sends the whole assignment. An `AssignmentEpoch` is the member's local id for an owned
/// partition.
pub(in crate::group) fn compare(owned: &[(AssignmentEpoch, Claim)], assigned: Vec<Assigned>) -> Changes {
    let mut changes = Changes::default();
    let mut wanted: BTreeMap<_, _> =
        assigned.into_iter().map(|assigned| (assigned.claim.topic_partition(), assigned)).collect();

    for &(assignment_epoch, claim) in owned {
        match wanted.get(&claim.topic_partition()).map(|assigned| assigned.claim.number) {
            Some(number) if number == claim.number => {
                wanted.remove(&claim.topic_partition());
                changes.keep.push(assignment_epoch);
            }
            Some(_) => changes.drop.push(assignment_epoch),
            None => changes.revoke.push(assignment_epoch),
        }
    }

    changes.begin = wanted.into_values().collect();
    changes
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claim(topic: u8, partition: u32, number: u64) -> Claim {
        Claim { topic: TopicId::from_bytes([topic; 16]), partition: PartitionId::new(partition), number }
    }

    fn assigned(claim: Claim) -> Assigned {
        Assigned { claim, topic: "t".to_owned(), committed: None }
    }

    #[test]
    fn each_case_gets_its_action() {
        let epochs: Vec<_> = (1..=4).map(AssignmentEpoch::new).collect();
        let owned = [claim(1, 0, 5), claim(1, 1, 6), claim(1, 2, 7), claim(2, 0, 8)];
        let owned: Vec<_> = epochs.iter().copied().zip(owned).collect();
        let wanted = vec![claim(1, 0, 5), claim(1, 1, 9), claim(2, 0, 8), claim(2, 1, 10)];
        let changes = compare(&owned, wanted.into_iter().map(assigned).collect());
        let want = Changes {
            begin: vec![assigned(claim(1, 1, 9)), assigned(claim(2, 1, 10))],
            keep: vec![epochs[0], epochs[3]],
            revoke: vec![epochs[2]],
            drop: vec![epochs[1]],
        };
        assert_eq!(changes, want);
        assert_eq!(compare(&[], vec![]), Changes::default());
    }

    #[test]
    fn claims_round_trip_through_the_wire_format() {
        let wire = claim(3, 4, 5).to_wire();
        assert_eq!(Claim::from_wire(&wire), Some(claim(3, 4, 5)));
        assert_eq!(Claim::from_wire(&v1::Claim { topic_id: vec![1; 3].into(), ..wire }), None);
    }
}
