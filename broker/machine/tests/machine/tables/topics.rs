//! An application that creates topics in a loop.

use busbar_machine::catalog::{Catalog, Command, FeatureLevel, TopicConfig};
use busbar_proto::{Reason, TopicId};

use crate::catalog_placement::Cluster;

/// What each topic asks for.
#[derive(Clone, Copy, Debug)]
struct Shape {
    partitions: u32,
    config_bytes: usize,
    replicas_max: u32,
}

fn is_created(catalog: &mut Catalog, name: &str, shape: Shape) -> bool {
    let command = Command::CreateTopic {
        name: name.to_owned(),
        id: TopicId::from_bytes(u128::from(catalog.version()).to_be_bytes()),
        partitions: shape.partitions,
        config: TopicConfig::default(),
        unreachable: Vec::new(),
        node_replicas_max: Some(shape.replicas_max),
        properties: [("a".to_owned(), "b".repeat(shape.config_bytes - 7))].into(),
        assignments: Vec::new(),
        raft_groups: Some(1),
    };
    catalog.apply(command).into_result().inspect_err(|it| assert_eq!(it.reason, Reason::LimitReached)).is_ok()
}

fn flood(catalog: &mut Catalog, prefix: &str, shape: Shape) -> usize {
    (0..20_000).take_while(|number| is_created(catalog, &format!("{prefix}-{number}"), shape)).count()
}

#[test]
fn a_flood_of_topics_locks_out_neither_others_nor_dead_letters_nor_groups() {
    let small = Shape { partitions: 1, config_bytes: 8, replicas_max: u32::MAX };
    for (shape, fitting) in [
        (small, 10_000),
        (Shape { partitions: 250, ..small }, 400),
        (Shape { config_bytes: 2_048, ..small }, 1_024),
        (Shape { replicas_max: 200, ..small }, 200),
    ] {
        let mut cluster = Cluster::new("-");
        assert_eq!(flood(&mut cluster.0, "job", shape), fitting);
        assert!(!is_created(&mut cluster.0, "orders", shape), "an older node would refuse it");
        cluster.ok(Command::RaiseFeatureLevel { level: FeatureLevel::V11, nodes: cluster.0.nodes().ids().collect() });
        assert!(!is_created(&mut cluster.0, "job-77777", shape), "{shape:?}");
        if fitting < 1_000 {
            assert_eq!(flood(&mut cluster.0, "next", shape), fitting / 20, "half of the reserve");
        }
        for name in ["orders", "orders.dlq", "job-1.dlq"] {
            assert!(is_created(&mut cluster.0, name, shape), "{name}: {shape:?}");
        }
        cluster.ok(Command::GrowTopic {
            name: "orders".to_owned(),
            id: None,
            partitions: shape.partitions + 1,
            unreachable: Vec::new(),
            node_replicas_max: shape.replicas_max,
            assignments: Vec::new(),
            raft_groups: None,
        });
        cluster.ok(Command::CreateGroupShards { id: TopicId::from_bytes([9; 16]), shards: 8, unreachable: Vec::new() });
        // Decoding has its own limit of partitions.
        if shape.partitions > 1 {
            assert!(Catalog::decode(&cluster.0.encode()).as_ref() == Ok(&cluster.0));
        }
    }
}
