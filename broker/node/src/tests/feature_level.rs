//! Tests of `cluster.keep_feature_level`.

use std::{sync::Arc, time::Duration};

use busbar_broker::config::Config;
use busbar_env::state::MemoryState;
use busbar_machine::catalog::{Catalog, FeatureLevel};

use super::{ANY_PORTS, TOPIC, TestDisk, create, publish, start, wait_until_formed};

/// Many rounds of the controller that raises the level.
const OBSERVATION_TIME: Duration = Duration::from_millis(1_500);

fn keep_level(config: &mut Config) {
    config.cluster.keep_feature_level = true;
}

fn disk_with(configure: fn(&mut Config)) -> TestDisk {
    TestDisk { configure, ..TestDisk::new(Arc::new(MemoryState::default())) }
}

/// Restarts a cluster at `level` with the key and adds an empty node.
async fn assert_level_is_kept(mut disk: TestDisk, level: FeatureLevel) {
    disk.configure = keep_level;
    let node = start(&disk, ANY_PORTS, None).await;
    let joined = start(&disk_with(keep_level), ANY_PORTS, Some(&node)).await;

    let catalog = node.broker().catalog();
    catalog.wait_until(OBSERVATION_TIME, |catalog| catalog.feature_level() > level).await;
    assert_eq!(catalog.read(Catalog::feature_level), level);

    tokio::join!(joined.shutdown(), node.shutdown());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_cluster_gets_the_latest_level() {
    let node = start(&disk_with(keep_level), ANY_PORTS, None).await;
    wait_until_formed(node.broker()).await;

    assert_eq!(node.broker().catalog().read(Catalog::feature_level), FeatureLevel::LATEST);
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_existing_cluster_keeps_its_level_even_without_topics() {
    let disk = disk_with(|config| config.cluster.feature_level_max = Some(8));
    let node = start(&disk, ANY_PORTS, None).await;
    wait_until_formed(node.broker()).await;
    node.shutdown().await;

    assert_level_is_kept(disk, FeatureLevel::V8).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_with_records_keeps_the_first_level() {
    let disk = disk_with(|config| config.cluster.feature_level_max = Some(1));
    let node = start(&disk, ANY_PORTS, None).await;
    create(node.broker(), TOPIC).await;
    publish(&[node.broker()], TOPIC, b"stored").await;
    node.shutdown().await;

    assert_level_is_kept(disk, FeatureLevel::V1).await;
}
