//! A real broker passes the suite of the client's in-memory broker.

#[path = "../../../client/tests/client/broker_suite/mod.rs"]
mod broker_suite;

use busbar_tests::process::ProcessCluster;

#[tokio::test]
async fn a_real_broker_passes_its_suite() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start(1).await?;
    broker_suite::run(&cluster.client().await?).await?;
    cluster.finish().await
}
