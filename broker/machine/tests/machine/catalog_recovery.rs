//! Tests of the catalog after a lost quorum.

use busbar_machine::catalog::{Catalog, Command, Outcome};
use busbar_proto::{GroupId, NodeId, PartitionId};

use crate::catalog_placement::Cluster;

/// Two partitions with three replicas, recovered on node 2 by the command as it is stored.
fn recovered() -> Cluster {
    let mut cluster = Cluster::new("---");
    cluster.create(2, 3);
    cluster.ok(Command::decode(br#"{"version":1,"body":{"recover":{"survivor":2}}}"#).unwrap());
    cluster
}

fn replica_counts(cluster: &Cluster) -> Vec<usize> {
    cluster.0.placement().sets().map(|partition| partition.replicas.len()).collect()
}

#[test]
fn the_survivor_is_the_only_node_and_reuses_no_producer_id() {
    let mut cluster = recovered();
    let catalog = &cluster.0;
    assert!([1, 3].into_iter().all(|node| catalog.nodes().is_removed(NodeId::new(node))));
    assert!(
        catalog.placement().sets().all(|known| known.replicas == [NodeId::new(2)] && !known.has_initial_replicas())
    );
    assert!(String::from_utf8_lossy(&catalog.encode()).contains(r#""replicas_wanted":3"#));
    assert_eq!(&Catalog::decode(&catalog.encode()).unwrap(), catalog);
    let allocated = cluster.0.apply(Command::AllocateProducerIds { count: 1 });
    assert!(matches!(allocated, Outcome::ProducerIds { start, .. } if start.get() > 1 << 30), "{allocated:?}");
}

#[test]
fn partitions_grow_back_unless_an_operator_has_moved_them() {
    let mut cluster = recovered();
    cluster.join("-");
    let to = vec![NodeId::new(4)];
    cluster.ok(Command::MovePartition { topic: "t0".into(), partition: PartitionId::new(1), to });
    for (joining, expected) in [("", [2, 1]), ("--", [3, 1])] {
        cluster.join(joining);
        cluster.ok(Command::AddReplicas { unreachable: vec![] });
        cluster.finish_moves();
        assert_eq!(replica_counts(&cluster), expected);
    }
    assert_eq!(cluster.0.placement().set(GroupId::new(1)).unwrap().replicas_wanted, None);
    assert!(!cluster.0.can_add_replicas(&[]));
}
