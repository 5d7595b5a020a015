//! Partition assignment: sticky first, then balanced. Pure and deterministic.
//!
//! ```text
//!   1  a partition stays with its target, else with its holder, if that member still subscribes to the topic
//!   2  the others go to the least loaded subscriber, topics with few subscribers first
//!   3  while a member has two partitions more than another subscriber of one of its topics, one partition moves
//! ```
//! Invariants: every partition of a subscribed topic has a subscriber as its target. No member that has a partition of
//! a topic has two partitions more than another subscriber of that topic. A partition moves only in step 3, or because
//! its member left or unsubscribed. The canary's and the stable members' partitions of a topic count as two topics here.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use busbar_proto::{MemberId, PartitionId, TopicId, limits};

use super::state::PartitionKey;

/// Partitions of a topic, and the subscribers that may get them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct TopicSubscription {
    pub(super) topic: TopicId,
    pub(super) partitions: Range<u32>,
    /// The subscribers, sorted by id; not empty.
    pub(super) members: Vec<MemberId>,
}

/// Computes the target member of each partition. `current` returns a partition's target and holder. At most
/// [`limits::GROUP_PARTITIONS_MAX`] partitions are assigned.
pub(super) fn plan(
    subscriptions: &[TopicSubscription],
    current: impl Fn(PartitionKey) -> (Option<MemberId>, Option<MemberId>),
) -> BTreeMap<PartitionKey, MemberId> {
    let mut plan = Plan::new(subscriptions);
    let mut left = limits::GROUP_PARTITIONS_MAX;
    let mut open = Vec::new();
    for (number, subscription) in subscriptions.iter().enumerate() {
        for partition in subscription.partitions.clone().map(PartitionId::new) {
            if left == 0 {
                break;
            }
            left -= 1;
            let (target, holder) = current(PartitionKey { topic: subscription.topic, partition });
            let subscribes = |member: &MemberId| subscription.members.binary_search(member).is_ok();
            match target.filter(subscribes).or(holder.filter(subscribes)) {
                // A partition whose target has left is still held, but does not count as stable.
                Some(member) => plan.assign(number, partition, member, holder == target && target == Some(member)),
                None => open.push((subscription.members.len(), number, partition)),
            }
        }
    }
    open.sort_unstable();
    for (_, number, partition) in open {
        if let Some(member) = plan.least_loaded(number) {
            plan.assign(number, partition, member, false);
        }
    }
    while plan.improve() {}
    plan.into_targets()
}

struct Plan<'a> {
    subscriptions: &'a [TopicSubscription],
    loads: BTreeMap<MemberId, usize>,
    /// The partitions of each topic and member, with a flag that is true unless the member holds the partition and
    /// keeps it. Flagged partitions move first, because moving them interrupts no additional work.
    assigned: BTreeMap<(usize, MemberId), BTreeSet<(bool, PartitionId)>>,
}

impl<'a> Plan<'a> {
    fn new(subscriptions: &'a [TopicSubscription]) -> Self {
        let loads =
            subscriptions.iter().flat_map(|subscription| &subscription.members).map(|member| (*member, 0)).collect();
        Self { subscriptions, loads, assigned: BTreeMap::new() }
    }

    fn load(&self, member: MemberId) -> usize {
        self.loads.get(&member).copied().unwrap_or(0)
    }

    fn assign(&mut self, number: usize, partition: PartitionId, member: MemberId, is_stable: bool) {
        *self.loads.entry(member).or_default() += 1;
        self.assigned.entry((number, member)).or_default().insert((!is_stable, partition));
    }

    fn least_loaded(&self, number: usize) -> Option<MemberId> {
        let members = self.subscriptions.get(number)?.members.iter().copied();
        members.min_by_key(|member| (self.load(*member), *member))
    }

    fn most_loaded(&self, number: usize) -> Option<MemberId> {
        let members = self.subscriptions.get(number)?.members.iter().copied();
        let can_give =
            members.filter(|member| self.assigned.get(&(number, *member)).is_some_and(|own| !own.is_empty()));
        can_give.max_by_key(|member| (self.load(*member), std::cmp::Reverse(*member)))
    }

    /// Moves one partition across the largest imbalance; `false` if the plan is balanced. This terminates because each
    /// move reduces the sum of the squared loads.
    fn improve(&mut self) -> bool {
        let gaps = (0..self.subscriptions.len()).filter_map(|number| {
            let (from, to) = (self.most_loaded(number)?, self.least_loaded(number)?);
            let gap = self.load(from).saturating_sub(self.load(to));
            (gap > 1).then_some((gap, number, from, to))
        });
        let Some((_, number, from, to)) = gaps.max_by_key(|(gap, number, ..)| (*gap, std::cmp::Reverse(*number)))
        else {
            return false;
        };
        let Some((_, partition)) = self.assigned.get_mut(&(number, from)).and_then(BTreeSet::pop_last) else {
            return false;
        };
        if let Some(load) = self.loads.get_mut(&from) {
            *load -= 1;
        }
        self.assign(number, partition, to, false);
        true
    }

    fn into_targets(self) -> BTreeMap<PartitionKey, MemberId> {
        let mut targets = BTreeMap::new();
        for ((number, member), partitions) in self.assigned {
            let Some(subscription) = self.subscriptions.get(number) else { continue };
            targets.extend(
                partitions
                    .into_iter()
                    .map(|(_, partition)| (PartitionKey { topic: subscription.topic, partition }, member)),
            );
        }
        targets
    }
}
