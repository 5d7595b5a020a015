//! The state of replicas, on this node and gathered from all nodes.
//!
//! Invariant: a replica is described as the leader only if it has a quorum. Each node checks that against the reports
//! of the others, which can be seconds old, and the gathering node checks it again against the responses.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use busbar_macros::boxed;
use busbar_proto::{NodeId, PartitionId, TopicId, v1};
use bytes::Bytes;
use futures::future::join_all;

use crate::cluster::{LocalNode, LocalReplica, in_sync, quorum};

const GATHER_TIMEOUT: Duration = Duration::from_secs(2);

type Key = (TopicId, u32);

/// The state of each partition, and the nodes that responded.
pub(super) struct Gathered {
    pub(super) states: BTreeMap<Key, v1::ReplicaState>,
    pub(super) responded: BTreeSet<NodeId>,
}

/// The replicas on this node, one for each partition.
pub(super) fn local_states(local: &LocalNode, topic: Option<TopicId>) -> Vec<v1::ReplicaState> {
    let mut states = Vec::new();
    for replica in &topic.map_or_else(|| local.replicas.all(), |id| replicas_of(local, id)) {
        // The leadership is read before the offsets, so that a leader's offsets are never from before it led.
        let of_group = group_state(local, replica);
        states.extend(replica.bounds().into_iter().map(|(partition, log_start, high_watermark)| v1::ReplicaState {
            partition: partition.get(),
            log_start: log_start.get(),
            high_watermark: high_watermark.get(),
            tombstone_horizon: tombstone_horizon(replica, partition),
            ..of_group.clone()
        }));
    }
    states
}

fn tombstone_horizon(replica: &LocalReplica, partition: PartitionId) -> Option<v1::TombstoneHorizon> {
    let LocalReplica::Set(set) = replica else { return None };
    let (offset, stamped_ms) = set.tombstone_horizon(partition);
    (offset.get() > 0).then(|| v1::TombstoneHorizon { offset: offset.get(), stamped_ms, retention_ms: 0 })
}

fn replicas_of(local: &LocalNode, topic: TopicId) -> Vec<LocalReplica> {
    let groups: Option<Vec<_>> =
        local.catalog.read(|catalog| Some(catalog.topics().stored_by_id(topic)?.groups().collect()));
    groups.into_iter().flatten().filter_map(|group| local.replicas.get(group)).collect()
}

/// What the partitions of a replica's Raft group have in common: everything but their numbers and offsets.
pub(super) fn group_state(local: &LocalNode, replica: &LocalReplica) -> v1::ReplicaState {
    let now = local.clock.now();
    let leadership = replica.group().leadership();
    // A new leader counts only once it knows the commit index; until then its high watermark may be stale.
    let is_leader = replica.require_leading().is_ok() && local.leaders.leads_with_quorum(replica.group(), now);
    let lags = if is_leader { replica.group().lags() } else { Vec::new() };
    let is_confirmed = |leader: &NodeId| is_leader || (!leadership.is_self && !local.leaders.is_silent(*leader, now));

    v1::ReplicaState {
        topic_id: Bytes::copy_from_slice(replica.topic().as_bytes()),
        is_leader,
        leader: leadership.leader.filter(is_confirmed).map_or(0, NodeId::get),
        epoch: leadership.term.get(),
        in_sync: if is_leader { in_sync::replicas(local, replica.group(), &lags) } else { Vec::new() },
        lag: lags.iter().map(|lag| v1::ReplicaLag { node: lag.node.get(), entries: lag.entries }).collect(),
        last_index: replica.group().log().state().last.map_or(0, |last| last.index),
        asleep: replica.group().is_asleep(),
        ..Default::default()
    }
}

/// Asks every node for its replicas and keeps, for each partition, the state from the newest leader.
#[boxed]
pub(super) async fn gather(local: &LocalNode, topic: Option<TopicId>) -> Gathered {
    let topic_id = topic.map(|id| Bytes::copy_from_slice(id.as_bytes())).unwrap_or_default();
    let nodes: Vec<NodeId> = local.catalog.read(|catalog| catalog.nodes().ids().collect());
    let others = nodes.into_iter().filter(|node| *node != local.id()).filter_map(|node| local.callee(node));
    let calls = others.map(|callee| {
        let topic_id = topic_id.clone();
        async move { (callee.node, local.rpc.describe_replicas(&callee, topic_id, GATHER_TIMEOUT).await) }
    });

    let mut responses = vec![(local.id(), local_states(local, topic))];
    for (node, result) in join_all(calls).await {
        match result {
            Ok(response) => responses.push((node, response.replicas)),
            Err(refusal) => tracing::debug!(%node, %refusal, "a node did not describe its replicas"),
        }
    }

    let responded = responses.iter().map(|(node, _)| *node).collect();
    let mut partitions: BTreeMap<Key, BTreeMap<NodeId, v1::ReplicaState>> = BTreeMap::new();
    for (node, states) in responses {
        for state in states {
            let Some(id) = TopicId::from_slice(&state.topic_id) else { continue };
            partitions.entry((id, state.partition)).or_default().insert(node, state);
        }
    }

    let states = local.catalog.read(|catalog| {
        let merged = partitions.into_iter().filter_map(|((id, number), replicas)| {
            let placed = catalog.set_of(id, PartitionId::new(number));
            let old_and_new =
                placed.and_then(|partition| Some((&*partition.replicas, partition.moving_to.as_deref()?)));
            Some(((id, number), newest_state(replicas, old_and_new)?))
        });
        merged.collect()
    });
    Gathered { states, responded }
}

/// Merges what the nodes have responded about one partition. Takes the state of the replica that claims to lead in the
/// highest term (`epoch`) or, if none claims that, of the replica with the highest term.
///
/// A deposed or isolated leader must not be shown, so `is_leader` is cleared unless a quorum supports the claim.
/// `moving` has the old and the new nodes of a move in progress.
fn newest_state(
    responses: BTreeMap<NodeId, v1::ReplicaState>,
    moving: Option<(&[NodeId], &[NodeId])>,
) -> Option<v1::ReplicaState> {
    let (newest_node, newest) = responses.iter().max_by_key(|(_, state)| (state.is_leader, state.epoch))?;

    // A node supports the claim if it has responded, and has not moved on to a later term.
    let supports = |node: NodeId| responses.get(&node).is_some_and(|state| state.epoch <= newest.epoch);
    let has_majority_of = |nodes: &[NodeId]| quorum::is_quorum(&nodes.iter().copied().collect(), supports);

    // A leader reports the lag of every other member of its Raft group.
    let mut members: Vec<NodeId> = newest.lag.iter().map(|lag| NodeId::new(lag.node)).collect();
    members.push(*newest_node);
    let has_quorum = match moving {
        None => has_majority_of(&members),
        // Some members are learners, and only the leader knows which. So any possible set of voters will do, which is
        // deliberately more lenient than joint consensus.
        Some((old, new)) => has_majority_of(&members) || has_majority_of(old) || has_majority_of(new),
    };

    let mut state = newest.clone();
    if !has_quorum {
        state.is_leader = false;
    }
    // A node that has not responded is not shown as in sync.
    state.in_sync.retain(|node| responses.contains_key(&NodeId::new(*node)));
    Some(state)
}

/// The partitions of a topic (or of all), as their leaders see them.
pub(super) fn partition_states(
    local: &LocalNode,
    gathered: &Gathered,
    topic: Option<TopicId>,
) -> Vec<v1::TopicPartitionState> {
    local.catalog.read(|catalog| {
        let topics: Vec<_> = match topic {
            Some(id) => catalog.topics().by_id(id).into_iter().collect(),
            None => catalog.topics().iter().collect(),
        };
        let partitions = topics
            .into_iter()
            .flat_map(|topic| catalog.placement().partitions_of(topic).map(move |found| (topic, found)));
        partitions
            .map(|(topic, (number, partition))| {
                let state = gathered.states.get(&(topic.id, number.get()));
                let leading = state.filter(|state| state.is_leader);
                let retention_ms =
                    topic.config.delete_retention_ms.unwrap_or(local.config.compaction.delete_retention_ms.get());
                let horizon = leading.and_then(|state| state.tombstone_horizon);
                v1::TopicPartitionState {
                    topic: topic.name.as_str().to_owned(),
                    state: Some(v1::PartitionState {
                        partition: number.get(),
                        leader: leading.map_or(0, |state| state.leader),
                        epoch: state.map_or(0, |state| state.epoch),
                        replicas: partition.replicas.iter().map(|node| node.get()).collect(),
                        in_sync: leading.map(|state| state.in_sync.clone()).unwrap_or_default(),
                        log_start: state.map_or(0, |state| state.log_start),
                        high_watermark: state.map_or(0, |state| state.high_watermark),
                        lag: leading.map(|state| state.lag.clone()).unwrap_or_default(),
                        moving_to: partition.moving_to.iter().flatten().map(|node| node.get()).collect(),
                        asleep: leading.is_some_and(|state| state.asleep),
                        tombstone_horizon: horizon.map(|horizon| v1::TombstoneHorizon { retention_ms, ..horizon }),
                    }),
                }
            })
            .collect()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Node 1 leads `members` in term 5 and takes them all for in sync. `others` are the responding nodes and their
    /// terms.
    fn merged(members: &[u64], others: &[(u64, u64)], moving: Option<(&[NodeId], &[NodeId])>) -> v1::ReplicaState {
        let lag = members[1..].iter().map(|node| v1::ReplicaLag { node: *node, entries: 0 }).collect();
        let leader =
            v1::ReplicaState { is_leader: true, epoch: 5, in_sync: members.to_vec(), lag, ..Default::default() };
        let follower =
            |&(node, epoch): &(u64, u64)| (NodeId::new(node), v1::ReplicaState { epoch, ..Default::default() });
        newest_state(others.iter().map(follower).chain([(NodeId::new(1), leader)]).collect(), moving).unwrap()
    }

    #[test]
    fn a_leader_needs_responses_from_a_quorum() {
        assert!(merged(&[1], &[], None).is_leader);
        assert!(!merged(&[1, 2], &[], None).is_leader);
        assert!(!merged(&[1, 2, 3], &[], None).is_leader);
        assert!(!merged(&[1, 2, 3], &[(4, 5)], None).is_leader, "a stale replica is no member");
        assert!(!merged(&[1, 2, 3], &[(2, 6), (3, 6)], None).is_leader, "the others are electing its successor");
        let one_down = merged(&[1, 2, 3], &[(3, 5)], None);
        assert_eq!((one_down.is_leader, one_down.in_sync), (true, vec![1, 3]));
    }

    #[test]
    fn lost_targets_of_a_move_do_not_count_against_the_leader() {
        let old = [NodeId::new(1)];
        let new = [2, 3, 4].map(NodeId::new);
        assert!(merged(&[1, 2, 3, 4], &[], Some((&old, &new))).is_leader);
    }
}
