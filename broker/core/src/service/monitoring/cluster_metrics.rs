//! The metrics of nodes, partitions and replicas. Every node reports the nodes and leaders of the whole cluster as it
//! sees them. Only a partition's leader knows which replicas are in sync, so only it reports that. The metrics of
//! replicas count one for each Raft group, however many partitions share it.

use std::collections::BTreeMap;

use busbar_machine::catalog::Catalog;
use busbar_proto::{GroupId, NodeId};

use crate::{
    cluster::{LocalNode, healing, quorum},
    service::replica_states,
    telemetry::exposition::Exposition,
};

pub(super) fn export(node: &LocalNode, out: &mut Exposition) {
    export_cluster(node, out);
    export_partitions(node, out);
    export_healing(node, out);
}

fn export_healing(node: &LocalNode, out: &mut Exposition) {
    let help = "Raft groups with a replica on a dead node that healing is not rebuilding.";
    out.gauge("busbar_unhealed_groups", help, healing::unhealed(node).len());
    let help = "Disks over 80 % that healing can't relieve.";
    out.gauge("busbar_unrelieved_disks", help, healing::unrelieved_disks(node).len());
    let moves = node.metrics.healing_moves.lock().clone();
    let by_cause = moves.into_iter().map(|(cause, count)| (vec![("cause", cause.to_owned())], count));
    out.counters("busbar_healing_moves_total", "Moves that healing has started on this node.", by_cause);
}

fn export_cluster(node: &LocalNode, out: &mut Exposition) {
    let (cluster_id, level, nodes) = node.catalog.read(|catalog| {
        let nodes: Vec<NodeId> = catalog.nodes().ids().collect();
        (catalog.incarnation().unwrap_or_default().to_owned(), catalog.feature_level(), nodes)
    });

    let cluster = node.config.cluster.name.clone();
    let identity = vec![("cluster", cluster), ("cluster_id", cluster_id), ("node", node.id().to_string())];
    out.gauges("busbar_node_info", "The identity of this node; always 1.", [(identity, true)]);
    out.gauge("busbar_feature_level", "The cluster's feature level.", u64::from(u32::from(level)));
    let supported = u64::from(u32::from(node.supported_level()));
    out.gauge("busbar_supported_feature_level", "The highest feature level that this node agrees to.", supported);

    let peers = nodes.into_iter().map(|peer| (vec![("peer", peer.to_string())], node.is_in_contact(peer)));
    let help = "1 if this node is in contact with the peer, or is the peer.";
    out.gauges("busbar_peer_up", help, peers);
    let help = "Peers that this node reaches through another node, because the link is broken. The log names them.";
    out.gauge("busbar_relayed_peers", help, node.routes.relayed_count());

    let leader = quorum::confirmed_leader(node.catalog.group(), |peer| node.is_in_contact(peer));
    out.gauge("busbar_catalog_has_leader", "1 if the catalog has a leader with a quorum.", leader.is_some());
}

/// The size of one Raft group, as the catalog has placed it.
struct GroupSize {
    partitions: usize,
    replicas: usize,
    is_moving: bool,
}

fn group_sizes(catalog: &Catalog) -> BTreeMap<GroupId, GroupSize> {
    let mut sizes = BTreeMap::new();
    for set in catalog.live_sets() {
        let is_moving = set.moving_to.is_some();
        sizes.insert(set.group, GroupSize { partitions: set.members().len(), replicas: set.replicas.len(), is_moving });
    }
    sizes
}

/// Counts the partitions of the whole cluster, those that this node leads, and this node's replicas.
fn export_partitions(node: &LocalNode, out: &mut Exposition) {
    let sizes = node.catalog.read(group_sizes);
    let total: usize = sizes.values().map(|size| size.partitions).sum();
    let moving: usize = sizes.values().filter(|size| size.is_moving).map(|size| size.partitions).sum();
    let without_leader = sizes.iter().filter(|(group, _)| node.leaders.leader(**group).is_none());
    let leaderless: usize = without_leader.map(|(_, size)| size.partitions).sum();

    let replicas = node.replicas.all();
    let mut led = 0_usize;
    let mut under_replicated = 0_usize;
    let mut lag_max = 0;
    for replica in replicas.iter().filter(|replica| replica.group().leadership().is_self) {
        let state = replica_states::group_state(node, replica);
        let Some(size) = sizes.get(&replica.group_id()) else { continue };
        if state.is_leader {
            led += size.partitions;
        }
        // A leader that has lost its quorum counts too: it has nobody in sync.
        if state.in_sync.len() < size.replicas {
            under_replicated += size.partitions;
        }
        lag_max = state.lag.iter().map(|lag| lag.entries).fold(lag_max, u64::max);
    }
    let asleep = replicas.iter().filter(|replica| replica.group().is_asleep()).count();

    out.gauge("busbar_partitions", "Partitions in the cluster.", total);
    out.gauge("busbar_raft_groups", "Raft groups that hold the cluster's partitions.", sizes.len());
    let help = "Partitions in the cluster without a leader that has a quorum. Follows a failure within 5 s.";
    out.gauge("busbar_leaderless_partitions", help, leaderless);
    out.gauge("busbar_moving_partitions", "Partitions in the cluster that are being moved.", moving);
    out.gauge("busbar_led_partitions", "Partitions that this node leads.", led);
    let help = "Partitions with a replica out of sync that this node leads, or led until it lost the quorum.";
    out.gauge("busbar_under_replicated_partitions", help, under_replicated);
    let help = "The most Raft entries by which a follower lags behind this node.";
    out.gauge("busbar_max_replica_lag_entries", help, lag_max);
    out.gauge("busbar_replicas", "Replicas that are open on this node.", replicas.len());
    out.gauge("busbar_hibernating_replicas", "Open replicas that are asleep.", asleep);
    let help = "Replicas that are assigned to this node and are not open or have failed.";
    out.gauge("busbar_unavailable_replicas", help, unavailable_replicas(node));
    let help = "Replicas that have not caught up since this node was restored from an older copy. They don't vote.";
    out.gauge("busbar_catching_up_replicas", help, catching_up_replicas(node));
    let help = "Replicas on this node whose history differs from the leader's. Their partitions are not served.";
    out.gauge("busbar_conflicting_replicas", help, node.registry.conflicts().groups().len());
}

/// The number of replicas, including the catalog's, that may lack entries which they have acknowledged.
pub(super) fn catching_up_replicas(node: &LocalNode) -> usize {
    if !node.links.rollback().is_active() {
        return 0;
    }

    // Long after a restore, the new replica of a move starts in doubt too. No quorum depends on it yet.
    let is_placed_here = |group: GroupId| {
        node.catalog
            .read(|catalog| catalog.placement().set(group).is_some_and(|known| known.replicas.contains(&node.id())))
    };

    let replicas = node.replicas.all();
    let in_doubt = replicas.iter().filter(|replica| replica.group().is_catching_up());
    let partitions = in_doubt.filter(|replica| is_placed_here(replica.group_id())).count();
    partitions + usize::from(node.catalog.group().is_catching_up())
}

/// The number of replicas that this node should have and that are not running.
pub(super) fn unavailable_replicas(node: &LocalNode) -> usize {
    let assigned: Vec<GroupId> =
        node.catalog.read(|catalog| catalog.placement().sets_on(node.id()).map(|partition| partition.group).collect());
    let is_running = |group| node.replicas.get(group).is_some_and(|replica| replica.group().failure().is_none());
    assigned.into_iter().filter(|group| !is_running(*group)).count()
}
