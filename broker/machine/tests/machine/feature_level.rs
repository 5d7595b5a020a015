//! Tests of the cluster's feature level in the catalog.

use busbar_machine::catalog::{Catalog, Command, FeatureLevel, Outcome};
use busbar_proto::{NodeId, Reason};

fn two_nodes() -> Catalog {
    let mut catalog = Catalog::new();
    for _ in 0..2 {
        let _ = catalog.apply(join(FeatureLevel::V1)).into_result().unwrap();
    }
    catalog
}

fn join(supports: FeatureLevel) -> Command {
    let address = "a:1".into();
    let peer_address = "a:2".into();
    Command::JoinNode { node: None, address, peer_address, ticket: None, taken: vec![], supports }
}

fn raise(level: FeatureLevel, nodes: &[u64]) -> Command {
    Command::RaiseFeatureLevel { level, nodes: nodes.iter().copied().map(NodeId::new).collect() }
}

#[test]
fn the_level_rises_only_with_every_node_and_never_falls() {
    let mut catalog = two_nodes();
    let refusal = catalog.apply(raise(FeatureLevel::V2, &[1])).into_result().unwrap_err();
    assert!(refusal.message.contains("node 2"), "{refusal}");
    assert_eq!(catalog.feature_level().require(FeatureLevel::V2).unwrap_err().reason, Reason::FailedPrecondition);
    for level in [FeatureLevel::V2, FeatureLevel::V1] {
        assert_eq!(catalog.apply(raise(level, &[1, 2])), Outcome::FeatureLevelRaised { level: FeatureLevel::V2 });
    }
    assert_eq!(Catalog::decode(&catalog.encode()).unwrap().feature_level(), FeatureLevel::V2);
}

#[test]
fn a_node_below_the_level_can_not_join() {
    let mut catalog = two_nodes();
    let _ = catalog.apply(raise(FeatureLevel::V2, &[1, 2]));
    let refusal = catalog.apply(join(FeatureLevel::V1)).into_result().unwrap_err();
    assert!(refusal.message.contains("feature level 2"), "{refusal}");
    assert_eq!(catalog.apply(join(FeatureLevel::V2)), Outcome::NodeRegistered { node: NodeId::new(3) });
}

/// A cluster below the floor can go back to the first release, which refuses unknown fields.
#[test]
fn level_one_leaves_no_trace_in_the_encodings() {
    let text = |bytes: bytes::Bytes| String::from_utf8(bytes.to_vec()).unwrap();
    assert!(!text(two_nodes().encode()).contains("feature_level"));
    assert!(!text(join(FeatureLevel::V1).encode()).contains("supports"));
}

#[test]
fn a_later_level_asks_for_an_upgrade() {
    let command = br#"{"version":1,"body":{"raise_feature_level":{"level":99,"nodes":[1]}}}"#;
    let error = Command::decode(command).unwrap_err().to_string();
    assert!(error.contains("feature level 99"), "{error}");
    assert!(error.contains("upgrade this node"), "{error}");
    assert_eq!([0, 1, 99].map(FeatureLevel::shared_with), [FeatureLevel::V1, FeatureLevel::V1, FeatureLevel::LATEST]);
}
