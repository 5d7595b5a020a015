//! Members of Kafka's consumer groups, which record their assignments, the records that they read, and their commits.
//!
//! The bindings don't tell a group's generation, so assignments are numbered as the members learn of them. A commit
//! binds those that begin after it was accepted. The checker then finds skipped records and lost commits, but not a
//! commit that should have been fenced.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    time::{Duration, Instant},
};

use busbar_checker::{Key, Kind, Op};
use rdkafka::{
    ClientConfig, ClientContext, Offset, TopicPartitionList,
    consumer::{BaseConsumer, CommitMode, Consumer as _, ConsumerContext, Rebalance},
    error::KafkaError,
};

use super::{TOPIC, decode};
use crate::{load::Stop, recorder::Recorder, target::Read};

/// The lifetime of a group's first member. The others live for multiples of it, so that they leave at different times.
const LIFETIME: Duration = Duration::from_secs(17);
const COMMIT_EVERY: Duration = Duration::from_millis(500);

/// What the members of one group share.
pub(super) struct Group {
    name: Arc<str>,
    config: ClientConfig,
    recorder: Arc<Recorder>,
    /// The number of the newest assignment.
    assignments: AtomicU64,
}

impl Group {
    pub(super) fn new(name: &str, mut config: ClientConfig, recorder: Arc<Recorder>) -> Self {
        config.set("group.id", name);
        Self { name: name.into(), config, recorder, assignments: AtomicU64::new(0) }
    }

    /// Runs one member after another until `stop`. Blocks.
    pub(super) fn run(self: &Arc<Self>, number: u32, stop: &Stop) -> anyhow::Result<()> {
        while !stop.is_signalled() {
            let member = Member { group: self.clone(), process: self.recorder.process(), held: Mutex::default() };
            let consumer: BaseConsumer<Member> = self.config.create_with_context(member)?;
            consumer.subscribe(&[TOPIC])?;
            let end = Instant::now() + LIFETIME * (number + 1);
            while !stop.is_signalled() && Instant::now() < end {
                let commit_at = Instant::now() + COMMIT_EVERY;
                while let Some(wait) = commit_at.checked_duration_since(Instant::now()) {
                    match consumer.poll(wait) {
                        Some(Ok(message)) => consumer.context().take(decode(&message)?),
                        Some(Err(error @ KafkaError::MessageConsumptionFatal(_))) => return Err(error.into()),
                        // librdkafka recovers from the other errors by itself.
                        Some(Err(_)) | None => {}
                    }
                }
                consumer.context().commit(&consumer)?;
            }
        }
        Ok(())
    }
}

struct Member {
    group: Arc<Group>,
    process: u32,
    /// For each partition: the number of its assignment, and the offset after the last record, if one was read.
    held: Mutex<BTreeMap<u32, (u64, Option<u64>)>>,
}

impl Member {
    fn held(&self) -> MutexGuard<'_, BTreeMap<u32, (u64, Option<u64>)>> {
        self.held.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn record(&self, kind: Kind, op: Op) {
        self.group.recorder.record(self.process, kind, op);
    }

    fn take(&self, Read { partition, offset, value }: Read) {
        self.held().entry(partition).and_modify(|(_, next)| *next = Some(offset + 1));
        let key = Key::new(TOPIC, partition);
        let records = vec![(offset, value)];
        self.record(Kind::Ok, Op::Poll { key, records, watermark: None });
    }

    fn commit(&self, consumer: &BaseConsumer<Self>) -> anyhow::Result<()> {
        let read: Vec<_> =
            self.held().iter().filter_map(|(partition, (_, next))| Some((*partition, (*next)?))).collect();
        if read.is_empty() {
            return Ok(());
        }
        let record = |kind| {
            let generation = self.group.assignments.load(SeqCst) + 1;
            for &(partition, offset) in &read {
                self.record(kind, Op::Commit { key: Key::new(TOPIC, partition), offset, generation });
            }
        };
        let mut offsets = TopicPartitionList::new();
        for (partition, next) in &read {
            offsets.add_partition_offset(TOPIC, partition.cast_signed(), Offset::Offset(next.cast_signed()))?;
        }
        record(Kind::Invoke);
        record(if consumer.commit(&offsets, CommitMode::Sync).is_ok() { Kind::Ok } else { Kind::Info });
        Ok(())
    }
}

impl ClientContext for Member {}

impl ConsumerContext for Member {
    /// Runs before the client asks for the committed offsets of new partitions.
    fn pre_rebalance(&self, _: &BaseConsumer<Self>, rebalance: &Rebalance<'_>) {
        let numbers = |list: &TopicPartitionList| -> Vec<u32> {
            list.elements().iter().map(|element| element.partition().cast_unsigned()).collect()
        };
        let mut held = self.held();
        match rebalance {
            Rebalance::Assign(added) => {
                let assignment = self.group.assignments.fetch_add(1, SeqCst) + 1;
                held.extend(numbers(added).into_iter().map(|partition| (partition, (assignment, None))));
            }
            Rebalance::Revoke(removed) => {
                let removed = numbers(removed);
                held.retain(|partition, _| !removed.contains(partition));
            }
            Rebalance::Error(_) => held.clear(),
        }
        let keys = held.iter().map(|(partition, (assignment, _))| (Key::new(TOPIC, *partition), *assignment)).collect();
        self.record(Kind::Ok, Op::Assign { group: Some(self.group.name.clone()), keys });
    }
}
