//! Per-record features of groups on real nodes: deduplication across consumer and broker crashes, delayed delivery, and
//! rejection of commits beyond the high watermark.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use anyhow::{Context, ensure};
use busbar_client::{Client, DeadLetterPolicy, Dedup, GroupBuilder, GroupConsumer, TopicOptions};
use busbar_proto::v1;
use busbar_tests::{
    cli::run,
    groups::{Member, connect, find, join},
    process::{FAST_FAILOVER, ProcessCluster},
    wait::{eventually, within},
    wire,
};
use bytes::Bytes;

const LIMIT: Duration = Duration::from_secs(60);
const TOPIC: &str = "orders";
const GROUP: &str = "billing";
const PARTITIONS: u32 = 3;
const EVENTS: u64 = 600;
const CHUNK: u64 = 20;

/// Acts as a relay without a producer id that resends everything: each event is stored twice.
async fn relay(cluster: &ProcessCluster, client: &Client, topic_id: &Bytes) -> anyhow::Result<()> {
    for partition in 0..PARTITIONS {
        let ids: Vec<u64> = (0..EVENTS).filter(|id| id % u64::from(PARTITIONS) == u64::from(partition)).collect();
        for chunk in ids.chunks(CHUNK as usize) {
            for _ in 0..2 {
                // Leadership may be moving back to a restarted node.
                eventually(LIMIT, "events are stored", || async {
                    let leader = cluster.leader_of(client, TOPIC, partition).await?;
                    let address = &cluster.node(leader)?.address;
                    wire::store(address, topic_id, partition, wire::batch_of_events("/shop", chunk)).await
                })
                .await?;
            }
        }
    }
    Ok(())
}

/// The member has a name, so its next instance takes over at once, and no session needs to expire.
fn member(client: &Client) -> GroupBuilder {
    client
        .group(GROUP)
        .topics([TOPIC])
        .member_name("billing-1")
        .session_timeout(LIMIT)
        .dead_letter(DeadLetterPolicy::Off)
        .dedup(Dedup::by_event())
}

/// How often each event was acknowledged.
type Acks = BTreeMap<String, u32>;

/// Acknowledges one more record. Returns `false` if none arrives within 200 ms.
async fn acknowledge(consumer: &mut GroupConsumer, acks: &mut Acks) -> anyhow::Result<bool> {
    let Ok(record) = tokio::time::timeout(Duration::from_millis(200), consumer.next()).await else { return Ok(false) };
    let record = record?.context("closed")?;
    let id = String::from_utf8_lossy(record.header("ce_id").context("no id")?).into_owned();
    record.ack()?;
    *acks.entry(id).or_default() += 1;
    Ok(true)
}

/// The number of stored records and the number of committed ones.
async fn progress(cluster: &ProcessCluster) -> anyhow::Result<(u64, u64)> {
    let node = cluster.ids().into_iter().find(|id| cluster.node(*id).is_ok_and(|node| node.is_running()));
    let address = &cluster.node(node.context("no node runs")?)?.address;
    let request = v1::DescribeGroupRequest { group: GROUP.to_owned(), direct: false };
    let described = connect(address).await?.describe_group(request).await?.into_inner();
    ensure!(described.partitions.len() == PARTITIONS as usize, "{described:?}");
    let mut stored = 0;
    let mut committed = 0;
    for partition in described.partitions {
        stored += partition.high_watermark.context("no leader")?;
        committed += partition.committed.map_or(0, |committed| committed.offset);
    }
    Ok((stored, committed))
}

#[tokio::test(flavor = "multi_thread")]
async fn duplicate_events_are_dropped_across_crashes() -> anyhow::Result<()> {
    let mut cluster = ProcessCluster::start_with(3, FAST_FAILOVER).await?;
    let client = cluster.client().await?;
    client.admin().create_topic(TOPIC, TopicOptions { partitions: PARTITIONS, ..TopicOptions::default() }).await?;
    let topic_id = wire::topic_id(&client, TOPIC).await?;
    relay(&cluster, &client, &topic_id).await?;
    let mut acks = Acks::new();
    let mut first = member(&client).build().await?;
    while acks.len() < 250 {
        acknowledge(&mut first, &mut acks).await?;
    }
    first.commit().await?;
    let mut unacked = Vec::new();
    for _ in 0..10 {
        unacked.push(within(LIMIT, "a record", async { first.next().await?.context("closed") }).await?);
    }
    let dropped_before = first.stats().duplicates;
    drop(first);
    ensure!(unacked.into_iter().all(|record| record.ack().is_err()), "an ack succeeded after the consumer was dropped");

    let mut second = member(&client).build().await?;
    while acks.len() < 400 {
        acknowledge(&mut second, &mut acks).await?;
    }
    let coordinator = find(&cluster, GROUP).await?.leader;
    cluster.kill(coordinator).await?;
    while acks.len() < EVENTS as usize {
        acknowledge(&mut second, &mut acks).await?;
    }
    cluster.restart(coordinator).await?;
    cluster.in_sync(&client, TOPIC).await?;
    relay(&cluster, &client, &topic_id).await?;
    within(LIMIT, "everything is committed", async {
        loop {
            while acknowledge(&mut second, &mut acks).await? {}
            // The relay stores a further copy if a change of the leader leaves an outcome unknown.
            if matches!(progress(&cluster).await, Ok((stored, committed)) if stored == committed && stored >= 4 * EVENTS) {
                return Ok(());
            }
        }
    })
    .await?;
    let stats = second.stats();
    eprintln!(
        "{} events, each stored 4 times: {dropped_before} dropped before the crash; after it {stats:?}",
        acks.len()
    );
    ensure!(stats.lost == 0, "a partition was lost: {stats:?}");
    let twice: Vec<_> = acks.iter().filter(|(_, times)| **times != 1).collect();
    ensure!(acks.len() == EVENTS as usize, "not {EVENTS} records acknowledged, and these again: {twice:?}");
    ensure!(twice.is_empty(), "acknowledged again: {twice:?}");
    within(LIMIT, "the consumer closes", async { Ok(second.close().await?) }).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn pub_sets_delay_and_expiry() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start(1).await?;
    let servers = cluster.servers();
    let busbar = async |arguments: &[&str]| run(&[arguments, &["--server", &servers]].concat()).await;
    busbar(&["topic", "create", TOPIC, "--replicas", "1"]).await?.success()?;
    // This record is never due during the test, and must not block those after it.
    busbar(&["pub", TOPIC, "pending", "--deliver-after", "1h"]).await?.success()?;
    let started = Instant::now();
    busbar(&["pub", TOPIC, "late", "--deliver-after", "2s", "--ttl", "1h"]).await?.success()?;
    busbar(&["pub", TOPIC, "over", "--ttl", "1ms"]).await?.success()?;
    busbar(&["pub", TOPIC, "plain"]).await?.success()?;
    let read = busbar(&["sub", TOPIC, "--group", GROUP, "-n", "2"]).await?.success()?;
    // On a busy machine the delayed record may be due before the consumer starts.
    ensure!(["plain\nlate\n", "late\nplain\n"].contains(&read.stdout.as_str()), "{read:?}");
    ensure!(started.elapsed() > Duration::from_millis(1_900), "a record was delivered before it was due");
    let read = busbar(&["sub", TOPIC, "--from", "earliest", "-n", "4", "-o", "json"]).await?.success()?.json_lines()?;
    let names = |record: &serde_json::Value| -> Vec<String> {
        let headers = record["headers"].as_array().cloned().unwrap_or_default();
        headers.iter().filter_map(|header| header["name"].as_str().map(str::to_owned)).collect()
    };
    let read: Vec<_> = read.iter().map(|record| (record["value"].clone(), names(record))).collect();
    let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
    let want = [
        ("pending".into(), names(&["busbar-deliver-at"])),
        ("late".into(), names(&["busbar-deliver-at", "busbar-expires-at"])),
        ("over".into(), names(&["busbar-expires-at"])),
        ("plain".into(), names(&[])),
    ];
    ensure!(read == want, "a consumer without a group gets everything as it is stored: {read:?}");
    let wrong = busbar(&["pub", TOPIC, "x", "--deliver-after", "soon"]).await?;
    ensure!(wrong.code == Some(2), "exit code is not 2: {wrong:?}");
    ensure!(wrong.stderr.contains("--deliver-after"), "no \"--deliver-after\" in: {wrong:?}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_beyond_the_high_watermark_is_refused() -> anyhow::Result<()> {
    // With one node, the coordinator leads the partition and so knows its high watermark.
    let cluster = ProcessCluster::start(1).await?;
    let client = cluster.client().await?;
    client.admin().create_topic(TOPIC, TopicOptions { replicas: 1, ..TopicOptions::default() }).await?;
    let topic_id = wire::topic_id(&client, TOPIC).await?;
    wire::store(&cluster.node(1)?.address, &topic_id, 0, wire::batch(&["value"; 20])).await?;
    let mut one = Member::join(&cluster, join(GROUP, &[TOPIC], "one")).await?;
    one.holds(1).await?;
    let claim = one.claims().pop().context("a claim")?;
    ensure!(one.commit(&claim, 12).await?.is_none());
    let refused = one.commit(&claim, 21).await?;
    ensure!(refused.as_deref() == Some("OFFSET_OUT_OF_RANGE"), "{refused:?}");
    let refused = one.commit(&claim, 11).await?;
    ensure!(refused.as_deref() == Some("OFFSET_OUT_OF_RANGE"), "a commit goes back: {refused:?}");
    ensure!(one.commit(&claim, 20).await?.is_none(), "up to the high watermark");
    eventually(LIMIT, "only the accepted commit is stored", || async {
        let request = v1::DescribeGroupRequest { group: GROUP.to_owned(), direct: false };
        let described = connect(&cluster.node(1)?.address).await?.describe_group(request).await?.into_inner();
        let committed = described.partitions.iter().filter_map(|partition| partition.committed.as_ref()?.offset.into());
        ensure!(committed.collect::<Vec<u64>>() == [20], "{described:?}");
        Ok(())
    })
    .await?;
    cluster.finish().await
}

/// The coordinator waits 500 ms for the high watermark before it rejects an entry. It must wait for all entries
/// concurrently, or the member's commit times out.
#[tokio::test(flavor = "multi_thread")]
async fn entries_of_a_commit_wait_for_the_high_watermark_concurrently() -> anyhow::Result<()> {
    // Sequential waits would take 32 s.
    const MANY: u32 = 64;
    let cluster = ProcessCluster::start(1).await?;
    let client = cluster.client().await?;
    let options = TopicOptions { partitions: MANY, replicas: 1, ..TopicOptions::default() };
    client.admin().create_topic(TOPIC, options).await?;
    let topic_id = wire::topic_id(&client, TOPIC).await?;
    let address = &cluster.node(1)?.address;
    for partition in 0..MANY {
        cluster.leader_of(&client, TOPIC, partition).await?;
        wire::store(address, &topic_id, partition, wire::batch(&["value"])).await?;
    }
    let mut one = Member::join(&cluster, join(GROUP, &[TOPIC], "one")).await?;
    one.holds(MANY as usize).await?;
    let entry = |claim: v1::Claim| {
        let committed = v1::Committed { offset: 2, ..v1::Committed::default() };
        v1::commit_request::Entry { claim: Some(claim), committed: Some(committed), log_start: 0 }
    };
    let entries = one.claims().into_iter().map(entry).collect();
    let request = v1::CommitRequest { group: GROUP.to_owned(), member_id: one.joined.member_id, entries, number: 1 };
    let mut groups = connect(address).await?;
    let response =
        tokio::time::timeout(Duration::from_secs(20), groups.commit(request)).await.context("timed out")??;
    let reasons: Vec<_> =
        response.into_inner().results.into_iter().filter_map(|result| Some(result.error?.reason)).collect();
    ensure!(reasons == vec!["OFFSET_OUT_OF_RANGE"; MANY as usize], "{reasons:?}");
    drop(one);
    cluster.finish().await
}
