//! What a replica knows of producers is what a replay of the log gives, whatever restarts and checkpoints it has been through:
//! a retry is told from a new batch by that alone.
//!
//! The replay takes entries from the memory of the replica that is furthest, as to read a disk would change what happens. Where
//! that has them on its disk only, the replay goes on from its state, and the others are held to that.

use std::collections::BTreeMap;

use busbar_broker::{partition::Replica, raft::Machine};
use busbar_machine::partition::{PartitionMachine, Producer};
use busbar_proto::{GroupId, LogIndex, LogPosition, ProducerId};
use busbar_storage::ReadMode;
use futures::FutureExt as _;

use super::{Invariant, SeenNode, forget_oldest};

#[derive(Default)]
pub(super) struct ProducersAsReplayed(BTreeMap<GroupId, Replay>);

#[derive(Default)]
struct Replay {
    machine: PartitionMachine,
    /// Its producers as of each entry.
    tables: BTreeMap<LogIndex, Vec<(ProducerId, Producer)>>,
}

fn table(machine: &PartitionMachine) -> impl Iterator<Item = (ProducerId, Producer)> {
    machine.producers().map(|(id, producer)| (id, *producer))
}

impl Replay {
    /// Goes on as far as a replica is, whose state is `applied`.
    fn follow(&mut self, replica: &Replica, applied: &PartitionMachine) {
        while self.machine.applied() < applied.applied() {
            if self.apply_next(replica).is_none() {
                self.machine = applied.clone();
            }
            self.tables.extend(self.machine.applied().map(|at| (at.index, table(&self.machine).collect())));
            forget_oldest(&mut self.tables);
        }
    }

    fn apply_next(&mut self, replica: &Replica) -> Option<()> {
        let (group, index) = (replica.group(), self.machine.applied().map_or(0, |at| at.index.get() + 1));
        let term = group.log().try_read_cached(index, index + 1, 0, ReadMode::Full)?.first()?.term;
        let at = LogPosition::new(term, index);
        match group.head_at(at.index).now_or_never()?.ok()? {
            Some(head) => drop(Machine::apply(&mut self.machine, at, &head).ok()?),
            None => self.machine.advance(at),
        }
        Some(())
    }
}

impl Invariant for ProducersAsReplayed {
    fn node(&mut self, seen: &SeenNode<'_>) -> Result<(), String> {
        for replica in seen.partitions {
            let (group, applied) = (replica.group_id(), replica.group().shared().read());
            let Some(at) = applied.applied() else { continue };
            let replay = self.0.entry(group).or_default();
            replay.follow(replica, &applied);
            if replay.tables.get(&at.index).is_some_and(|replayed| !table(&applied).eq(replayed.iter().copied())) {
                let node = seen.node.id();
                return Err(format!("group {group} on node {node} has other producers than a replay up to {at} gives"));
            }
        }
        Ok(())
    }
}
