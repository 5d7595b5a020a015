//! What all nodes share: topics, producers, groups, queues and transactions, and the faults that are scripted.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use busbar_proto::{
    Reason, Refusal,
    derived::{follows_later_origin, name_before_suffix},
    limits, v1,
};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::{
    Log, PublishFault, SubscribeFault, access, clock::Clock, env::Clock as _, groups, keys, policies, queues,
    transactions,
};

pub(crate) struct Topic {
    pub(crate) id: Bytes,
    pub(crate) max_batch_bytes: u32,
    /// How often the configuration was changed.
    pub(super) changes: u64,
    /// Only reported to clients; the fake never compacts.
    pub(crate) compacted: bool,
    pub(crate) key_index: bool,
    /// The rest of the configuration, which is only reported too.
    pub(super) config: v1::TopicConfig,
    pub(crate) partitions: Vec<Partition>,
    /// The partition counts that the topic had before it grew.
    pub(crate) earlier_counts: Vec<u32>,
    /// While set, every publish to the topic meets this fault.
    pub(crate) publish_fault: Option<PublishFault>,
    /// False once the topic is hidden from patterns: by a choice, or because the topic before its suffix has existed.
    pub(super) matches_patterns: bool,
}

impl Topic {
    pub(super) fn config(&self) -> v1::TopicConfig {
        let cleanup = match self.config.cleanup() {
            v1::Cleanup::Both => v1::Cleanup::Both,
            _ if self.compacted => v1::Cleanup::Compact,
            _ => v1::Cleanup::Delete,
        };
        v1::TopicConfig { max_batch_bytes: self.max_batch_bytes, cleanup: cleanup.into(), ..self.config }
    }

    /// 0 stands for the default.
    pub(super) fn limit_batches(&mut self, bytes: u32) {
        self.max_batch_bytes = if bytes == 0 { limits::BATCH_BYTES_DEFAULT } else { bytes };
    }
}

pub(super) fn unknown_topic(name: &str) -> Refusal {
    Refusal::new(Reason::UnknownTopic, format!("there is no topic {name:?}"))
}

/// The state of a producer name.
#[derive(Default)]
pub(crate) struct Name {
    id: i64,
    epoch: i16,
    /// The first epoch of the instance that holds the name.
    oldest_epoch: i16,
    instances: Vec<u64>,
}

#[derive(Default)]
pub(crate) struct Partition {
    pub(crate) leader: u64,
    pub(crate) epoch: u64,
    pub(crate) log: Log,
    pub(crate) publish_faults: VecDeque<PublishFault>,
    pub(crate) subscribe_faults: VecDeque<SubscribeFault>,
    /// If set, followers serve readers that accept any replica, up to this offset.
    pub(crate) followers_end: Option<u64>,
    /// The refusals of the next reads by key.
    pub(crate) key_read_faults: VecDeque<Reason>,
    /// The offsets that histories leave out. The fake erases nothing, so only a test sets them.
    pub(crate) erased: BTreeSet<u64>,
    /// If set, the leader can't tell members which records are erased.
    pub(crate) lags_behind_erasures: bool,
    pub(crate) keys: keys::KeyIndex,
    pub(crate) due: super::schedule::DueIndex,
    /// Bytes of batches sent to subscriptions.
    pub(crate) sent_bytes: usize,
    /// Deadlines that publishes carried.
    pub(crate) deadlines: Vec<u64>,
}

#[derive(Default)]
pub(crate) struct State {
    /// The response to every request for a new topic with several replicas.
    pub(crate) creation_refusal: Option<Refusal>,
    pub(crate) topics: BTreeMap<String, Topic>,
    /// The earlier ids of every topic. The fake restores nothing, so only a test sets them.
    pub(crate) ancestors: Vec<busbar_proto::ops::TopicAncestor>,
    /// Numbers the topics, so that no id is used twice.
    topics_created: u128,
    pub(super) next_producer: i64,
    /// The instances of each producer name, oldest first. The last one holds the name.
    pub(crate) names: BTreeMap<String, Name>,
    /// If set, no node knows of name claims, so only the partitions' logs fence.
    pub(crate) claims_unknown: bool,
    pub(crate) access: access::Access,
    /// Node addresses, indexed by node id - 1.
    pub(crate) addresses: Vec<String>,
    /// The nodes' racks, indexed like `addresses`.
    pub(crate) racks: Vec<&'static str>,
    /// While set, publishes are held back.
    pub(crate) held: bool,
    /// While set, requests that fence a producer are held back.
    pub(crate) fences_held: bool,
    /// While set, every publish is refused with this reason.
    pub(crate) refuse_with: Option<Reason>,
    /// Publishes received.
    pub(crate) publishes: usize,
    /// Publish streams opened.
    pub(crate) publish_streams: usize,
    /// Subscribe streams opened.
    pub(crate) subscribe_streams: usize,
    /// Requests for reads by key that a leader has served.
    pub(crate) key_reads: usize,
    /// The partition of each publish, in order.
    pub(crate) published_to: Vec<u32>,
    /// The partitions of each Raft group, as reported for any topic.
    pub(crate) partition_sets: Vec<Vec<u32>>,
    /// While set, requests for producer ids are refused.
    pub(crate) no_producer_ids: bool,
    /// While set, all connections break after a topic is created, before the response.
    pub(crate) disconnects_after_create: bool,
    /// This node does not know any topic yet.
    pub(crate) lagging: Option<u64>,
    pub(crate) policies: policies::Policies,
    pub(crate) coordinator: groups::Coordinator,
    pub(super) queues: BTreeMap<String, queues::Queue>,
    pub(crate) transactions: transactions::Coordinator,
    /// Replaces the usual heartbeat intervals of members and workers.
    pub(crate) heartbeat_interval: Option<Duration>,
    /// The correct time.
    pub(crate) clock: Clock,
    /// How far the brokers' clock is ahead; negative if it is behind.
    pub(crate) clock_ahead_ms: i64,
}

/// The state that all nodes share.
pub(crate) struct Shared {
    pub(crate) state: Mutex<State>,
    /// Counts state changes.
    pub(super) changes: watch::Sender<u64>,
    pub(super) disconnect: watch::Sender<u64>,
}

impl Shared {
    pub(super) fn new(addresses: Vec<String>, clock: Clock) -> Self {
        let state = Mutex::new(State { addresses, clock, ..State::default() });
        Self { state, changes: watch::Sender::new(0), disconnect: watch::Sender::new(0) }
    }

    /// Changes the state, and wakes the tasks that wait for a change.
    pub(crate) fn edit<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let done = change(&mut self.state.lock());
        self.changed();
        done
    }

    pub(crate) fn changed(&self) {
        self.changes.send_modify(|changes| *changes += 1);
    }

    /// Waits until `look` returns a value. Cancel safe.
    pub(crate) async fn until<T>(&self, mut look: impl FnMut(&mut State) -> Option<T>) -> T {
        let mut changes = self.changes.subscribe();
        loop {
            changes.mark_unchanged();
            let found = look(&mut self.state.lock());
            if let Some(found) = found {
                return found;
            }

            // The wait can't fail, because `self` has the sender.
            changes.changed().await.ok();
        }
    }
}

impl State {
    /// Adds a topic, or replaces the one of that name. Node 1 leads its partitions.
    pub(crate) fn create(&mut self, name: &str, partitions: u32, config: v1::TopicConfig) -> &mut Topic {
        self.topics_created += 1;
        let mut topic = Topic {
            id: Bytes::copy_from_slice(&self.topics_created.to_be_bytes()),
            max_batch_bytes: 0,
            changes: 0,
            compacted: matches!(config.cleanup(), v1::Cleanup::Compact | v1::Cleanup::Both),
            key_index: false,
            config,
            partitions: (0..partitions).map(|_| Partition { leader: 1, epoch: 1, ..Partition::default() }).collect(),
            earlier_counts: Vec::new(),
            matches_patterns: name_before_suffix(name).is_none_or(|origin| !self.topics.contains_key(origin)),
            publish_fault: None,
        };

        topic.limit_batches(config.max_batch_bytes);
        for (other, derived) in &mut self.topics {
            derived.matches_patterns &= !follows_later_origin(other, name);
        }
        self.topics.entry(name.to_owned()).insert_entry(topic).into_mut()
    }

    pub(super) fn name_of(&self, id: &[u8]) -> Option<&String> {
        self.topics.iter().find_map(|(name, topic)| (topic.id == id).then_some(name))
    }

    /// The nodes that are reported as the replicas of every partition.
    pub(super) fn replicas(&self) -> Vec<u64> {
        (1..=self.addresses.len() as u64).take(2).collect()
    }

    pub(super) fn nodes(&self) -> impl Iterator<Item = v1::Node> {
        let node =
            |(id, address): (u64, &String)| v1::Node { id, address: address.clone(), alive: true, draining: false };
        (1..).zip(&self.addresses).map(node)
    }

    pub(crate) fn by_id(&mut self, id: &[u8], partition: u32) -> Result<&mut Partition, Refusal> {
        let topic = self.topics.values_mut().find(|topic| topic.id == id);
        let topic = topic.ok_or_else(|| Refusal::new(Reason::UnknownTopic, "no topic of that id"))?;
        let missing = || Refusal::new(Reason::UnknownPartition, format!("no partition {partition}"));
        topic.partitions.get_mut(partition as usize).ok_or_else(missing)
    }

    /// Lengthens a session so that it outlasts the gaps of [`Self::heartbeat_interval`].
    pub(super) fn spanning_heartbeats(&self, session_timeout: Duration) -> Duration {
        session_timeout + self.heartbeat_interval.unwrap_or_default()
    }

    /// The time by the brokers' clock.
    pub(crate) fn time_ms(&self) -> i64 {
        self.clock.unix_ms() + self.clock_ahead_ms
    }

    pub(super) fn topic(&self, name: &str) -> Option<v1::Topic> {
        let topic = self.topics.get(name)?;
        let partitions = topic.partitions.iter().zip(0..).map(|(partition, number)| v1::Partition {
            partition: number,
            leader: partition.leader,
            epoch: partition.epoch,
            replicas: self.replicas(),
        });

        Some(v1::Topic {
            name: name.to_owned(),
            id: topic.id.clone(),
            partitions: partitions.collect(),
            config: Some(topic.config()),
            changes: topic.changes,
            earlier_partition_counts: topic.earlier_counts.clone(),
            key_index: topic.key_index,
            enables_timers: false,
            group_retention: None,
        })
    }

    /// Claims a producer name the way the catalog does. Returns the producer id and epoch for the instance.
    pub(super) fn claim(&mut self, request: &v1::AllocateProducerRequest) -> Result<(i64, i16), Refusal> {
        let v1::AllocateProducerRequest { producer_name, instance, renews_epoch, .. } = request;
        let fenced = || Refusal::new(Reason::ProducerFenced, "another instance took over");
        let name = self.names.entry(producer_name.clone()).or_default();
        if name.instances.last() == Some(instance) {
            // The holder renews its epoch. A retry names an older epoch, and changes nothing.
            if *renews_epoch == Some(name.epoch.into()) {
                name.epoch += 1;
            }
        } else if renews_epoch.is_some() || name.instances.contains(instance) {
            // A former holder can't take the name back.
            return Err(fenced());
        } else if name.instances.is_empty() {
            // The name is new.
            self.next_producer += 1;
            name.id = self.next_producer;
            name.instances.push(*instance);
        } else {
            // A new instance takes over, and fences all earlier epochs.
            name.epoch += 1;
            name.oldest_epoch = name.epoch;
            name.instances.push(*instance);
        }

        Ok((name.id, name.epoch))
    }

    /// Whether another instance is known to hold this producer's name.
    pub(super) fn is_replaced(&self, id: i64, epoch: i16) -> bool {
        !self.claims_unknown && self.names.values().any(|name| name.id == id && epoch < name.oldest_epoch)
    }

    pub(super) fn other_node(&self, node: u64) -> u64 {
        node % self.addresses.len() as u64 + 1
    }
}
