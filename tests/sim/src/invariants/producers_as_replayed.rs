//! A replica's producer table equals the result of replaying the log, across restarts and checkpoints. Deduplication
//! depends on that table alone. The same holds for its open transactions.
//!
//! The replay reads cached entries of the most advanced replica, because disk reads would change the run. If an entry
//! is not cached, the replay adopts that replica's state, and the other replicas are compared with it.

use std::collections::BTreeMap;

use busbar_broker::partition::PartitionSet;
use busbar_machine::partition::{OpenTransaction, Producer, SetMachine, Slot};
use busbar_proto::{GroupId, LogIndex, LogPosition, ProducerId};
use busbar_storage::ReadMode;
use futures::FutureExt as _;

use super::{Invariant, NodeView, forget_oldest};

#[derive(Default)]
pub(super) struct ProducersAsReplayed(BTreeMap<GroupId, Replay>);

#[derive(Default)]
struct Replay {
    machine: SetMachine,
    /// The producer tables after each entry.
    tables: BTreeMap<LogIndex, Vec<(Slot, Row)>>,
}

#[derive(Clone, Copy, PartialEq)]
enum Row {
    Producer(ProducerId, Producer),
    Open(OpenTransaction),
}

fn table(machine: &SetMachine) -> impl Iterator<Item = (Slot, Row)> {
    machine.partitions().flat_map(|(slot, partition)| {
        let producers = partition.producers().map(|(id, producer)| Row::Producer(id, *producer));
        producers.chain(partition.open_transactions().copied().map(Row::Open)).map(move |row| (slot, row))
    })
}

impl Replay {
    /// Replays up to the position of a replica whose state is `applied`.
    fn follow(&mut self, replica: &PartitionSet, applied: &SetMachine) {
        while self.machine.applied() < applied.applied() {
            if self.apply_next(replica).is_none() {
                self.machine = applied.clone();
            }
            self.tables.extend(self.machine.applied().map(|at| (at.index, table(&self.machine).collect())));
            forget_oldest(&mut self.tables);
        }
    }

    fn apply_next(&mut self, replica: &PartitionSet) -> Option<()> {
        let group = replica.group();
        let index = self.machine.applied().map_or(0, |at| at.index.get() + 1);
        let term = group.log().try_read_cached(index, index + 1, 0, ReadMode::Full)?.first()?.term;
        let at = LogPosition::new(term, index);
        match group.head_at(at.index).now_or_never()?.ok()? {
            Some(head) => drop(self.machine.apply(at, &head).ok()?),
            None => self.machine.advance(at),
        }
        Some(())
    }
}

impl Invariant for ProducersAsReplayed {
    fn node(&mut self, seen: &NodeView<'_>) -> Result<(), String> {
        for replica in seen.sets {
            let group = replica.group_id();
            let applied = replica.group().machine().read();
            let Some(at) = applied.applied() else { continue };
            let replay = self.0.entry(group).or_default();
            replay.follow(replica, &applied);
            if replay.tables.get(&at.index).is_some_and(|replayed| !table(&applied).eq(replayed.iter().copied())) {
                let node = seen.node.id();
                return Err(format!(
                    "group {group} on node {node} has producers or transactions that differ from a replay up to {at}"
                ));
            }
        }
        Ok(())
    }
}
