//! Every transaction ends without an operator, at its coordinator and on each replica of its participants. A run waits
//! for that once the faults have ended and the clients have paused.

use crate::{
    machine::Machine,
    workload::{Workload, number_of},
};

/// A line for each transaction that a replica has not finished.
pub fn unfinished_transactions(machines: &[Machine]) -> String {
    let mut lines = String::new();
    for node in machines.iter().filter_map(Machine::node) {
        let id = node.id();
        for replica in node.broker().partitions() {
            let key = Workload::key(number_of(&replica));
            replica.read_state(|state| {
                lines.extend(state.open_transactions().map(|open| format!("\n  node {id}, {key}: {open:?}")));
            });
        }
        for shard in node.broker().shards() {
            let leader = shard.group().leadership().leader;
            let state = shard.read();
            let unfinished = state.transactions().unfinished();
            lines.extend(unfinished.map(|open| format!("\n  node {id}, a shard led by {leader:?}: {open:?}")));
            for (name, group) in state.groups() {
                lines.extend(group.pending().map(|pending| format!("\n  node {id}, group {name}: {pending:?}")));
            }
        }
    }
    lines
}
