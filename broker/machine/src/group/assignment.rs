//! Partition assignment: sticky first, then balanced. Pure and deterministic.
//!
//! `number` is an index into the subscriptions.
//!
//! ```text
//!   1  a partition stays with its target, else with its holder, if that member still subscribes to the topic
//!   2  the others go to the least loaded subscriber, topics with few subscribers first
//!   3  while a member has two partitions more than another subscriber of one of its topics, one partition moves
//! ```
//! Invariants: every partition of a subscribed topic has a subscriber as its target. No member that has a partition of
//! a topic has two partitions more than another subscriber of that topic. A partition moves only in step 3, or because
//! its member left or unsubscribed. The canary's and the stable members' partitions of a topic count as two topics here.
//!
//! The group's replay topics take no part in these steps: see [`add_twins`].

use std::{
    cmp::Reverse,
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
    let (shares, mut unplaced) = keep_current(subscriptions, current);
    let mut plan = Plan::new(subscriptions, shares);

    // Step 2: place the other partitions.
    unplaced.sort_unstable_by_key(|&(number, partition)| (subscriptions[number].members.len(), number, partition));
    for (number, partition) in unplaced {
        if let Some((_, member)) = plan.least_loaded(number) {
            plan.change(member, |share| share.add_new(number, partition));
        }
    }

    // Step 3: balance. The loop ends because each move reduces the sum of the squared loads.
    plan.rank_givers();
    while let Some(Imbalance { number, from, to }) = plan.largest_imbalance() {
        let Some(partition) = plan.change(from, |share| share.take(number)) else { break };
        plan.change(to, |share| share.add_new(number, partition));
    }

    let mut targets = Vec::new();
    for (member, share) in plan.shares {
        for Planned { number, partition, .. } in share.partitions {
            targets.push((PartitionKey { topic: subscriptions[number].topic, partition }, member));
        }
    }
    targets.into_iter().collect()
}

/// Gives each of a replay topic's `partitions` to the target of its twin in `origin`, if that member subscribes to the
/// replay topic. Only a member that has both partitions can keep a replay apart from the other records of its key.
///
/// The subscription's own range of partitions is ignored, because a canary's share follows from the origin's size.
pub(super) fn add_twins(
    targets: &mut BTreeMap<PartitionKey, MemberId>,
    replays: &TopicSubscription,
    partitions: u32,
    origin: TopicId,
) {
    for partition in (0..partitions).map(PartitionId::new) {
        let Some(&member) = targets.get(&PartitionKey { topic: origin, partition }) else { continue };
        if replays.members.binary_search(&member).is_ok() && targets.len() < limits::GROUP_PARTITIONS_MAX {
            targets.insert(PartitionKey { topic: replays.topic, partition }, member);
        }
    }
}

/// Step 1. Returns the partitions that stay with each member, and the others with the numbers of their subscriptions.
fn keep_current(
    subscriptions: &[TopicSubscription],
    current: impl Fn(PartitionKey) -> (Option<MemberId>, Option<MemberId>),
) -> (BTreeMap<MemberId, Share>, Vec<(usize, PartitionId)>) {
    let mut shares: BTreeMap<MemberId, Share> = BTreeMap::new();
    let mut unplaced = Vec::new();
    let mut partitions_left = limits::GROUP_PARTITIONS_MAX;
    for (number, subscription) in subscriptions.iter().enumerate() {
        let subscribes = |member: &MemberId| subscription.members.binary_search(member).is_ok();
        for partition in subscription.partitions.clone().map(PartitionId::new) {
            if partitions_left == 0 {
                break;
            }
            partitions_left -= 1;

            let (target, holder) = current(PartitionKey { topic: subscription.topic, partition });
            if let Some(target) = target.filter(subscribes) {
                let is_stable = holder == Some(target);
                shares.entry(target).or_default().add(number, partition, is_stable);
            } else if let Some(holder) = holder.filter(subscribes) {
                // The holder was to give the partition up, so the partition does not count as stable.
                shares.entry(holder).or_default().add_new(number, partition);
            } else {
                unplaced.push((number, partition));
            }
        }
    }
    (shares, unplaced)
}

/// A partition in a member's share. Within a subscription, the partition to move next sorts last.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Planned {
    number: usize,
    /// False for a *stable* partition, which its member holds and keeps. Moving that would interrupt more work.
    moves_first: bool,
    partition: PartitionId,
}

/// Two members of subscription `number`, of which `from` has at least two partitions more than `to`.
struct Imbalance {
    number: usize,
    from: MemberId,
    to: MemberId,
}

/// One member's part of a plan. Its load is the number of its partitions.
#[derive(Default)]
struct Share {
    partitions: BTreeSet<Planned>,
    /// The entries of [`Plan::takers`] that the member is in.
    rankings: Vec<usize>,
}

impl Share {
    fn add(&mut self, number: usize, partition: PartitionId, is_stable: bool) {
        self.partitions.insert(Planned { number, moves_first: !is_stable, partition });
    }

    /// Adds a partition that the plan places or moves.
    fn add_new(&mut self, number: usize, partition: PartitionId) {
        let is_stable = false;
        self.add(number, partition, is_stable);
    }

    /// Removes the partition of a subscription that moves first.
    fn take(&mut self, number: usize) -> Option<PartitionId> {
        let last = *self.partitions.range(start_of(number)..start_of(number + 1)).next_back()?;
        self.partitions.remove(&last);
        Some(last.partition)
    }

    /// The subscriptions that the member has partitions of.
    fn subscriptions(&self) -> impl Iterator<Item = usize> {
        let first_from = move |number| self.partitions.range(start_of(number)..).next().map(|planned| planned.number);
        std::iter::successors(first_from(0), move |number| first_from(number + 1))
    }
}

fn start_of(number: usize) -> Planned {
    Planned { number, moves_first: false, partition: PartitionId::new(0) }
}

/// Keeps the members in order of their loads, so that a step does not search them.
struct Plan {
    shares: BTreeMap<MemberId, Share>,
    /// The *rankings*: each distinct set of subscribers, in the order of their loads.
    takers: Vec<BTreeSet<(usize, MemberId)>>,
    /// For each subscription, its entry of `takers`.
    ranking_of: Vec<usize>,
    /// For each subscription, the members that have a partition of it, with their loads. Empty before step 3.
    givers: Vec<BTreeSet<(usize, Reverse<MemberId>)>>,
}

impl Plan {
    fn new(subscriptions: &[TopicSubscription], mut shares: BTreeMap<MemberId, Share>) -> Self {
        let mut known: BTreeMap<&[MemberId], usize> = BTreeMap::new();
        let mut takers = Vec::new();
        let mut ranking_of = Vec::new();
        for TopicSubscription { members, .. } in subscriptions {
            // Subscriptions with the same members share a ranking, so that a move updates few rankings.
            if let Some(&ranking) = known.get(members.as_slice()) {
                ranking_of.push(ranking);
                continue;
            }

            let ranking = takers.len();
            let mut by_load = BTreeSet::new();
            for member in members {
                let share = shares.entry(*member).or_default();
                share.rankings.push(ranking);
                by_load.insert((share.partitions.len(), *member));
            }
            takers.push(by_load);
            known.insert(members.as_slice(), ranking);
            ranking_of.push(ranking);
        }
        Self { shares, takers, ranking_of, givers: Vec::new() }
    }

    fn rank_givers(&mut self) {
        self.givers = vec![BTreeSet::new(); self.ranking_of.len()];
        for (member, share) in &self.shares {
            for number in share.subscriptions() {
                self.givers[number].insert((share.partitions.len(), Reverse(*member)));
            }
        }
    }

    /// Changes a member's partitions, and its place in each order.
    fn change<T>(&mut self, member: MemberId, change: impl FnOnce(&mut Share) -> T) -> T {
        let share = self.shares.entry(member).or_default();
        let before = share.partitions.len();
        let are_givers_ranked = !self.givers.is_empty();
        if are_givers_ranked {
            for number in share.subscriptions() {
                self.givers[number].remove(&(before, Reverse(member)));
            }
        }

        let result = change(share);
        let after = share.partitions.len();
        if are_givers_ranked {
            for number in share.subscriptions() {
                self.givers[number].insert((after, Reverse(member)));
            }
        }

        for ranking in &share.rankings {
            self.takers[*ranking].remove(&(before, member));
            self.takers[*ranking].insert((after, member));
        }
        result
    }

    fn least_loaded(&self, number: usize) -> Option<(usize, MemberId)> {
        self.takers[self.ranking_of[number]].first().copied()
    }

    /// The largest imbalance, in the first subscription that has it; `None` if the plan is balanced.
    fn largest_imbalance(&self) -> Option<Imbalance> {
        let mut largest = None;
        // Across a gap of one, a move would only swap the loads.
        let mut gap_to_beat = 1;
        for (number, givers) in self.givers.iter().enumerate() {
            let Some(&(highest_load, Reverse(from))) = givers.last() else { continue };
            let Some((lowest_load, to)) = self.least_loaded(number) else { continue };
            let gap = highest_load.saturating_sub(lowest_load);
            if gap > gap_to_beat {
                gap_to_beat = gap;
                largest = Some(Imbalance { number, from, to });
            }
        }
        largest
    }
}

#[cfg(test)]
mod tests {
    use proptest::{
        collection::{btree_set, vec},
        option,
        prelude::*,
    };

    use super::*;

    type Current = BTreeMap<PartitionKey, (Option<MemberId>, Option<MemberId>)>;

    /// The three steps by search. Stored logs depend on how it breaks ties.
    fn naive(subscriptions: &[TopicSubscription], current: &Current) -> BTreeMap<PartitionKey, MemberId> {
        type Row = ((usize, bool, PartitionId), MemberId);
        let load = |rows: &[Row], member: MemberId| rows.iter().filter(|row| row.1 == member).count();
        let least = |rows: &[Row], number: usize| {
            subscriptions[number].members.iter().map(|member| (load(rows, *member), *member)).min().unwrap()
        };
        let key = |number: usize, partition| PartitionKey { topic: subscriptions[number].topic, partition };
        let mut rows = Vec::<Row>::new();
        let mut open = BTreeSet::new();
        for (number, TopicSubscription { partitions, members, .. }) in subscriptions.iter().enumerate() {
            for partition in partitions.clone().map(PartitionId::new) {
                let (target, holder) = current[&key(number, partition)];
                match target.into_iter().chain(holder).find(|member| members.contains(member)) {
                    Some(member) => rows.push(((number, holder != target, partition), member)),
                    None => open.extend([(members.len(), number, partition)]),
                }
            }
        }
        for (_, number, partition) in open {
            let (_, member) = least(&rows, number);
            rows.push(((number, true, partition), member));
        }
        loop {
            let moves = rows.iter().enumerate().map(|(at, &(planned, from))| {
                let (lowest, to) = least(&rows, planned.0);
                (load(&rows, from) - lowest, Reverse((planned.0, from)), planned, at, to)
            });
            let Some((2.., _, (number, _, partition), at, to)) = moves.max() else { break };
            rows[at] = ((number, true, partition), to);
        }
        rows.into_iter().map(|((number, _, partition), member)| (key(number, partition), member)).collect()
    }

    proptest! {
        #[test]
        fn the_plan_is_that_of_a_naive_search(
            topics in vec((btree_set(1..6_u64, 1..5), vec((option::of(0..3_u64), option::of(0..3_u64)), 0..12)), 1..5),
        ) {
            let mut subscriptions = Vec::new();
            let mut current = Current::new();
            for (number, (members, partitions)) in (0_u8..).zip(topics) {
                let topic = TopicId::from_bytes([number; 16]);
                let members = members.into_iter().map(MemberId::new).collect();
                subscriptions.push(TopicSubscription { topic, partitions: 0..partitions.len() as u32, members });
                for (partition, (target, holder)) in (0..).map(PartitionId::new).zip(partitions) {
                    let members = (target.map(MemberId::new), holder.map(MemberId::new));
                    current.insert(PartitionKey { topic, partition }, members);
                }
            }
            prop_assert_eq!(plan(&subscriptions, |key| current[&key]), naive(&subscriptions, &current));
        }
    }
}
