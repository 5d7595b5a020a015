//! Canary consumers: a version gets its share, fails, is rolled back, and stays so through a restart.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
    time::Duration,
};

use anyhow::ensure;
use busbar_client::{Client, Record, TopicOptions};
use busbar_tests::{cli::Busbar, process::ProcessCluster, wait::eventually};
use serde_json::Value;
use tokio::task::JoinSet;

const LIMIT: Duration = Duration::from_secs(60);

async fn apply(client: &Client, percent: u32) -> anyhow::Result<()> {
    let canary = format!("{{group: billing, version: v2, percent: {percent}, rollback_above_failure_percent: 5}}");
    client.admin().policies().apply(format!("name: try-v2\ncanary: {canary}")).await?;
    Ok(())
}

/// Waits until the canary has this state, and the members of versions v1 and v2 hold that many partitions.
async fn wait_for(busbar: &Busbar, state: &str, held: [u64; 2]) -> anyhow::Result<Value> {
    eventually(LIMIT, state, || async {
        let group = busbar.run(&["group", "describe", "billing", "-o", "json"]).await?.success()?.json()?;
        let held_by = |version: &str| {
            let members = group["members"].as_array().into_iter().flatten();
            members
                .filter(|member| member["version"] == version)
                .filter_map(|member| member["partitions"].as_u64())
                .sum()
        };
        let found: [u64; 2] = ["v1", "v2"].map(held_by);
        ensure!(group["canary"]["state"] == state && found == held, "{group}");
        Ok(group["canary"].clone())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failing_canary_loses_its_share_until_the_policy_changes() -> anyhow::Result<()> {
    let mut cluster = ProcessCluster::start_with(1, &[("groups.shards", "1")]).await?;
    let (client, busbar) = (cluster.client().await?, Busbar::new(cluster.servers()));
    client.admin().create_topic("orders", TopicOptions { partitions: 10, replicas: 1, ..Default::default() }).await?;
    apply(&client, 20).await?;
    let (mut members, done) = (JoinSet::new(), Arc::new(Mutex::new(BTreeSet::new())));
    for version in ["v2", "v1"] {
        // On a slow machine, the canary must not use up a record's deliveries.
        let builder = client.group("billing").topics(["orders"]).max_deliveries(0);
        let (mut consumer, done) = (builder.version(version).build().await?, done.clone());
        members.spawn(async move {
            while let Some(received) = consumer.next().await? {
                // Dropping a delivery fails it.
                if version == "v1" {
                    done.lock().unwrap().insert((received.partition(), received.offset()));
                    drop(received.ack());
                }
            }
            anyhow::Ok(())
        });
        if version == "v2" {
            let alone = wait_for(&busbar, "active", [0, 10]).await?;
            assert_eq!(alone["topics_without_stable_members"][0], "orders");
        }
    }
    wait_for(&busbar, "active", [8, 2]).await?;

    let producer = client.producer("orders").build().await?;
    for number in 0..200 {
        drop(producer.send(Record::new("x").partition(number % 10)).await?);
    }
    producer.flush().await?;
    let rolled_back = wait_for(&busbar, "rolled_back", [10, 0]).await?;
    ensure!(rolled_back["rollback"]["failures"].as_u64() >= Some(10), "{rolled_back}");
    eventually(LIMIT, "the stable member gets every record", || async {
        let done = done.lock().unwrap().len();
        ensure!(done == 200, "{done}");
        Ok(())
    })
    .await?;
    for command in [&["policy", "status"][..], &["group", "describe", "billing"]] {
        let text = busbar.text(command).await?;
        ensure!(text.contains("version v2 (policy try-v2 version 1) was rolled back at"), "{text}");
    }

    cluster.kill(1).await?;
    cluster.restart(1).await?;
    assert_eq!(wait_for(&busbar, "rolled_back", [10, 0]).await?["rollback"], rolled_back["rollback"]);
    apply(&client, 30).await?;
    wait_for(&busbar, "active", [7, 3]).await?;
    drop(members);
    cluster.finish().await
}
