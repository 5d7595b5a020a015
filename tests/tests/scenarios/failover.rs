//! Nodes are killed, paused and restarted under load. Afterwards every acknowledged record is read once, in order and
//! at its acknowledged offset, and all replicas hold the same bytes. Outage durations are printed but not asserted.

use std::time::Duration;

use anyhow::{Context, ensure};
use busbar_checker::Totals;
use busbar_client::{Client, Record, TopicOptions};
use busbar_proto::v1::{
    subscribe_request::{Open, open::From},
    subscribe_response::Event,
};
use busbar_tests::{
    process::{FAST_FAILOVER, ProcessCluster},
    topic,
    verify::{Outcome, Published, RecordId, verify},
    wait::{eventually, within},
    wire,
    workload::{Load, LoadOptions, outcome_of, publish_each, read_everything},
};

const TOPIC: &str = "orders";
/// Timeout for writes to resume, which normally takes a second or two.
const RESUME_LIMIT: Duration = Duration::from_secs(60);
/// Acknowledgements per publisher that show steady progress.
const STEADY: u64 = 200;

async fn three_nodes(partitions: u32) -> anyhow::Result<(ProcessCluster, Client)> {
    let cluster = ProcessCluster::start_with(3, FAST_FAILOVER).await?;
    let client = cluster.client().await?;
    client.admin().create_topic(TOPIC, TopicOptions { partitions, ..TopicOptions::default() }).await?;
    Ok((cluster, client))
}

/// Ends a scenario: reads and verifies all records, and compares the replicas.
async fn check(cluster: ProcessCluster, client: &Client, mut published: Vec<Published>) -> anyhow::Result<Totals> {
    let read = read_everything(client, TOPIC, &mut published).await?;
    let totals = verify(&published, &read)?;
    eprintln!("{totals:?}");
    ensure!(totals.acknowledged > 0, "nothing is acknowledged: {totals:?}");
    ensure!(totals.failed == 0, "records failed: {totals:?}");
    same_bytes_everywhere(&cluster, client).await?;
    cluster.finish().await?;
    Ok(totals)
}

async fn same_bytes_everywhere(cluster: &ProcessCluster, client: &Client) -> anyhow::Result<()> {
    cluster.caught_up(client, TOPIC).await?;
    let id = wire::topic_id(client, TOPIC).await?;
    for state in topic::partitions(client, TOPIC).await? {
        let partition = state.partition;
        let end = state.high_watermark;
        let mut first = None;
        for node in state.replicas {
            let address = &cluster.node(node)?.address;
            // An election ends the read of a follower.
            let read = || wire::replica_bytes(address, &id, partition, end);
            let reading = eventually(RESUME_LIMIT, "a replica is read", read);
            let bytes = reading.await.with_context(|| format!("partition {partition} on node {node}"))?;
            let first = first.get_or_insert_with(|| bytes.clone());
            ensure!(*first == bytes, "partition {partition} on node {node} differs from the first replica");
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_leaders_lose_nothing() -> anyhow::Result<()> {
    let (mut cluster, client) = three_nodes(2).await?;
    let mut load = Load::start(&client, TOPIC, LoadOptions { producers: 3, ..LoadOptions::default() }).await?;
    for partition in 0..2 {
        load.acknowledged(STEADY, RESUME_LIMIT).await?;
        let leader = cluster.leader_of(&client, TOPIC, partition).await?;
        cluster.kill(leader).await?;
        // More acknowledgements than can have been in flight at the kill.
        let pause = load.acknowledged(STEADY, RESUME_LIMIT).await?;
        eprintln!("killed node {leader}: {STEADY} more acknowledgements for each publisher after {pause:?}");
        cluster.restart(leader).await?;
        cluster.in_sync(&client, TOPIC).await?;
    }
    let published = load.stop().await?;
    check(cluster, &client, published).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn all_nodes_killed_at_once_keep_what_was_acknowledged() -> anyhow::Result<()> {
    let (mut cluster, client) = three_nodes(3).await?;
    let mut load = Load::start(&client, TOPIC, LoadOptions::default()).await?;
    for _ in 0..2 {
        load.acknowledged(STEADY, RESUME_LIMIT).await?;
        cluster.kill_all().await?;
        cluster.restart_all().await?;
        let pause = load.acknowledged(STEADY, RESUME_LIMIT).await?;
        eprintln!("killed all and started them again: writes resumed {pause:?} after the nodes were ready");
    }
    let published = load.stop().await?;
    check(cluster, &client, published).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_paused_leader_resumes_safely() -> anyhow::Result<()> {
    let (cluster, client) = three_nodes(1).await?;
    let mut load = Load::start(&client, TOPIC, LoadOptions::default()).await?;
    load.acknowledged(STEADY, RESUME_LIMIT).await?;
    for _ in 0..2 {
        let frozen = cluster.leader_of(&client, TOPIC, 0).await?;
        cluster.pause(frozen)?;
        // Writes resume under a new leader, which the paused node does not know about.
        let pause = load.acknowledged(STEADY, RESUME_LIMIT).await?;
        eprintln!("froze node {frozen}: {STEADY} more acknowledgements for each publisher after {pause:?}");
        eventually(RESUME_LIMIT, "another node leads", || async {
            let leader = cluster.leader_of(&client, TOPIC, 0).await?;
            ensure!(leader != frozen, "the paused node {frozen} still leads");
            Ok(())
        })
        .await?;
        cluster.resume(frozen)?;
        load.acknowledged(STEADY, RESUME_LIMIT).await?;
        cluster.in_sync(&client, TOPIC).await?;
    }
    let published = load.stop().await?;
    check(cluster, &client, published).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rolling_restart_fails_no_publish() -> anyhow::Result<()> {
    let (mut cluster, client) = three_nodes(3).await?;
    let mut load = Load::start(&client, TOPIC, LoadOptions::default()).await?;
    for node in cluster.ids() {
        load.acknowledged(STEADY, RESUME_LIMIT).await?;
        let status = cluster.stop(node).await?;
        ensure!(status.success(), "node {node} exited with {status}");
        let log = cluster.node(node)?.log();
        let fault = ["RaftCore stopped", "receive from RaftCore"].into_iter().find(|fault| log.contains(fault));
        ensure!(fault.is_none(), "a clean shutdown logged an error: {fault:?}");
        let pause = load.acknowledged(STEADY, RESUME_LIMIT).await?;
        eprintln!("stopped node {node}: {STEADY} more acknowledgements for each publisher after {pause:?}");
        cluster.restart(node).await?;
        cluster.in_sync(&client, TOPIC).await?;
    }
    let published = load.stop().await?;
    let totals = check(cluster, &client, published).await?;
    ensure!(totals.unknown == 0, "a rolling restart left unknown outcomes: {totals:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_stop_without_a_quorum_and_resume_with_one() -> anyhow::Result<()> {
    let (mut cluster, client) = three_nodes(1).await?;
    let options = LoadOptions::default();
    let mut load = Load::start(&client, TOPIC, options).await?;
    load.acknowledged(STEADY, RESUME_LIMIT).await?;

    // The first record gets this producer its id and its stream, so that the second goes straight to the leader.
    let producer = client.producer(TOPIC).delivery_timeout(3 * RESUME_LIMIT).build().await?;
    let mut published = publish_each(&producer, options.producers, [Record::new("")]).await?;

    let leader = cluster.leader_of(&client, TOPIC, 0).await?;
    let others: Vec<u64> = cluster.ids().into_iter().filter(|id| *id != leader).collect();
    for other in &others {
        cluster.kill(*other).await?;
    }

    // The load's responses may still be in flight, so only a record that is sent after the kills proves anything.
    let id = RecordId { producer: options.producers, number: 1 };
    let delivery = producer.send(Record::new(id.to_string())).await?;
    tokio::time::sleep(Duration::from_secs(6)).await;
    let alone = delivery.outcome();
    ensure!(alone.is_none(), "a record has an outcome with a single node of three: {alone:?}");

    cluster.restart(others[0]).await?;
    let pause = load.acknowledged(STEADY, RESUME_LIMIT).await?;
    eprintln!("with a quorum again: {STEADY} more acknowledgements for each publisher after {pause:?}");
    let outcome =
        within(RESUME_LIMIT, "the waiting record's outcome", async { Ok(outcome_of(delivery.await)) }).await?;
    ensure!(matches!(outcome, Outcome::Acknowledged(_)), "the waiting record is not acknowledged: {outcome:?}");
    published.push(Published { id, outcome });

    cluster.restart(others[1]).await?;
    published.extend(load.stop().await?);
    check(cluster, &client, published).await.map(drop)
}

/// Otherwise they would wait forever while a new leader accepts records.
#[tokio::test(flavor = "multi_thread")]
async fn subscriptions_end_when_the_leader_loses_its_quorum() -> anyhow::Result<()> {
    // No node takes over here, and an election would end the subscription for another reason.
    let mut cluster = ProcessCluster::start(3).await?;
    let client = cluster.client().await?;
    client.admin().create_topic(TOPIC, TopicOptions::default()).await?;
    topic::wait_for_preferred_leaders(&client, TOPIC).await?;

    let leader = cluster.leader_of(&client, TOPIC, 0).await?;
    let open = Open {
        topic_id: wire::topic_id(&client, TOPIC).await?,
        partition: 0,
        from: Some(From::Earliest(true)),
        credit: 1 << 20,
        any_replica: false,
        ..Default::default()
    };
    let mut subscription = wire::subscribe(&cluster.node(leader)?.address, open).await?;
    ensure!(matches!(subscription.next().await?, Event::Opened(_)), "the subscription did not open");
    let others: Vec<u64> = cluster.ids().into_iter().filter(|id| *id != leader).collect();
    cluster.kill_together(&others).await?;
    let refusal = loop {
        if let Event::Ended(refusal) = subscription.next().await? {
            break refusal;
        }
    };
    ensure!(refusal.reason == "NO_LEADER", "{refusal:?}");
    cluster.restart_all().await?;
    cluster.finish().await
}
