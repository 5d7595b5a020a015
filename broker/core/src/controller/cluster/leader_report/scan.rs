//! Finds the groups that this node leads, with their replicas in sync and their bounds. A group that has lost its
//! quorum is left out, so that no node names a leader that can't commit.
//!
//! A hibernating group (idle, without heartbeats) is examined again only when its log, its term, its erasures or the
//! state of a node has changed. Between the periodic reports, only groups with a new leader, new members or a joining
//! follower are examined.

use std::{collections::BTreeMap, sync::Arc};

use busbar_peer::leaders::{Bounds, Led};
use busbar_proto::{GroupId, NodeId, Term};

use super::outbox::{Outbox, Recipient, Round};
use crate::{
    cluster::{LocalNode, LocalReplica, in_sync},
    partition::{PartitionSet, readable_end},
    raft::{GroupHandle, Progress},
};

/// What the last scan has seen.
#[derive(Default)]
pub(super) struct Scanner {
    inputs: Inputs,
    /// The groups that were asleep, with every reachable follower in sync. The number counts the topic's erasures.
    idle: BTreeMap<GroupId, (Term, Progress, u64)>,
}

/// What the report about a group depends on, besides the group.
#[derive(Default, PartialEq)]
struct Inputs {
    /// The nodes that are connected and alive.
    reachable: Vec<Recipient>,
    silent: Vec<NodeId>,
    has_consumer_groups: bool,
}

#[derive(PartialEq)]
enum Visit {
    NotLed,
    /// The group is led by this node, and has slept unchanged since it was examined.
    Skipped,
    Examined,
}

impl Scanner {
    /// Brings `outbox` up to date. Visits all replicas in a periodic round, on request, and when the [`Inputs`] have
    /// changed. Otherwise visits only the changed groups.
    pub(super) fn scan(&mut self, node: &LocalNode, connected: &[Recipient], round: &Round, outbox: &mut Outbox) {
        let now = round.now;
        // `None` is a request to visit all replicas.
        let changed = node.leaders.take_changed();
        let inputs = Inputs {
            reachable: connected.iter().copied().filter(|it| node.leaders.is_alive(it.node, now)).collect(),
            silent: node.leaders.silent_nodes(now),
            has_consumer_groups: node.catalog.read(|catalog| catalog.topics().groups_topic().is_some()),
        };

        if inputs != self.inputs {
            *self = Self { inputs, idle: BTreeMap::new() };
            self.scan_all(node, round, outbox);
        } else if !round.is_periodic
            && let Some(mut changed) = changed
        {
            changed.extend(node.followers.joining());
            for group in changed {
                self.scan_changed(node, group, outbox);
            }
        } else {
            self.scan_all(node, round, outbox);
        }
    }

    /// Examines one group, even if it is asleep.
    fn scan_changed(&mut self, node: &LocalNode, group: GroupId, outbox: &mut Outbox) {
        self.idle.remove(&group);
        let visit = match node.replicas.get(group) {
            Some(replica) => self.visit(node, &replica, outbox),
            None => Visit::NotLed,
        };
        if visit == Visit::NotLed {
            outbox.remove(group);
        }
    }

    /// Visits all replicas in the order of their ids, and forgets the groups that this node no longer leads.
    fn scan_all(&mut self, node: &LocalNode, round: &Round, outbox: &mut Outbox) {
        let mut led = Vec::new();
        let mut skipped = Vec::new();
        for replica in node.replicas.all() {
            match self.visit(node, &replica, outbox) {
                Visit::NotLed => continue,
                Visit::Skipped => skipped.push(replica.group_id()),
                Visit::Examined => {}
            }
            led.push(replica.group_id());
        }

        self.idle.retain(|group, _| led.binary_search(group).is_ok());
        outbox.keep_only(&led);
        node.followers.finish_round(round.now, &skipped);
    }

    fn visit(&mut self, node: &LocalNode, replica: &LocalReplica, outbox: &mut Outbox) -> Visit {
        let group = replica.group();
        let leadership = replica.group().leadership();
        if !leadership.is_self {
            return Visit::NotLed;
        }

        // Read the progress before the examination, so that a change in the meantime causes another examination.
        let erasure_count = if let LocalReplica::Set(set) = replica { set.erasure_count() } else { 0 };
        let asleep_at = group.is_asleep().then(|| (leadership.term, group.progress(), erasure_count));
        if asleep_at.is_some() && self.idle.get(&group.id()) == asleep_at.as_ref() {
            return Visit::Skipped;
        }
        if !self.leads_with_quorum(group) {
            return Visit::NotLed;
        }

        let (state, is_settled) = self.examine(node, replica, leadership.term);
        if is_settled && let Some(at) = asleep_at {
            self.idle.insert(group.id(), at);
        } else {
            self.idle.remove(&group.id());
        }
        outbox.set(state);
        Visit::Examined
    }

    fn leads_with_quorum(&self, group: &GroupHandle) -> bool {
        let has_quorum = group.is_quorum(|voter| voter == group.node() || !self.inputs.silent.contains(&voter));
        has_quorum && group.leadership().is_self
    }

    /// Returns the group's entry in the report, and whether the entry is final: exactly the reachable followers are in
    /// sync, they have the whole log, and the bounds are exact.
    fn examine(&self, node: &LocalNode, replica: &LocalReplica, term: Term) -> (Led, bool) {
        let lags = replica.group().lags();
        let in_sync = in_sync::replicas(node, replica.group(), &lags);
        let is_reachable = |follower: NodeId| self.inputs.reachable.iter().any(|it| it.node == follower);
        let is_settled = lags.iter().all(|lag| {
            if is_reachable(lag.node) {
                in_sync.contains(&lag.node.get()) && lag.entries == 0
            } else {
                !in_sync.contains(&lag.node.get())
            }
        });

        let mut led = Led { group: replica.group_id().get(), term: term.get(), in_sync, ..Led::default() };
        let is_exact = match replica {
            LocalReplica::Set(set) if self.inputs.has_consumer_groups => add_bounds(&mut led, set),
            _ => true,
        };
        (led, is_settled && is_exact)
    }
}

/// Adds the offsets from which other nodes compute the lag of consumer groups. Returns whether they are exact.
///
/// The readable end follows the last record that a consumer can get. Finding that record may take a search in the
/// background, and until then the end may be too high. The group must then be examined again even if it sleeps.
fn add_bounds(led: &mut Led, set: &Arc<PartitionSet>) -> bool {
    let mut are_exact = true;
    for replica in set.replicas() {
        let (bounds, is_exact) = readable_end::bounds(&replica);
        are_exact &= is_exact;
        let log_start = bounds.log_start.get();
        let high_watermark = bounds.high_watermark.get();
        let unreadable = bounds.high_watermark.distance_from(bounds.readable_end);
        let unstable = bounds.high_watermark.distance_from(bounds.last_stable);
        if !set.is_shared() {
            led.log_start = log_start;
            led.high_watermark = high_watermark;
            led.unreadable = unreadable;
            led.unstable = unstable;
        } else if high_watermark > 0 {
            let partition = replica.partition().get();
            led.partitions.push(Bounds { partition, log_start, high_watermark, unreadable, unstable });
        }
    }
    are_exact
}
