//! Requests while a partition has no leader.

use anyhow::ensure;
use busbar_tests::{http::HTTP_PORT, process::ProcessCluster, wait::within};

use super::{LIMIT, RECORDS, prepare};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a soak"]
async fn soak_a_publish_gets_a_response_whatever_timeout_a_policy_sets() -> anyhow::Result<()> {
    let mut cluster = ProcessCluster::start_with(2, &[HTTP_PORT]).await?;
    let (client, nodes) = prepare(&cluster, 1).await?;
    client.admin().policies().apply("{name: patient, topics: [t], timeouts: {delivery: 10m}}").await?;
    nodes[0].post(RECORDS, &[], "a").await?.json()?;
    cluster.kill(2).await?;
    let posts = async {
        tokio::try_join!(nodes[0].post(RECORDS, &[], "b"), nodes[0].post(RECORDS, &["Idempotency-Key: k"], "c"))
    };
    let (plain, keyed) = within(LIMIT, "both responses", posts).await?;
    assert_eq!(plain.problem(504, "OUTCOME_UNKNOWN")?["side_effects"], "possible");
    ensure!(matches!(keyed.status, 503 | 504), "{keyed:?}");
    cluster.finish().await
}
