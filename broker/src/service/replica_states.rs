//! The state of replicas, on this node and gathered from all nodes.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use busbar_proto::{NodeId, TopicId, v1};
use bytes::Bytes;
use futures::future::join_all;

use crate::{
    cluster::{LocalNode, LocalReplica, leaders::REPORT_TIMEOUT},
    raft::Lag,
};

/// A replica is in sync when it is at most this many Raft entries behind its leader.
const IN_SYNC_ENTRIES: u64 = 1_024;

const GATHER_TIMEOUT: Duration = Duration::from_secs(2);

type Key = (TopicId, u32);

/// The state of each partition, and the nodes that responded.
pub(super) struct Gathered {
    pub(super) states: BTreeMap<Key, v1::ReplicaState>,
    pub(super) responded: BTreeSet<NodeId>,
}

/// The replicas on this node.
pub(super) fn local_states(local: &LocalNode, topic: Option<TopicId>) -> Vec<v1::ReplicaState> {
    let replicas = local.replicas.all();
    replicas
        .iter()
        .filter(|replica| topic.is_none_or(|id| replica.topic() == id))
        .map(|r| replica_state(local, r))
        .collect()
}

fn replica_state(local: &LocalNode, replica: &LocalReplica) -> v1::ReplicaState {
    let now = local.clock.now();
    let leadership = replica.group().leadership();
    // A new leader counts only once it knows the commit index; until then its high watermark may be stale.
    let is_leader = replica.require_leading().is_ok();
    let (log_start, high_watermark) = replica.bounds();
    let lags = if is_leader { replica.group().lags() } else { Vec::new() };
    // A live node is not enough: its replica may have failed to open.
    let is_responsive = |lag: &&Lag| lag.since_response.is_some_and(|since_response| since_response <= REPORT_TIMEOUT);
    let near = lags.iter().filter(|lag| lag.entries <= IN_SYNC_ENTRIES && local.leaders.is_alive(lag.node, now));
    let near = near.filter(is_responsive);
    let in_sync: BTreeSet<u64> = near.map(|lag| lag.node.get()).chain([local.id().get()]).collect();
    v1::ReplicaState {
        topic_id: Bytes::copy_from_slice(replica.topic().as_bytes()),
        partition: replica.partition().get(),
        is_leader,
        leader: leadership.leader.map_or(0, NodeId::get),
        epoch: leadership.term.get(),
        log_start: log_start.get(),
        high_watermark: high_watermark.get(),
        in_sync: if is_leader { in_sync.into_iter().collect() } else { Vec::new() },
        lag: lags.iter().map(|lag| v1::ReplicaLag { node: lag.node.get(), entries: lag.entries }).collect(),
        last_index: replica.group().log().state().last.map_or(0, |last| last.index),
        asleep: replica.group().is_asleep(),
    }
}

/// Asks every node for its replicas and keeps, for each partition, the state from the newest leader.
pub(super) async fn gather(local: &LocalNode, topic: Option<TopicId>) -> Gathered {
    let topic_id = topic.map(|id| Bytes::copy_from_slice(id.as_bytes())).unwrap_or_default();
    let others: Vec<(NodeId, String)> = local.catalog.read(|catalog| {
        let others = catalog.nodes().filter(|node| node.id != local.id());
        others.map(|node| (node.id, node.address.clone())).collect()
    });
    let calls = others.iter().map(|(node, address)| {
        let topic_id = topic_id.clone();
        async move { (*node, local.rpc.describe_replicas(address, topic_id, GATHER_TIMEOUT).await) }
    });
    let mut responses = vec![(local.id(), local_states(local, topic))];
    for (node, result) in join_all(calls).await {
        match result {
            Ok(response) => responses.push((node, response.replicas)),
            Err(refusal) => tracing::debug!(%node, %refusal, "a node did not describe its replicas"),
        }
    }
    let mut states: BTreeMap<Key, v1::ReplicaState> = BTreeMap::new();
    for state in responses.iter().flat_map(|(_, states)| states) {
        let Some(id) = TopicId::from_slice(&state.topic_id) else { continue };
        let known = states.get(&(id, state.partition));
        if known.is_none_or(|known| (state.is_leader, state.epoch) > (known.is_leader, known.epoch)) {
            states.insert((id, state.partition), state.clone());
        }
    }
    Gathered { states, responded: responses.into_iter().map(|(node, _)| node).collect() }
}

/// The partitions of a topic (or of all), as their leaders see them.
pub(super) fn partition_states(
    local: &LocalNode,
    gathered: &Gathered,
    topic: Option<TopicId>,
) -> Vec<v1::TopicPartitionState> {
    local.catalog.read(|catalog| {
        let topics = catalog.topics().filter(|found| topic.is_none_or(|id| found.id == id));
        let partitions = topics.flat_map(|topic| topic.partitions.iter().map(move |group| (topic, *group)));
        partitions
            .filter_map(|(topic, group)| {
                let partition = catalog.partition(group)?;
                let state = gathered.states.get(&(topic.id, partition.partition.get()));
                let leading = state.filter(|state| state.is_leader);
                Some(v1::TopicPartitionState {
                    topic: topic.name.as_str().to_owned(),
                    state: Some(v1::PartitionState {
                        partition: partition.partition.get(),
                        leader: leading.map_or(0, |state| state.leader),
                        epoch: state.map_or(0, |state| state.epoch),
                        replicas: partition.replicas.iter().map(|node| node.get()).collect(),
                        in_sync: leading.map(|state| state.in_sync.clone()).unwrap_or_default(),
                        log_start: state.map_or(0, |state| state.log_start),
                        high_watermark: state.map_or(0, |state| state.high_watermark),
                        lag: leading.map(|state| state.lag.clone()).unwrap_or_default(),
                        moving_to: partition.moving_to.iter().flatten().map(|node| node.get()).collect(),
                        asleep: leading.is_some_and(|state| state.asleep),
                    }),
                })
            })
            .collect()
    })
}
