//! Canary consumers: a version gets its share, fails, stalls or crashes, is rolled back, and stays so through a restart.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
    time::Duration,
};

use anyhow::{Context, ensure};
use busbar_client::{Client, GroupBuilder, GroupConsumer, Received, Record, TopicOptions};
use busbar_tests::{
    cli::Busbar,
    process::ProcessCluster,
    topic,
    wait::{eventually, within},
};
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
        ensure!(group["canary"]["state"] == state, "wrong state: {group}");
        ensure!(found == held, "wrong partitions held: {group}");
        Ok(group["canary"].clone())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn a_failing_canary_loses_its_share_until_the_rollback_is_lifted() -> anyhow::Result<()> {
    let mut cluster = ProcessCluster::start_with(1, &[("groups.shards", "1")]).await?;
    let client = cluster.client().await?;
    let busbar = Busbar::new(cluster.servers());
    client.admin().create_topic("orders", TopicOptions { partitions: 10, replicas: 1, ..Default::default() }).await?;
    apply(&client, 20).await?;
    let mut members = JoinSet::new();
    let done = Arc::new(Mutex::new(BTreeSet::new()));
    for version in ["v1", "v2"] {
        let builder = client.group("billing").topics(["orders"]).max_deliveries(1);
        let mut consumer = builder.version(version).build().await?;
        let done = done.clone();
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
    // The coordinator has seen the new version once it has applied a later policy.
    let mut witness = client.group("other").topics(["orders"]).build().await?;
    client.admin().policies().apply("name: other\ncanary: {group: other, version: v2, percent: 1}").await?;
    eventually(LIMIT, "the later policy", || async {
        client.admin().describe_canary("other").await?.canary.context("none")
    })
    .await?;
    witness.close().await?;
    let lifted = busbar.run(&["group", "lift-rollback", "billing", "-o", "json"]).await?.success()?.json()?;
    assert_eq!(lifted["lifted"], true);
    wait_for(&busbar, "active", [7, 3]).await?;
    assert!(!client.admin().lift_canary_rollback("billing").await?);
    assert_eq!(topic::stored(&client, "orders.dlq").await?, 0);
    drop(members);
    cluster.finish().await
}

/// A stable member, and a policy that gives version v2 the first of two partitions.
struct Rollout {
    cluster: ProcessCluster,
    client: Client,
    busbar: Busbar,
    stable: GroupConsumer,
}

impl Rollout {
    async fn start(rollback: &str) -> anyhow::Result<Self> {
        let cluster = ProcessCluster::start_with(1, &[("groups.shards", "1")]).await?;
        let client = cluster.client().await?;
        let busbar = Busbar::new(cluster.servers());
        client
            .admin()
            .create_topic("orders", TopicOptions { partitions: 2, replicas: 1, ..Default::default() })
            .await?;
        let policy = format!("name: try-v2\ncanary: {{group: billing, version: v2, percent: 50, {rollback}}}");
        client.admin().policies().apply(policy).await?;
        let stable = client.group("billing").topics(["orders"]).version("v1").session_timeout(LIMIT).build().await?;
        Ok(Self { cluster, client, busbar, stable })
    }

    fn canary(&self) -> GroupBuilder {
        self.client.group("billing").topics(["orders"]).version("v2")
    }

    /// Publishes a record, and returns its delivery to the canary.
    async fn deliver(&self, canary: &mut GroupConsumer) -> anyhow::Result<Received> {
        let publish = async {
            wait_for(&self.busbar, "active", [1, 1]).await?;
            let producer = self.client.producer("orders").build().await?;
            anyhow::Ok(producer.send(Record::new("x").partition(0)).await?.await?)
        };
        Ok(tokio::try_join!(next(canary), publish)?.0)
    }

    async fn expect_rollback(&self, cause: &str) -> anyhow::Result<()> {
        let canary = wait_for(&self.busbar, "rolled_back", [2, 0]).await?;
        ensure!(canary["summary"].as_str().is_some_and(|summary| summary.contains(cause)), "{canary}");
        Ok(())
    }
}

async fn next(consumer: &mut GroupConsumer) -> anyhow::Result<Received> {
    within(LIMIT, "a record", async { consumer.next().await?.context("closed") }).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn a_canary_that_hangs_is_rolled_back_despite_its_lease() -> anyhow::Result<()> {
    let mut rollout = Rollout::start("rollback_after_stall: 2s").await?;
    let mut canary = rollout.canary().build().await?;
    let held = rollout.deliver(&mut canary).await?;
    // This fails only if the rollback came first.
    drop(held.extend(LIMIT * 10));
    rollout.expect_rollback("stalled").await?;
    let record = next(&mut rollout.stable).await?;
    assert_eq!((record.offset(), record.attempt()), (0, 1));

    record.nack(None)?;
    rollout.stable.close().await?;
    eventually(LIMIT, "why names the rollback", || async {
        let text = rollout.busbar.text(&["why", "orders/0/0"]).await?;
        ensure!(text.contains("no member reads its partition: the canary version v2"), "{text}");
        Ok(())
    })
    .await?;
    rollout.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn a_crash_rolls_a_canary_back_unless_it_is_alone() -> anyhow::Result<()> {
    let mut rollout = Rollout::start("rollback_above_failure_percent: 5").await?;
    wait_for(&rollout.busbar, "active", [2, 0]).await?;
    drop(rollout.canary().session_timeout(Duration::from_millis(500)).build().await?);
    rollout.expect_rollback("crashed").await?;
    assert!(rollout.client.admin().lift_canary_rollback("billing").await?);

    // A named member restarts within its session: first after it has left, and then without that.
    let named = rollout.canary().member_name("billing-2").session_timeout(LIMIT);
    named.clone().build().await?.close().await?;
    let mut canary = named.clone().build().await?;
    rollout.deliver(&mut canary).await?.ack()?;
    drop(canary);
    let canary = named.clone().build().await?;
    rollout.expect_rollback("crashed").await?;

    rollout.stable.close().await?;
    assert!(rollout.client.admin().lift_canary_rollback("billing").await?);
    drop(canary);
    let _restarted = named.build().await?;
    let alone = wait_for(&rollout.busbar, "active", [0, 2]).await?;
    assert_eq!(alone["topics_without_stable_members"][0], "orders");
    rollout.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn a_stable_member_tries_the_record_that_a_canary_has_rejected() -> anyhow::Result<()> {
    let mut rollout = Rollout::start("rollback_above_failure_percent: 5, rollback_after_stall: 1h").await?;
    let mut canary = rollout.canary().build().await?;
    rollout.deliver(&mut canary).await?.reject("a bug")?;
    let record = next(&mut rollout.stable).await?;
    assert_eq!((record.offset(), record.attempt()), (0, 1));
    let status = rollout.client.admin().describe_canary("billing").await?.canary.context("no canary")?;
    ensure!(status.rollback.is_none(), "unexpected rollback: {status:?}");
    ensure!(status.percent == 50.0, "percent is not 50.0: {status:?}");
    ensure!(status.failures == 1, "failures is not 1: {status:?}");
    assert_eq!(topic::stored(&rollout.client, "orders.dlq").await?, 0);
    rollout.cluster.finish().await
}
