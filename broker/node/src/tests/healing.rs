//! What healing reports.

use busbar_broker::{config::Millis, service::Broker, telemetry::exposition::Exposition};
use busbar_machine::catalog::TopicConfig;

use super::{CONTEXT, TestCluster, until};

pub(super) fn exports(broker: &Broker, line: &str) -> bool {
    let mut metrics = Exposition::default();
    broker.monitoring.export(&mut metrics);
    metrics.into_text().unwrap().lines().any(|found| found == line)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_reports_a_disk_that_cannot_be_relieved_until_it_has_room() {
    let cluster =
        TestCluster::start_with(TopicConfig::default(), |it| it.cluster.heal_after_ms = Millis::new(200)).await;
    let files = &cluster.disks[1].files;
    files.set_capacity(Some(10 << 30));
    files.set_total_bytes(100 << 30);
    for broker in cluster.brokers() {
        until("the disk is reported", || exports(broker, "busbar_unrelieved_disks 1")).await;
        let lines = broker.placement.describe(&CONTEXT).await.unwrap().healing.unwrap().unrelieved_disks;
        assert!(lines.concat().starts_with("the disk of node 2 stays 90 % full"), "{lines:?}");
    }
    files.set_capacity(Some(50 << 30));
    until("it has room", || cluster.brokers().all(|broker| exports(broker, "busbar_unrelieved_disks 0"))).await;
    cluster.shutdown().await;
}
