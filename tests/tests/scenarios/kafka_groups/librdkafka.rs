//! librdkafka's consumers in both protocols, while their coordinator is killed and while they change protocols.

use std::{collections::BTreeSet, process::Stdio};

use anyhow::{Context as _, ensure};
use busbar_client::Client;
use busbar_tests::{cli::wait_for_output, process::ProcessCluster, wait::eventually};
use tokio::process::{Child, Command};

use super::{Group, LIMIT, fill, start};

const GROUP: &str = "billing";

fn member(cluster: &ProcessCluster, settings: &[&str]) -> anyhow::Result<Child> {
    let mut command = Command::new("busbar-python");
    command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/python/kafka_member.py"));
    command.args([&cluster.kafka_servers(), GROUP, "orders"]).args(settings);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    command.spawn().context("can't run busbar-python: run .ci/deps")
}

/// Ends a member, and returns the values that it has read.
async fn stop(mut member: Child) -> anyhow::Result<Vec<String>> {
    drop(member.stdin.take());
    Ok(wait_for_output(member, "a member").await?.success()?.stdout.lines().map(str::to_owned).collect())
}

/// Waits until this many members share the partitions and have committed `offset` in each. Returns their ids.
async fn settled(client: &Client, members: usize, offset: Option<u64>) -> anyhow::Result<BTreeSet<u64>> {
    eventually(LIMIT, "the group settles", || async {
        let group = client.admin().describe_group(GROUP).await?;
        let owners: BTreeSet<u64> = group.partitions.iter().map(|partition| partition.member_id).collect();
        let mut offsets = group.partitions.iter().map(|it| it.committed.as_ref().map(|committed| committed.offset));
        ensure!(group.partitions.len() == 4, "number of partitions is not 4: {group:?}");
        ensure!(owners.len() == members, "wrong number of owners: {group:?}");
        ensure!(!owners.contains(&0), "a partition has no owner: {group:?}");
        ensure!(group.members.len() == members, "wrong number of members: {group:?}");
        ensure!(offsets.all(|committed| committed == offset), "wrong committed offsets: {group:?}");
        ensure!(client.admin().describe_kafka_group(GROUP).await?.is_some_and(|group| group.state == "Stable"));
        Ok(owners)
    })
    .await
}

async fn members_outlive_their_coordinator(settings: &[&str]) -> anyhow::Result<()> {
    let (mut cluster, client) = start(3).await?;
    let first = member(&cluster, settings)?;
    let second = member(&cluster, settings)?;
    let members = settled(&client, 2, None).await?;
    let mut stored = fill(&cluster, &client, 0).await?;
    settled(&client, 2, Some(10)).await?;

    cluster.kill(Group::new(&cluster, GROUP).coordinator().await?.0).await?;
    stored.extend(fill(&cluster, &client, 1).await?);
    ensure!(settled(&client, 2, Some(20)).await? == members, "the members had to join anew");

    let mut read = stop(first).await?;
    settled(&client, 1, Some(20)).await?;
    stored.extend(fill(&cluster, &client, 2).await?);
    settled(&client, 1, Some(30)).await?;
    read.extend(stop(second).await?);
    read.sort();
    ensure!(read == stored, "each record is read once: {read:?}");
    cluster.finish().await
}

#[tokio::test]
#[ignore = "needs Python"]
async fn cooperative_members_outlive_their_coordinator() -> anyhow::Result<()> {
    members_outlive_their_coordinator(&[
        "partition.assignment.strategy=cooperative-sticky",
        "heartbeat.interval.ms=200",
    ])
    .await
}

#[tokio::test]
#[ignore = "needs Python"]
async fn members_of_the_consumer_protocol_outlive_their_coordinator() -> anyhow::Result<()> {
    members_outlive_their_coordinator(&["group.protocol=consumer"]).await
}

#[tokio::test]
#[ignore = "needs Python"]
async fn a_rolling_restart_changes_the_protocol_and_back() -> anyhow::Result<()> {
    let cooperative: &[&str] = &["partition.assignment.strategy=cooperative-sticky", "heartbeat.interval.ms=200"];
    let eager: &[&str] = &["heartbeat.interval.ms=200"];
    let (cluster, client) = start(1).await?;
    let mut running = member(&cluster, cooperative)?;
    let mut members = settled(&client, 1, None).await?;
    let mut offset = None;
    let mut stored = Vec::new();
    let mut read = Vec::new();
    for (round, (settings, protocol)) in (0..).zip([(&["group.protocol=consumer"][..], "consumer"), (eager, "classic")])
    {
        let next = member(&cluster, settings)?;
        ensure!(settled(&client, 2, offset).await?.is_superset(&members), "the running member had to join anew");
        stored.extend(fill(&cluster, &client, round).await?);
        offset = Some(offset.unwrap_or(0) + 10);
        settled(&client, 2, offset).await?;
        read.extend(stop(std::mem::replace(&mut running, next)).await?);
        members = settled(&client, 1, offset).await?;
        ensure!(client.admin().describe_kafka_group(GROUP).await?.is_some_and(|group| group.protocol == protocol));
    }
    read.extend(stop(running).await?);
    read.sort();
    ensure!(read == stored, "each record is read once: {read:?}");
    cluster.finish().await
}
