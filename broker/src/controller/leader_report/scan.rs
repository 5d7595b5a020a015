//! Finds the groups that this node leads, with their replicas in sync and their bounds. A group that has lost its
//! quorum is left out, so that no node names a leader that can't commit.
//!
//! A hibernating group is examined again only when its log, its term or the state of a node has changed. Between
//! the periodic reports, only groups with a new leader, new members or a joining follower are.

use std::collections::BTreeMap;

use busbar_peer::leaders::{Bounds, Led};
use busbar_proto::{GroupId, NodeId, Term};

use super::outbox::{Outbox, Recipient, Round};
use crate::{
    cluster::{LocalNode, LocalReplica, in_sync},
    raft::{GroupHandle, Progress},
};

/// What the last scan has seen.
#[derive(Default)]
pub(super) struct Scanner {
    inputs: Inputs,
    /// The groups that were asleep, with every reachable follower in sync.
    idle: BTreeMap<GroupId, (Term, Progress)>,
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
    Skipped,
    Examined,
}

impl Scanner {
    pub(super) fn scan(&mut self, node: &LocalNode, connected: &[Recipient], round: &Round, outbox: &mut Outbox) {
        let (now, changed) = (round.now, node.leaders.take_changed());
        let inputs = Inputs {
            reachable: connected.iter().copied().filter(|it| node.leaders.is_alive(it.node, now)).collect(),
            silent: node.leaders.silent_nodes(now),
            has_consumer_groups: node.catalog.read(|catalog| catalog.topics().groups_topic().is_some()),
        };
        if inputs != self.inputs {
            *self = Self { inputs, idle: BTreeMap::new() };
        } else if let Some(mut changed) = changed.filter(|_| !round.is_periodic) {
            changed.extend(node.followers.joining());
            for group in changed {
                self.idle.remove(&group);
                if node.replicas.get(group).is_none_or(|replica| self.visit(node, &replica, outbox) == Visit::NotLed) {
                    outbox.remove(group);
                }
            }
            return;
        }
        let (mut led, mut skipped) = (Vec::new(), Vec::new());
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
        node.followers.finish_round(now, &skipped);
    }

    fn visit(&mut self, node: &LocalNode, replica: &LocalReplica, outbox: &mut Outbox) -> Visit {
        let (group, leadership) = (replica.group(), replica.group().leadership());
        if !leadership.is_self {
            return Visit::NotLed;
        }
        // Read before the examination, so that a change during it causes another.
        let asleep_at = group.is_asleep().then(|| (leadership.term, group.progress()));
        if asleep_at.is_some() && self.idle.get(&group.id()) == asleep_at.as_ref() {
            return Visit::Skipped;
        }
        if !self.leads_with_quorum(group) {
            return Visit::NotLed;
        }
        let (state, is_settled) = self.examine(node, replica, leadership.term);
        match asleep_at.filter(|_| is_settled) {
            Some(at) => self.idle.insert(group.id(), at),
            None => self.idle.remove(&group.id()),
        };
        outbox.set(state);
        Visit::Examined
    }

    fn leads_with_quorum(&self, group: &GroupHandle) -> bool {
        let has_quorum = group.watch_leadership().receives_records(|voter| !self.inputs.silent.contains(&voter));
        has_quorum && group.leadership().is_self
    }

    /// Also returns whether exactly the reachable followers are in sync.
    fn examine(&self, node: &LocalNode, replica: &LocalReplica, term: Term) -> (Led, bool) {
        let lags = replica.group().lags();
        let in_sync = in_sync::replicas(node, replica.group(), &lags);
        let is_reachable = |follower: NodeId| self.inputs.reachable.iter().any(|it| it.node == follower);
        let is_settled = lags.iter().all(|lag| match is_reachable(lag.node) {
            true => in_sync.contains(&lag.node.get()) && lag.entries == 0,
            false => !in_sync.contains(&lag.node.get()),
        });
        let led = Led { group: replica.group_id().get(), term: term.get(), in_sync, ..Led::default() };
        (if self.inputs.has_consumer_groups { with_bounds(led, replica) } else { led }, is_settled)
    }
}

/// Adds the offsets from which other nodes compute the lag of consumer groups.
fn with_bounds(led: Led, replica: &LocalReplica) -> Led {
    match replica.bounds()[..] {
        [(_, start, end)] => Led { log_start: start.get(), high_watermark: end.get(), ..led },
        ref shared => {
            let with_records = shared.iter().filter(|(_, _, end)| end.get() > 0);
            let partitions = with_records.map(|(partition, start, end)| Bounds {
                partition: partition.get(),
                log_start: start.get(),
                high_watermark: end.get(),
            });
            Led { partitions: partitions.collect(), ..led }
        }
    }
}
