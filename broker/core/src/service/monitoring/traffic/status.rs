//! The summary of the cluster and of this node. Its size does not depend on the number of partitions.
//!
//! A set's members are its partitions.

use std::{collections::BTreeMap, time::Duration};

use busbar_machine::catalog::{Catalog, PlacedSet, TopicKind};
use busbar_proto::{GroupId, NodeId, ops, v1};

use super::{count, stored};
use crate::{
    cluster::{LocalNode, quorum},
    config::{HostPort, Setting as _},
    service::{monitoring::Readiness, placement::rebalance_progress, replica_states, views},
    telemetry::process,
};

const PARTITIONS_NAMED_MAX: usize = 20;
const MOVES_LISTED_MAX: usize = 100;
/// A busy transactional producer always has a younger transaction open.
const HELD_BACK_MS_MIN: u64 = 5_000;

pub(super) fn peers(node: &LocalNode, listener: Option<&str>) -> Vec<ops::TrafficPeer> {
    let nodes = node.catalog.read(|catalog| views::nodes(node, catalog, listener));
    let peer = |v1::Node { id, address, .. }| {
        let mut peer = ops::TrafficPeer::default();
        peer.node = id;
        peer.address = address;
        peer.reachable = node.is_in_contact(NodeId::new(id));
        peer
    };
    nodes.into_iter().map(peer).collect()
}

/// The address of a port that is bound to `bound`. If that is all interfaces, it has the host of `advertised`.
pub(super) fn reachable_address(bound: &str, advertised: &str) -> String {
    match (HostPort::from_text(bound), HostPort::from_text(advertised)) {
        (Ok(bound), Ok(advertised)) if bound.is_wildcard() => {
            HostPort::new(advertised.host(), bound.port()).to_string()
        }
        _ => bound.to_owned(),
    }
}

/// This node's readiness, disk, memory and troubled partitions. The caller adds the rates and the uptime.
pub(super) fn of_node(node: &LocalNode, readiness: &Readiness) -> ops::NodeStatus {
    let mut status = ops::NodeStatus::default();
    status.not_ready = readiness.checks().filter_map(|(name, failure)| Some(format!("{name}: {}", failure?))).collect();
    status.disk_total_bytes = node.files.total_bytes(&node.config.node.data_dir).unwrap_or(0);
    status.disk_free_bytes = node.files.available_bytes(&node.config.node.data_dir).unwrap_or(0);
    status.disk_low = node.admission.disk.is_low();
    status.memory_bytes = process::resident_bytes().unwrap_or(0);
    status.memory_limit_bytes = node.config.memory().map_or(0, |memory| memory.get());
    status.under_replicated = Some(under_replicated(node));
    status.held_back = Some(held_back(node));
    for (file, expires_at_ms) in node.tls.expiries() {
        let mut certificate = ops::CertificateExpiry::default();
        certificate.file = file;
        certificate.expires_at_ms = expires_at_ms;
        status.certificates.push(certificate);
    }
    status
}

/// The led partitions with a replica that is not in sync.
fn under_replicated(node: &LocalNode) -> ops::PartitionList {
    let mut in_sync_by_group: Vec<(GroupId, Vec<u64>)> = Vec::new();
    for replica in node.replicas.all().iter().filter(|replica| replica.group().leadership().is_self) {
        let state = replica_states::group_state(node, replica);
        // A partition whose leader has no quorum counts as leaderless instead.
        if state.is_leader {
            in_sync_by_group.push((replica.group_id(), state.in_sync));
        }
    }

    node.catalog.read(|catalog| {
        let mut lagging = Vec::new();
        for (group, in_sync) in &in_sync_by_group {
            let Some(set) = catalog.placement().set(*group) else { continue };
            if set.replicas.iter().any(|replica| !in_sync.contains(&replica.get())) {
                lagging.push(set);
            }
        }
        partition_list(catalog, lagging.into_iter())
    })
}

/// The led partitions in which an old open transaction holds the readers back.
fn held_back(node: &LocalNode) -> ops::PartitionList {
    let now_ms = node.clock.unix_ms();
    let mut list = ops::PartitionList::default();
    for set in node.replicas.sets().iter().filter(|set| stored::is_led(node, set)) {
        if node.catalog.read(|catalog| catalog.is_in_trash(set.group_id())) {
            continue;
        }
        let slow = stored::held_back(set, now_ms).into_iter().filter(|(_, age_ms)| *age_ms >= HELD_BACK_MS_MIN);
        for (partition, _) in slow {
            list.count += 1;
            if list.first.len() < PARTITIONS_NAMED_MAX {
                let topic = node.catalog.read(|catalog| Some(catalog.topics().by_id(set.topic())?.name.clone()));
                list.first.extend(topic.map(|topic| format!("{topic}/{partition}")));
            }
        }
    }
    list
}

/// The cluster as this node sees it: the catalog's totals, each node's replicas and leaders, and what has no leader.
pub(super) fn of_cluster(node: &LocalNode) -> ops::ClusterSummary {
    let mut summary = ops::ClusterSummary::default();
    let mut nodes = BTreeMap::<NodeId, ops::NodeSummary>::new();
    let stalled = node.leaders.stalled_for(Duration::ZERO, node.clock.now());
    let partition_counts: Vec<(GroupId, u32)> = node.catalog.read(|catalog| {
        describe_catalog(catalog, &mut summary);
        for known in catalog.nodes().iter() {
            let listed = nodes.entry(known.id).or_default();
            listed.node = known.id.get();
            listed.draining = known.draining;
            listed.stalled = stalled.contains(&known.id);
            listed.rack = known.rack.clone().unwrap_or_default();
        }
        for set in catalog.placement().sets() {
            for replica in &set.replicas {
                nodes.entry(*replica).and_modify(|listed| listed.replicas += count(set.members().len()));
            }
        }
        catalog.placement().sets().map(|set| (set.group, count(set.members().len()))).collect()
    });

    let mut leaderless = Vec::new();
    for (group, partitions) in partition_counts {
        match node.leaders.leader(group).and_then(|(leader, _)| nodes.get_mut(&leader)) {
            Some(leader) => leader.leaders += partitions,
            None => leaderless.push(group),
        }
    }
    summary.leaderless = Some(
        node.catalog
            .read(|catalog| partition_list(catalog, leaderless.iter().filter_map(|it| catalog.placement().set(*it)))),
    );

    for (id, listed) in &mut nodes {
        listed.version = node.leaders.build_of(*id).unwrap_or_default().0;
    }
    let leader = quorum::confirmed_leader(node.catalog.group(), |peer| node.is_in_contact(peer));
    summary.full_quotas = node.catalog.storage_quotas.full();
    summary.name = node.config.cluster.name.clone();
    summary.catalog_leader = leader.map_or(0, NodeId::get);
    summary.nodes = nodes.into_values().collect();
    summary
}

fn describe_catalog(catalog: &Catalog, summary: &mut ops::ClusterSummary) {
    summary.id = catalog.incarnation().unwrap_or_default().to_owned();
    summary.feature_level = catalog.feature_level().into();
    let topics = || catalog.topics().iter().filter(|topic| topic.kind == TopicKind::Records);
    summary.topics = count(topics().count());
    summary.partitions = topics().map(|topic| topic.partition_count()).sum();
    let internal = catalog.topics().iter().filter(|topic| topic.kind != TopicKind::Records);
    summary.internal_partitions = internal.map(|topic| topic.partition_count()).sum();

    let moving = || catalog.placement().sets().filter(|partition| partition.moving_to.is_some());
    summary.moving = count(moving().map(|set| set.members().len()).sum());
    let members = moving().flat_map(|set| set.members().map(move |number| (number, set)));
    for (number, partition) in members.take(MOVES_LISTED_MAX) {
        let mut listed = ops::MoveSummary::default();
        listed.topic = topic_name(catalog, partition).to_owned();
        listed.partition = number.get();
        [listed.from, listed.to] =
            [&partition.replicas[..], partition.target()].map(|nodes| nodes.iter().map(|node| node.get()).collect());
        listed.reason = partition.healed.as_ref().map(|healed| healed.cause.to_string()).unwrap_or_default();
        summary.moves.push(listed);
    }

    let running = rebalance_progress(catalog).filter(|latest| latest.state() == ops::RebalanceState::Running);
    summary.rebalance = running.map(|progress| {
        let mut rebalance = ops::RebalanceSummary::default();
        rebalance.done = progress.done;
        rebalance.moving = progress.moving;
        rebalance.waiting = progress.waiting;
        rebalance
    });
}

fn partition_list<'a>(catalog: &Catalog, sets: impl Iterator<Item = &'a PlacedSet>) -> ops::PartitionList {
    let mut list = ops::PartitionList::default();
    for set in sets.filter(|set| !catalog.is_in_trash(set.group)) {
        list.count += count(set.members().len());
        let named = set.members().take(PARTITIONS_NAMED_MAX - list.first.len());
        list.first.extend(named.map(|number| format!("{}/{number}", topic_name(catalog, set))));
    }
    list
}

fn topic_name<'a>(catalog: &'a Catalog, partition: &PlacedSet) -> &'a str {
    catalog.topics().by_id(partition.topic).map_or("(deleted)", |topic| topic.name.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_is_replaced_by_the_advertised_host() {
        assert_eq!(reachable_address("0.0.0.0:7480", "broker-1:7400"), "broker-1:7480");
        assert_eq!(reachable_address("127.0.0.1:7480", "broker-1:7400"), "127.0.0.1:7480");
    }
}
