//! One cluster of a drill, on a network of its own, and what can be seen in its nodes.

use std::{collections::BTreeMap, ops::Range, sync::Arc, time::Duration};

use busbar_broker::partition::{Replica, reader::Isolation, remote::lost_records};
use busbar_proto::{Reason, Refusal, TopicId, batch};
use busbar_storage::sim::Loss;

use super::shop::{ORDERS, Records, Shop, name_in};
use crate::{disk::NodeDisk, machine::Machine, world::World};

/// The committed offsets in the orders, by group and partition.
pub(super) type Offsets = BTreeMap<(String, u32), u64>;

pub(super) struct Site {
    pub(super) world: World,
    pub(super) shop: Shop,
}

impl Site {
    /// Snapshots of all disks at one moment.
    pub(super) fn copy_disks(&self) -> Vec<Arc<NodeDisk>> {
        self.world.machines.iter().map(|machine| machine.disk.duplicate()).collect()
    }

    pub(super) fn cut_power(&mut self) {
        self.world.machines.iter_mut().for_each(|machine| machine.crash(Loss::All));
    }

    /// Starts the nodes that are off.
    pub(super) fn start(&mut self) {
        self.world.machines.iter_mut().filter(|machine| !machine.is_on()).for_each(Machine::start);
    }

    /// Whether it has met another history.
    pub(super) fn is_stopped(&self) -> bool {
        let mut nodes = self.world.machines.iter().filter_map(Machine::node);
        nodes.any(|node| node.broker().catalog().read(|catalog| catalog.bucket().other_history.is_some()))
    }

    /// The cluster's id, once it has one.
    pub(super) fn cluster_id(&self) -> Option<String> {
        let mut nodes = self.world.machines.iter().filter_map(Machine::node);
        nodes.find_map(|node| node.broker().catalog().read(|catalog| catalog.incarnation().map(str::to_owned)))
    }

    /// A topic's id and its number of partitions.
    pub(super) fn topic(&self, name: &str) -> Option<(TopicId, usize)> {
        self.world.machines.iter().filter_map(Machine::node).find_map(|node| {
            node.broker().catalog().read(|it| it.topics().by_name(name).map(|topic| (topic.id, topic.partitions.len())))
        })
    }

    /// The leader of each of a topic's partitions, with its machine; `None` until all have one.
    pub(super) fn leaders(&self, name: &str) -> Option<Vec<(&Machine, Arc<Replica>)>> {
        let (topic, partitions) = self.topic(name)?;
        let mut leaders = Vec::new();
        for machine in &self.world.machines {
            let replicas = machine.node().map(|node| node.broker().partitions()).unwrap_or_default();
            let led =
                replicas.into_iter().filter(|replica| replica.topic() == topic && replica.require_leading().is_ok());
            leaders.extend(led.map(|replica| (machine, replica)));
        }
        (leaders.len() == partitions).then_some(leaders)
    }

    /// Whether all records of a topic are in the bucket, or it does not exist.
    pub(super) fn is_uploaded(&self, name: &str) -> bool {
        let is_whole = |(_, replica): &(_, Arc<Replica>)| {
            let has_manifest = replica.read_state(|it| it.remote().is_some_and(|remote| remote.manifest.is_some()));
            has_manifest && replica.read_state(|it| it.upload_start() == it.high_watermark())
        };
        self.topic(name).is_none() || self.leaders(name).is_some_and(|leaders| leaders.iter().all(is_whole))
    }

    /// For each partition of the orders, the highest local start of any replica.
    pub(super) fn local_starts(&self) -> BTreeMap<u32, u64> {
        let topic = self.topic(ORDERS).map(|(id, _)| id);
        let mut starts = BTreeMap::<u32, u64>::new();
        for node in self.world.machines.iter().filter_map(Machine::node) {
            for replica in node.broker().partitions().iter().filter(|replica| Some(replica.topic()) == topic) {
                let start = starts.entry(replica.partition().get()).or_default();
                *start = replica.remote_only().end.get().max(*start);
            }
        }
        starts
    }

    /// The offsets of a topic that its leaders name as lost.
    pub(super) fn lost(&self, name: &str) -> Vec<(u32, Range<u64>)> {
        let of_leader = |(_, replica): (_, Arc<Replica>)| {
            let own = lost_records(replica.set()).into_iter().filter(move |(it, _)| *it == replica.partition());
            own.map(|(partition, offsets)| (partition.get(), offsets.start.get()..offsets.end.get()))
        };
        self.leaders(name).into_iter().flatten().flat_map(of_leader).collect()
    }

    pub(super) fn offsets(&self) -> Offsets {
        let mut offsets = Offsets::new();
        for shard in self.world.machines.iter().filter_map(Machine::node).flat_map(|node| node.broker().shards()) {
            for (name, group) in shard.read().groups() {
                for (key, committed) in
                    group.partitions().iter().filter_map(|(key, at)| Some((key, at.committed.as_ref()?)))
                {
                    let offset = offsets.entry((name.to_string(), key.partition.get())).or_default();
                    *offset = committed.offset.get().max(*offset);
                }
            }
        }
        offsets
    }
}

/// All committed records of a replica. It waits out what a client would retry.
pub(super) async fn read(replica: Arc<Replica>) -> Result<Records, Refusal> {
    loop {
        match try_read(&replica).await {
            Err(refusal) if refusal.reason == Reason::Overloaded => {
                tokio::time::sleep(Duration::from_millis(200)).await
            }
            result => return result,
        }
    }
}

async fn try_read(replica: &Arc<Replica>) -> Result<Records, Refusal> {
    let mut reader = replica.reader(replica.bounds().0)?.isolated(Isolation::Committed);
    let end = reader.end();
    let mut records = Records::new();
    while reader.next_offset() < end {
        reader.readable().await?;
        for (_, stored) in reader.next(1 << 20).await?.into_iter().flat_map(|run| batch::split(run.batches)).flatten() {
            for record in batch::records(stored).into_iter().flatten().flatten() {
                let name = name_in(&record.value.unwrap_or_default());
                records.insert((replica.partition().get(), record.offset.get()), name);
            }
        }
    }
    Ok(records)
}
