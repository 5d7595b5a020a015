//! The fake cluster of `src/testing/fake`, with what only these tests do to it: they script faults, kill nodes, and read
//! and write its state. Sessions and transactions end only when a test ends them.

// Only `TestBroker` has timeouts.
#[allow(dead_code)]
#[path = "../../src/testing/fake/mod.rs"]
mod cluster;

use std::{
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use busbar_client::{
    Client, ClientBuilder, Record,
    env::{self, Clock as _},
};
use busbar_proto::{
    batch::{BatchBuilder, BatchHeader, BatchOptions, ProducerState, RecordView, records},
    ops, v1,
};
use bytes::Bytes;
use serde_json::Value;
use tokio::net::TcpListener;

use self::cluster::{Clock, Group, Node};
pub(crate) use self::cluster::{Cluster, Log, Partition, PublishFault, State, SubscribeFault};

/// Far from the machine's time, so that a test fails if it or the client reads the machine's clock.
pub(crate) const START_MS: i64 = 1_700_000_000_000;
/// Without a delay, paused time would stand still while messages flow, so no timer would fire between them.
const LATENCY: Duration = Duration::from_millis(1);

impl Cluster {
    /// Starts a cluster with this many nodes.
    pub(crate) fn start(nodes: u64) -> Self {
        // Nothing listens at these. They name loopback because a client sends no token elsewhere in plaintext.
        let addresses = (1..=nodes).map(|id| format!("127.0.0.1:{id}")).collect();
        Self::new(addresses, Clock::starting_at(START_MS), LATENCY)
    }

    /// Starts one node whose connections have this delay in each direction.
    pub(crate) fn distant(latency: Duration) -> Self {
        Self::new(vec!["127.0.0.1:1".to_owned()], Clock::starting_at(START_MS), latency)
    }

    /// Starts one node that listens on loopback, for `Client::connect` on real time.
    pub(crate) async fn on_tcp() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a loopback port");
        let address = listener.local_addr().expect("a bound port").to_string();
        let cluster = Self::new(vec![address], Clock::default(), LATENCY);
        let network = cluster.network.clone();
        tokio::spawn(async move {
            loop {
                let (client, _) = listener.accept().await.expect("a connection");
                // Otherwise each response waits for the peer's delayed ACK.
                client.set_nodelay(true).ok();
                network.nodes[0].accept(client, Duration::ZERO);
            }
        });
        cluster
    }

    /// Starts two nodes with a topic "t" whose leaders are spread over both, and connects a client.
    pub(crate) async fn with_topic(partitions: u32) -> (Self, Client) {
        let cluster = Self::start(2);
        cluster.create("t", partitions);
        let client = cluster.client().await;
        (cluster, client)
    }

    pub(crate) fn create(&self, name: &str, partitions: u32) {
        self.edit_all(|state| {
            let leaders = (1..=state.addresses.len() as u64).cycle();
            let topic = state.create(name, partitions, v1::TopicConfig::default());
            topic.partitions.iter_mut().zip(leaders).for_each(|(partition, leader)| partition.leader = leader);
        });
    }

    /// The correct time, which clients have unless they are built with [`Self::builder_ahead`].
    pub(crate) fn now(&self) -> SystemTime {
        UNIX_EPOCH + Duration::from_millis(self.shared.state.lock().clock.unix_ms().unsigned_abs())
    }

    /// The builder of a client that knows all nodes.
    pub(crate) fn builder(&self) -> ClientBuilder {
        self.builder_ahead(0)
    }

    /// As [`Self::builder`], for a client whose wall clock is ahead.
    pub(crate) fn builder_ahead(&self, ahead_ms: i64) -> ClientBuilder {
        Client::builder().servers(self.servers()).env(self.env(ahead_ms)).without_environment()
    }

    /// As [`Self::builder`], for a client with a clock of the test's own.
    pub(crate) fn builder_with_clock(&self, clock: Arc<dyn env::Clock>) -> ClientBuilder {
        let entropy = Arc::new(env::SeededEntropy::new(1));
        self.builder().env(env::Env::new(clock, entropy).with_dialer(self.network.clone()))
    }

    pub(crate) async fn client(&self) -> Client {
        self.builder().build().await.expect("the fake cluster responds")
    }

    /// Connects a client that is given only one node.
    pub(crate) async fn client_of(&self, node: u64) -> Client {
        self.builder().servers(&self.node(node).address).build().await.expect("the node responds")
    }

    /// Breaks all connections of a node and refuses new ones.
    pub(crate) fn kill(&self, node: u64) {
        self.node(node).down.send_replace(true);
    }

    /// Lets a node accept connections again, at the same address.
    pub(crate) fn restart(&self, node: u64) {
        assert!(self.node(node).down.send_replace(false), "the node is running");
    }

    /// Freezes a node as SIGSTOP would, or resumes it.
    pub(crate) fn freeze(&self, node: u64, frozen: bool) {
        self.node(node).frozen.send_replace(frozen);
    }

    fn node(&self, id: u64) -> &Node {
        &self.network.nodes[id as usize - 1]
    }

    /// Deletes topic "t". A new topic with that name gets another id.
    pub(crate) fn delete(&self) {
        self.edit_all(|state| state.topics.remove("t"));
    }

    /// Changes the state of a partition of "t".
    pub(crate) fn edit<T>(&self, partition: u32, change: impl FnOnce(&mut Partition) -> T) -> T {
        self.edit_all(|state| change(&mut state.topics.get_mut("t").expect("topic t").partitions[partition as usize]))
    }

    pub(crate) fn edit_all<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        self.shared.edit(change)
    }

    /// Moves the leadership of a partition of "t".
    pub(crate) fn lead(&self, partition: u32, leader: u64) {
        self.edit(partition, |partition| {
            partition.leader = leader;
            partition.epoch += 1;
        });
    }

    /// The values stored in a partition of "t".
    pub(crate) fn values(&self, partition: u32) -> Vec<String> {
        self.edit(partition, |partition| partition.log.values())
    }

    /// Stores `batches` batches of `records_each` records, whose values count from 0.
    pub(crate) fn fill(&self, partition: u32, batches: usize, records_each: usize) {
        self.edit(partition, |partition| {
            for _ in 0..batches {
                partition.log.append_plain(records_each);
            }
        });
    }

    /// Adds partitions to a topic until it has `partitions`. Node 1 leads them.
    pub(crate) fn grow(&self, name: &str, partitions: usize) {
        self.edit_all(|state| {
            let topic = state.topics.get_mut(name).expect("the topic");
            topic.earlier_counts.push(topic.partitions.len() as u32);
            topic.partitions.resize_with(partitions, || Partition { leader: 1, epoch: 1, ..Default::default() });
        });
    }

    /// The values stored in each partition of a topic.
    pub(crate) fn values_by_partition(&self, name: &str) -> Vec<Vec<String>> {
        self.edit_all(|state| state.topics[name].partitions.iter().map(|partition| partition.log.values()).collect())
    }

    /// Replaces all policies with these JSON documents, and waits until each client that watches them has them. A
    /// document that differs from the one in force gets the next version of its name.
    pub(crate) async fn set_policies(&self, documents: impl IntoIterator<Item = Value>) {
        let revision = self.edit_all(|state| {
            let now_ms = state.time_ms();
            let policies = &mut state.policies;
            let before = std::mem::take(&mut policies.in_force);
            for document in documents {
                let mut version = ops::PolicyVersion::default();
                version.name = document["name"].as_str().expect("a policy has a name").to_owned();
                version.document = document.to_string();
                version.applied_at_ms = now_ms;
                let same = before.iter().find(|known| known.document == version.document).cloned();
                policies.in_force.push(same.unwrap_or_else(|| {
                    version.version =
                        *policies.versions.entry(version.name.clone()).and_modify(|last| *last += 1).or_insert(1);
                    version
                }));
            }
            for ended in before.into_iter().filter(|version| version.document.contains("split")) {
                if !policies.in_force.contains(&ended) {
                    let mut former = ops::FormerSplit::default();
                    former.version = Some(ended);
                    former.ended_at_ms = now_ms;
                    policies.former_splits.insert(0, former);
                }
            }
            policies.revision += 1;
            policies.revision
        });
        let have_it = |state: &mut State| {
            let is_delayed = state.policies.delayed_update.is_some();
            (is_delayed || state.policies.streams.values().all(|(_, report)| report.revision >= revision)).then_some(())
        };
        let waited = tokio::time::timeout(Duration::from_secs(20), self.shared.until(have_it)).await;
        waited.expect("the clients have the policies");
    }
}

impl State {
    /// Expires the only member, and lets another instance take its name before it can rejoin.
    pub(crate) fn replace_member(&mut self, group: &str) {
        self.coordinator.next_member += 1;
        let id = self.coordinator.next_member;
        let members = &mut self.group(group).members;
        let (_, mut member) = members.pop_first().expect("a member");
        member.instance = Bytes::from_static(b"another");
        members.insert(id, member);
        self.rebalance(group);
    }
}

impl Group {
    /// Gives a partition to its owner under a new claim, and reassigns it before the owner learns of that. Returns the
    /// new claim.
    pub(crate) fn assign_and_withdraw(&mut self, partition_key: &(String, u32)) -> u64 {
        self.generation += 1;
        self.claims += 1;
        let (holder, claim) = self.held.get_mut(partition_key).expect("held");
        *claim = self.claims;
        let other = self.members.keys().copied().find(|member| member != holder).expect("another member");
        self.targets.insert(partition_key.clone(), other);
        self.claims
    }
}

impl Log {
    pub(crate) fn producers(&self) -> usize {
        self.producers.len()
    }

    pub(crate) fn forget_producers(&mut self) {
        self.producers.clear();
    }

    /// Stores the last batch again, like a broker that has forgotten its producer.
    pub(crate) fn repeat_last(&mut self) {
        let (_, batch) = self.batches.last().cloned().expect("a batch");
        self.producers.clear();
        self.push_built(&batch);
    }

    /// Stores a batch of records whose values and timestamps equal their offsets.
    pub(crate) fn append_plain(&mut self, count: usize) {
        let base = self.end();
        self.append_records((base..base + count as u64).map(|offset| (offset as i64, offset.to_string())));
    }

    /// Stores one record with a key.
    pub(crate) fn append_keyed(&mut self, key: &str, value: &str) {
        let mut builder = BatchBuilder::new(BatchOptions::default());
        builder.push::<&str, &[u8]>(START_MS, Some(key.as_bytes()), Some(value.as_bytes()), &[]).expect("room");
        self.push_built(&builder.build(ProducerState::NONE));
    }

    /// Stores a batch of records with these times and values.
    pub(crate) fn append_records(&mut self, records: impl IntoIterator<Item = (i64, String)>) {
        let mut builder = BatchBuilder::new(BatchOptions::default());
        for (time_ms, value) in records {
            builder.push::<&str, &[u8]>(time_ms, None, Some(value.as_bytes()), &[]).expect("room");
        }
        self.push_built(&builder.build(ProducerState::NONE));
    }

    pub(crate) fn values(&self) -> Vec<String> {
        let read = |(_, batch): &(BatchHeader, Bytes)| records(batch.clone()).expect("sound").collect::<Vec<_>>();
        let value = |record: RecordView| record.value.map(|value| value.to_vec());
        let all = self
            .batches
            .iter()
            .filter(|(header, _)| !header.attributes.is_control())
            .flat_map(read)
            .map(|record| value(record.expect("sound")).unwrap_or_default());
        all.map(|value| String::from_utf8(value).expect("text")).collect()
    }
}

/// Returns a record whose value is `number`.
pub(crate) fn record(number: usize) -> Record {
    Record::new(number.to_string())
}

/// Returns "0", "1", and so on.
pub(crate) fn numbers(count: usize) -> Vec<String> {
    (0..count).map(|number| number.to_string()).collect()
}
