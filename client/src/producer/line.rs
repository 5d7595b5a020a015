//! Brings partitions and [`Turns`] together: who asks, and who calls the next. Never decides whose turn it is.
//!
//! Invariants: a partition is in one line at most, and says so in its `turn`; it stays there when another node leads, and goes
//! to that one when it is called. The turns are locked behind a shard, never before.

use std::{sync::Arc, time::Duration};

use busbar_proto::{NodeId, PartitionId};
use tokio::time::Instant;

use crate::producer::{
    core::Core,
    shard::Shard,
    turns::{PLACES_MIN, Turn, Turns},
};

impl Core {
    /// Moves batches into a shard's window while it has room, they are due, and those that could still grow have their turn.
    pub(super) fn fill_window(&self, shard: &mut Shard, now: Instant) {
        shard.renew();
        while shard.may_fill(now) && (shard.batcher.has_full() || self.take_turn(shard, now)) {
            shard.admit_oldest();
        }
    }

    /// Whether it may send now; else it is in line. A flush waits, too: thousands of batches at once would hold up the node's
    /// heartbeats until it refuses them, and be stored no sooner.
    fn take_turn(&self, shard: &mut Shard, now: Instant) -> bool {
        let Some(node) = shard.leader.filter(|_| self.takes_turns()) else { return true };
        if matches!(shard.turn, Turn::Waiting(_)) {
            return false;
        }
        let mut turns = self.turns.lock();
        let turns = turns.entry(node).or_default();
        if std::mem::take(&mut shard.turn) == Turn::Called {
            turns.enter(shard.partition, now);
        } else if !turns.ask(shard.partition, now) {
            shard.turn = Turn::Waiting(node);
            self.alarm.set(turns.wake_at());
        }
        shard.turn == Turn::Unasked
    }

    /// What a partition was to send to a node is held back: its place is free.
    pub(super) fn give_up_turn(&self, node: NodeId, partition: PartitionId) {
        if let Some(turns) = self.turns.lock().get_mut(&node) {
            turns.leave(partition);
        }
    }

    /// A node has answered for a partition; `took` is how long, if it has stored a batch for that. Outside all locks.
    pub(super) fn end_turn(
        self: &Arc<Self>,
        node: NodeId,
        partition: PartitionId,
        took: Option<Duration>,
        now: Instant,
    ) {
        self.change_turns(node, now, |turns| {
            turns.leave(partition);
            took.into_iter().for_each(|took| turns.stored(took));
        });
    }

    /// Tells a node's turns something, and calls those for whom there is a place then. Outside all locks.
    pub(super) fn change_turns(self: &Arc<Self>, node: NodeId, now: Instant, change: impl FnOnce(&mut Turns)) {
        if self.takes_turns() {
            change(self.turns.lock().entry(node).or_default());
            self.call_next(node, now);
        }
    }

    /// Calls whoever waits for places that have ended by themselves. Outside all locks.
    pub(super) fn call_all(self: &Arc<Self>, now: Instant) {
        let nodes: Vec<NodeId> = self.turns.lock().keys().copied().collect();
        nodes.into_iter().for_each(|node| self.call_next(node, now));
    }

    fn call_next(self: &Arc<Self>, node: NodeId, now: Instant) {
        while let Some(partition) = self.next_in_line(node, now) {
            let mut shard = self.shard(partition).lock();
            if shard.turn == Turn::Waiting(node) {
                shard.turn = Turn::Called;
                self.pump(&mut shard, now);
                // What it had may have gone meanwhile, as a full batch: a turn is not kept for later.
                if shard.turn == Turn::Called {
                    shard.turn = Turn::Unasked;
                }
            }
        }
    }

    fn next_in_line(&self, node: NodeId, now: Instant) -> Option<PartitionId> {
        let mut turns = self.turns.lock();
        let turns = turns.get_mut(&node)?;
        let next = turns.call(now);
        self.alarm.set(turns.wake_at().filter(|_| next.is_none()));
        next
    }

    fn takes_turns(&self) -> bool {
        self.shards.len() > PLACES_MIN
    }
}
