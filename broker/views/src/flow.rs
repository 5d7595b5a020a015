//! The flow of records from producers through topics to groups, added up over the nodes.

use std::collections::{BTreeMap, btree_map::Entry};

use busbar_client::{ClusterTraffic, ops};
use serde::Serialize;
use utoipa::ToSchema;

use super::{ownership::Owner, some_unless_empty};

/// Rates are means over the last 5 s, and for groups over the last 10 s. Each list has the busiest first.
#[derive(Debug, Serialize, ToSchema)]
pub struct Flow {
    pub time_ms: i64,
    pub topics: Vec<TopicFlow>,
    pub producers: Vec<ProducerFlow>,
    pub groups: Vec<GroupFlow>,
    /// Without the right to monitor, only the caller's own principal.
    pub principals: Vec<PrincipalFlow>,
    /// The topics, producers, groups and principals beyond the limit.
    pub omitted: usize,
    /// Nodes that did not respond. Their traffic, and the groups that they coordinate, are missing.
    pub unreachable_nodes: Vec<u64>,
}

#[derive(Debug, Serialize, ToSchema)]
pub struct TopicFlow {
    pub name: String,
    pub partitions: u32,
    pub leaderless: u32,
    pub records_per_second: f64,
    pub bytes_per_second: f64,
    /// Records that were refused.
    pub failures_per_second: f64,
    /// What consumers have fetched, with or without a group.
    pub read_records_per_second: f64,
    pub read_bytes_per_second: f64,
    pub size: TopicSize,
    /// The partitions whose readers wait for an open transaction.
    pub held_back_partitions: u32,
    /// The longest of those waits.
    pub held_back_ms: u64,
    /// Batches that were stored.
    pub batches_per_second: f64,
    /// The policy whose storage quota is full, so that publishes are refused.
    #[schema(required)]
    pub full_quota: Option<String>,
    /// Only in a topic that holds other topics' dead letters, replays, replies or copies, or a journal.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    pub owners: Vec<Owner>,
}

/// The length of a topic's logs, which includes deleted records until their segment is removed.
#[derive(Debug, Serialize, ToSchema)]
pub struct TopicSize {
    /// The partitions whose leaders have reported. With fewer than the topic has, the sizes are too small.
    pub partitions: u32,
    /// On the leaders' disks.
    pub local_bytes: u64,
    /// On the disks of all nodes that have reported.
    pub replica_bytes: u64,
    /// In the bucket.
    pub remote_bytes: u64,
}

/// What the clients of one principal, name and protocol have published to one topic in the last minute.
#[derive(Debug, Serialize, ToSchema)]
pub struct ProducerFlow {
    /// Empty for the producers that a node has too many of to tell apart.
    pub principal: String,
    /// The name that the client gives itself; may be empty.
    pub client: String,
    /// `grpc`, `http` or `kafka`.
    pub protocol: String,
    pub topic: String,
    pub records_per_second: f64,
    pub bytes_per_second: f64,
    /// Records that were refused. Each attempt counts.
    pub failures_per_second: f64,
    /// Records that a broker's rate limit delayed or refused.
    pub throttled_per_second: f64,
    /// The reason or code of the last refusal.
    #[schema(required)]
    pub last_failure: Option<String>,
    pub policies: Vec<AppliedPolicy>,
}

/// What one principal has published to and read from one topic in the last minute, in all protocols.
#[derive(Debug, Serialize, ToSchema)]
pub struct PrincipalFlow {
    /// `__other` for the principals that a node has too many of to tell apart.
    pub principal: String,
    /// `__other` for the topics that a node has too many of to tell apart.
    pub topic: String,
    pub records_per_second: f64,
    pub bytes_per_second: f64,
    pub read_records_per_second: f64,
    pub read_bytes_per_second: f64,
}

/// What one group does with one topic.
#[derive(Debug, Serialize, ToSchema)]
pub struct GroupFlow {
    pub group: String,
    pub topic: String,
    pub members: u32,
    /// How fast records are finished.
    pub records_per_second: f64,
    /// The unfinished records that are due.
    pub lag: u64,
    /// The unfinished records whose delivery time has not come.
    pub delayed: u64,
    /// Whether a partition has no leader, so that `lag` may be too low.
    pub lag_partial: bool,
    /// The age of the oldest record in the lag; 0 without one, and null while it is not known.
    #[schema(required)]
    pub behind_seconds: Option<f64>,
    /// The age of the newest finished record in the partition that lags most.
    pub lag_seconds: f64,
    /// Deliveries that were nacked or rejected, or whose lease expired. Kafka's consumer groups report none.
    pub failures_per_second: f64,
    pub dead_letters_per_second: f64,
    /// The records that wait because their handlers have reported a dependency as unavailable.
    pub unavailable_records: u64,
    /// In a queue, the records that workers hold. HTTP workers are not among `members`.
    pub leased_records: u64,
    /// Where the last dead letter went.
    #[schema(required)]
    pub dead_letter_topic: Option<String>,
    pub policies: Vec<AppliedPolicy>,
    /// One sample every 5 s, oldest first. It starts again when another node coordinates the group.
    pub history: Vec<GroupSample>,
    /// Set if members are `busbar push`.
    #[schema(required)]
    pub push: Option<PushFlow>,
}

#[derive(Debug, Serialize, ToSchema)]
pub struct PushFlow {
    pub members: u32,
    /// The members that wait for their service.
    pub paused: u32,
    /// How many requests they may have in flight.
    pub concurrency: u32,
    /// How the last request of a paused member failed.
    #[schema(required)]
    pub failure: Option<String>,
}

#[derive(Debug, Serialize, ToSchema)]
pub struct GroupSample {
    pub time_ms: i64,
    pub lag: u64,
    pub records_per_second: f64,
}

#[derive(Debug, Serialize, ToSchema)]
pub struct AppliedPolicy {
    pub name: String,
    pub version: u64,
    /// The sections that act here, such as `rate_limit`.
    pub sections: Vec<String>,
    /// The topics of its split and shadow.
    pub targets: Vec<String>,
    /// The policy also selects by principal, so it may act on only some members of the group.
    pub conditional: bool,
}

impl Flow {
    /// Adds up the nodes' reports, and keeps the `limit` busiest entries of each list.
    pub fn new(traffic: &ClusterTraffic, limit: usize) -> Self {
        let mut topics = BTreeMap::new();
        let mut producers = BTreeMap::new();
        let mut groups = BTreeMap::new();
        let mut principals = BTreeMap::new();
        for node in &traffic.nodes {
            for topic in &node.topics {
                merge(topics.entry(&topic.name), TopicFlow::from(topic), TopicFlow::add);
            }
            for edge in &node.producers {
                let key = (&edge.topic, &edge.principal, &edge.client, &edge.protocol);
                merge(producers.entry(key), ProducerFlow::from(edge), ProducerFlow::add);
            }
            for used in &node.principals {
                merge(principals.entry((&used.principal, &used.topic)), PrincipalFlow::from(used), PrincipalFlow::add);
            }
            // While a group's coordinator changes, two nodes may report the group. Only the first report counts.
            for edge in &node.groups {
                groups.entry((&edge.group, &edge.topic)).or_insert_with(|| GroupFlow::from(edge));
            }
        }

        // The leaders of a queue's partitions report these, so the group may be in another node's report.
        for waiting in traffic.nodes.iter().flat_map(|node| &node.unavailable) {
            if let Some(group) = groups.get_mut(&(&waiting.group, &waiting.topic)) {
                group.unavailable_records += waiting.records;
            }
        }
        for queue in traffic.nodes.iter().flat_map(|node| &node.queues) {
            if let Some(group) = groups.get_mut(&(&queue.group, &queue.topic)) {
                group.leased_records += queue.leased_records;
                group.failures_per_second += queue.failures_per_second;
                group.dead_letters_per_second += queue.dead_letters_per_second;
            }
        }

        let beyond_limit =
            [topics.len(), producers.len(), groups.len(), principals.len()].map(|count| count.saturating_sub(limit));
        // The nodes leave out mostly the same topics, so a sum would count them several times.
        let left_out = traffic.nodes.iter().map(|node| node.omitted as usize).max().unwrap_or(0);

        Self {
            time_ms: traffic.nodes.iter().map(|node| node.time_ms).max().unwrap_or(0),
            topics: busiest(topics, limit, |it| it.records_per_second + it.read_records_per_second),
            producers: busiest(producers, limit, |it| it.records_per_second + it.failures_per_second),
            groups: busiest(groups, limit, |it| it.records_per_second + it.lag as f64),
            principals: busiest(principals, limit, |it| it.bytes_per_second + it.read_bytes_per_second),
            omitted: left_out + beyond_limit.iter().sum::<usize>(),
            unreachable_nodes: traffic.missing.clone(),
        }
    }
}

fn merge<K: Ord, T>(entry: Entry<'_, K, T>, part: T, add: fn(&mut T, T)) {
    match entry {
        Entry::Vacant(entry) => _ = entry.insert(part),
        Entry::Occupied(mut sum) => add(sum.get_mut(), part),
    }
}

fn busiest<K, T>(all: BTreeMap<K, T>, limit: usize, load: fn(&T) -> f64) -> Vec<T> {
    let mut all: Vec<T> = all.into_values().collect();
    all.sort_by(|a, b| load(b).total_cmp(&load(a)));
    all.truncate(limit);
    all
}

impl TopicFlow {
    fn add(&mut self, other: Self) {
        // A node that is cut off reports every partition as leaderless, so the lowest count is used.
        self.leaderless = self.leaderless.min(other.leaderless);
        self.partitions = self.partitions.max(other.partitions);
        self.records_per_second += other.records_per_second;
        self.bytes_per_second += other.bytes_per_second;
        self.failures_per_second += other.failures_per_second;
        self.read_records_per_second += other.read_records_per_second;
        self.read_bytes_per_second += other.read_bytes_per_second;
        self.size.partitions += other.size.partitions;
        self.size.local_bytes += other.size.local_bytes;
        self.size.replica_bytes += other.size.replica_bytes;
        self.size.remote_bytes += other.size.remote_bytes;
        self.held_back_partitions += other.held_back_partitions;
        self.held_back_ms = self.held_back_ms.max(other.held_back_ms);
        self.batches_per_second += other.batches_per_second;
        self.full_quota = self.full_quota.take().or(other.full_quota);
    }
}

impl ProducerFlow {
    fn add(&mut self, other: Self) {
        self.records_per_second += other.records_per_second;
        self.bytes_per_second += other.bytes_per_second;
        self.failures_per_second += other.failures_per_second;
        self.throttled_per_second += other.throttled_per_second;
        self.last_failure = self.last_failure.take().or(other.last_failure);
    }
}

impl PrincipalFlow {
    fn add(&mut self, other: Self) {
        self.records_per_second += other.records_per_second;
        self.bytes_per_second += other.bytes_per_second;
        self.read_records_per_second += other.read_records_per_second;
        self.read_bytes_per_second += other.read_bytes_per_second;
    }
}

impl From<&ops::PrincipalTraffic> for PrincipalFlow {
    fn from(wire: &ops::PrincipalTraffic) -> Self {
        Self {
            principal: wire.principal.clone(),
            topic: wire.topic.clone(),
            records_per_second: wire.records_per_second,
            bytes_per_second: wire.bytes_per_second,
            read_records_per_second: wire.read_records_per_second,
            read_bytes_per_second: wire.read_bytes_per_second,
        }
    }
}

impl From<&ops::TopicTraffic> for TopicFlow {
    fn from(wire: &ops::TopicTraffic) -> Self {
        let usage = wire.usage.unwrap_or_default();
        Self {
            name: wire.name.clone(),
            partitions: wire.partitions,
            leaderless: wire.leaderless,
            records_per_second: wire.records_per_second,
            bytes_per_second: wire.bytes_per_second,
            failures_per_second: wire.failures_per_second,
            read_records_per_second: wire.read_records_per_second,
            read_bytes_per_second: wire.read_bytes_per_second,
            size: TopicSize {
                partitions: usage.led_partitions,
                local_bytes: usage.led_bytes,
                replica_bytes: usage.replica_bytes,
                remote_bytes: usage.remote_bytes,
            },
            held_back_partitions: usage.held_back_partitions,
            held_back_ms: usage.held_back_ms,
            batches_per_second: wire.batches_per_second.unwrap_or_default(),
            full_quota: wire.full_quota.clone(),
            owners: Vec::new(),
        }
    }
}

impl From<&ops::ProducerTraffic> for ProducerFlow {
    fn from(wire: &ops::ProducerTraffic) -> Self {
        Self {
            principal: wire.principal.clone(),
            client: wire.client.clone(),
            protocol: wire.protocol.clone(),
            topic: wire.topic.clone(),
            records_per_second: wire.records_per_second,
            bytes_per_second: wire.bytes_per_second,
            failures_per_second: wire.failures_per_second,
            throttled_per_second: wire.throttled_per_second,
            last_failure: some_unless_empty(wire.last_failure.clone()),
            policies: wire.policies.iter().cloned().map(AppliedPolicy::from).collect(),
        }
    }
}

impl From<&ops::GroupTraffic> for GroupFlow {
    fn from(wire: &ops::GroupTraffic) -> Self {
        let sample = |&ops::GroupSample { time_ms, lag, records_per_second, .. }: &_| GroupSample {
            time_ms,
            lag,
            records_per_second,
        };
        Self {
            group: wire.group.clone(),
            topic: wire.topic.clone(),
            members: wire.members,
            records_per_second: wire.records_per_second,
            lag: wire.lag,
            delayed: wire.delayed,
            lag_partial: wire.is_lag_partial,
            behind_seconds: wire.behind_seconds,
            lag_seconds: wire.lag_seconds,
            failures_per_second: wire.failures_per_second,
            dead_letters_per_second: wire.dead_letters_per_second,
            unavailable_records: 0,
            leased_records: 0,
            dead_letter_topic: some_unless_empty(wire.dead_letter_topic.clone()),
            policies: wire.policies.iter().cloned().map(AppliedPolicy::from).collect(),
            history: wire.history.iter().map(sample).collect(),
            push: wire.push.clone().map(|ops::PushStatus { members, paused, concurrency, failure, .. }| PushFlow {
                members,
                paused,
                concurrency,
                failure: some_unless_empty(failure),
            }),
        }
    }
}

impl From<ops::AppliedPolicy> for AppliedPolicy {
    fn from(ops::AppliedPolicy { name, version, sections, targets, conditional, .. }: ops::AppliedPolicy) -> Self {
        Self { name, version, sections, targets, conditional }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_add_up_over_nodes_and_the_busiest_are_kept() {
        let node = |rates: &[(&str, f64)]| {
            let mut node = ops::GetTrafficResponse::default();
            for (client, rate) in rates {
                let mut edge = ops::ProducerTraffic::default();
                edge.client = (*client).to_owned();
                edge.records_per_second = *rate;
                node.producers.push(edge);
            }
            node
        };
        let mut traffic = ClusterTraffic::default();
        traffic.nodes = vec![node(&[("a", 1.0), ("b", 3.0), ("c", 5.0)]), node(&[("b", 4.0)])];
        let flow = Flow::new(&traffic, 2);
        let rates: Vec<_> = flow.producers.iter().map(|edge| (&*edge.client, edge.records_per_second)).collect();
        assert_eq!((rates, flow.omitted), (vec![("b", 7.0), ("c", 5.0)], 1));
    }
}
