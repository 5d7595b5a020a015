//! Transactional clients. Each transaction may consume records of the main topic for a group, and writes to that topic
//! and to a second one. So all other clients meet open and aborted transactions too.
//!
//! Some offsets stall on the way to their group's log, so that the marker overtakes them. In most seeds the maximum epoch
//! is low and partitions remember very few ended transactions, so readers must search for markers. After healing, each
//! protocol must commit within a minute.
//!
//! The Kafka clients commit offsets without a group membership. Version 1's `TxnOffsetCommit` and an instance's first
//! `InitProducerId` are not made late, because brokers can't tell them from new requests. For the same reason, the client
//! of version 1 takes a new epoch if it has retried an `EndTxn` only at another node.

mod kafka;
mod log;
mod native;
mod plan;

use busbar_checker::{Kind, Op};

pub use self::log::TransactionLog;
use super::{Workload, topics::RESULTS};
use crate::machine::Machine;

/// The kinds of clients, as reports name them.
const PROTOCOLS: [&str; 3] = [NATIVE, KAFKA_V1, KAFKA_V2];
const NATIVE: &str = "native";
const KAFKA_V1: &str = "kafka_v1";
const KAFKA_V2: &str = "kafka_v2";

/// The share of runs in which many transactions outlast the retention of the second topic.
const SHORT_RETENTION_PERCENT: u64 = 50;
const SHORT_RETENTION_MS: u64 = 1_000;

/// The retention time of a topic beside the main one.
pub(super) fn draw_retention_ms(workload: &Workload, topic: &str) -> Option<u64> {
    let is_short = topic == RESULTS.name && workload.rng().percent(SHORT_RETENTION_PERCENT);
    if is_short && workload.bucket.is_none() { Some(SHORT_RETENTION_MS) } else { workload.load.retention_ms }
}

pub(super) fn start(workload: &Workload) {
    let input = kafka::Input::default();
    for protocol in [KAFKA_V1, KAFKA_V2] {
        tokio::spawn(kafka::run(workload.clone(), protocol, input.clone()));
        tokio::spawn(native::run(workload.clone()));
    }
}

/// Records the groups' offsets in the history. A committed transaction must have consumed each record below them.
pub fn note_processed(workload: &Workload, machines: &[Machine]) {
    for shard in machines.iter().filter_map(Machine::node).flat_map(|node| node.broker().shards()) {
        let state = shard.read();
        for (name, group) in state.groups().filter(|(name, _)| [native::GROUP, kafka::GROUP].contains(&name.as_str())) {
            let process = workload.next_process();
            for (of, position) in group.partitions() {
                let Some(committed) = &position.committed else { continue };
                let key = Workload::key(of.partition.get());
                let offset = committed.offset.get();
                let assign = Op::Assign { group: Some(name.as_str().into()), keys: vec![(key.clone(), 0)] };
                workload.history.note(process, Kind::Ok, assign);
                workload.history.note(process, Kind::Ok, Op::Commit { key, offset, generation: 0 });
            }
        }
    }
}
