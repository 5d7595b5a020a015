//! The coordinator of transactions: rules, limits, stored bytes and random histories.

mod model;
mod rules;

use busbar_machine::{
    group::{self, Command, GroupShard, PartitionKey},
    transaction::{
        Change, Enlist, InitProducer, Marker, Outcome, Participant, Producer, Reply, TransactionCommand,
        TransactionSerial, TransactionalId,
    },
};
use busbar_proto::{PartitionId, ProducerEpoch, TopicId};

const SHARD: PartitionId = PartitionId::new(3);

/// A reply, or the label of a refusal.
type Response<T> = Result<T, &'static str>;

/// A shard whose producers have three epochs.
struct World {
    shard: GroupShard,
    id: TransactionalId,
    now_ms: i64,
    /// For the next command.
    completed: Vec<TransactionSerial>,
    log: Vec<u8>,
}

impl World {
    fn new() -> Self {
        Self { shard: GroupShard::new(), id: "pay".parse().unwrap(), now_ms: 1, completed: vec![], log: vec![] }
    }

    /// Also checks that the command, the reply and a small state survive their encoding.
    fn apply(&mut self, change: Change) -> Response<Reply> {
        let completed = std::mem::take(&mut self.completed);
        let epoch_max = ProducerEpoch::new(2);
        let command = TransactionCommand { shard: SHARD, now_ms: self.now_ms, epoch_max, completed, change };
        let command = Command::Transaction(Box::new(command));
        let encoded = command.encode();
        assert_eq!(Command::decode(&encoded).as_ref(), Ok(&command));
        self.log.extend_from_slice(&encoded);
        let outcome = self.shard.apply(command).into_result();
        if self.shard.transactions().id_count() < 3 {
            assert_eq!(GroupShard::decode(&self.shard.encode()).as_ref(), Ok(&self.shard));
        }
        let group::Outcome::Transaction(reply) = outcome.map_err(|it| it.label())? else { panic!("another outcome") };
        assert_eq!(Reply::decode(&reply.encode()).as_ref(), Ok(&reply));
        Ok(reply)
    }

    fn init(&mut self, current: Option<Producer>, instance: u64) -> Response<Producer> {
        let init = InitProducer { timeout_ms: 5_000, current, instance };
        match self.apply(Change::Init { id: self.id.clone(), init })? {
            Reply::Initialized(producer) => Ok(producer),
            other => panic!("{other:?}"),
        }
    }

    fn enlist(&mut self, producer: Producer, all: Vec<Participant>, adds: bool) -> Response<TransactionSerial> {
        let id = self.id.clone();
        let participants = all.into_iter().collect();
        let ended = TransactionSerial::default();
        match self.apply(Change::Enlist(Enlist { id, producer, participants, adds, ended }))? {
            Reply::Enlisted(transaction) => Ok(transaction.serial),
            other => panic!("{other:?}"),
        }
    }

    fn add(&mut self, producer: Producer, number: u32) -> Response<TransactionSerial> {
        self.enlist(producer, vec![partition(number)], true)
    }

    /// Returns the next producer.
    fn end(
        &mut self,
        producer: Producer,
        outcome: Outcome,
        serial_max: Option<TransactionSerial>,
    ) -> Response<Producer> {
        match self.apply(Change::End { id: self.id.clone(), producer, outcome, serial_max })? {
            Reply::Ended(ended) if ended.outcome == outcome => Ok(ended.next),
            Reply::Late => Err("late"),
            other => panic!("{other:?}"),
        }
    }

    fn resolve(&mut self, producer: Producer) -> Option<Outcome> {
        match self.apply(Change::Resolve { id: self.id.clone(), producer }) {
            Ok(Reply::Resolved(outcome)) => outcome,
            other => panic!("{other:?}"),
        }
    }

    fn time_out(&mut self, serial: TransactionSerial) -> bool {
        self.apply(Change::Abort { serial, is_overdue: true }) == Ok(Reply::Changed(true))
    }

    fn marker(&self) -> Option<Marker> {
        self.shard.transactions().transaction(&self.id)?.marker
    }

    /// The participants have applied the marker.
    fn deliver(&mut self) -> Option<Marker> {
        self.marker().inspect(|marker| self.completed.push(marker.transaction.serial))
    }
}

fn partition(number: u32) -> Participant {
    Participant::Partition(PartitionKey { topic: TopicId::from_bytes([7; 16]), partition: PartitionId::new(number) })
}
