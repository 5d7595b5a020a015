//! A full disk: publishes are rejected before the disk is full, acknowledged records stay readable, and deleting a
//! topic lets writes resume. The tests use the real disk, with a large reserve so that little has to be written.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use busbar_client::{Client, Compression, DeliveryError, Producer, Reason, Record, StartAt, TopicOptions};
use busbar_tests::{
    cli::Busbar,
    locks,
    process::ProcessCluster,
    verify::{Outcome, Published, RecordId, verify_from},
    wait::eventually,
    workload::{outcome_of, read_until, value_of},
};
use rand::Rng as _;

const TOPIC: &str = "orders";
const LIMIT: Duration = Duration::from_secs(60);
/// Bytes that the nodes may write before the disk counts as full: their journals and some records.
const FREE_BYTES: u64 = 640 << 20;
const VALUE_BYTES: usize = 256 << 10;
/// The test fails if nothing is rejected within this many bytes.
const WRITTEN_MAX: u64 = 2 * FREE_BYTES;
/// Delivery timeout. It must suffice on a busy machine, and the rejected record waits this long for free space.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(10);

/// The reserve that makes the disk count as full after `FREE_BYTES` more are used. Other processes that write or delete
/// large files move that point, so the test that uses it must run alone.
fn reserve() -> anyhow::Result<u64> {
    let stat = rustix::fs::statvfs(std::env::temp_dir())?;
    let free = stat.f_bavail * stat.f_frsize;
    free.checked_sub(FREE_BYTES).context("the disk is too full for this test")
}

async fn producer(client: &Client, topic: &str) -> anyhow::Result<Producer> {
    Ok(client.producer(topic).compression(Compression::None).delivery_timeout(DELIVERY_TIMEOUT).build().await?)
}

/// Publishes until a record is rejected. Returns all outcomes and that error.
async fn fill(client: &Client) -> anyhow::Result<(Vec<Published>, DeliveryError)> {
    let producer = producer(client, TOPIC).await?;
    let mut filler = vec![0; VALUE_BYTES];
    rand::rng().fill_bytes(&mut filler);
    let mut published = Vec::new();
    for number in 0..WRITTEN_MAX / VALUE_BYTES as u64 {
        let id = RecordId { producer: 0, number };
        let value = [value_of(id, 0).as_bytes(), b" ", &filler].concat();
        let delivered = producer.send(Record::new(value)).await?.await;
        let refused = delivered.as_ref().err().cloned();
        published.push(Published { id, outcome: outcome_of(delivered) });
        if let Some(refused) = refused {
            return Ok((published, refused));
        }
    }
    bail!("nothing was refused in {} MiB", WRITTEN_MAX >> 20)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn publishes_are_refused_before_the_disk_is_full_and_reads_go_on() -> anyhow::Result<()> {
    let _machine = locks::whole_machine()?;
    let reserve = reserve()?.to_string();
    let settings = [("log.reserve_disk_bytes", reserve.as_str()), ("log.segment_bytes", "4MiB")];
    let mut cluster = ProcessCluster::start_with(3, &settings).await?;
    let client = cluster.client().await?;
    client.admin().create_topic(TOPIC, TopicOptions::default()).await?;

    let (published, refused) = fill(&client).await?;
    let DeliveryError::Rejected { refusal, .. } = &refused else { bail!("expected a definite rejection: {refused}") };
    ensure!(refusal.reason == Reason::DeadlineExceeded, "wrong reason: {refusal:?}");
    ensure!(refusal.message.contains("disk is nearly full"), "no \"disk is nearly full\" in: {refusal:?}");
    ensure!(refused.is_retryable(), "not retryable: {refused}");
    ensure!(refused.has_no_side_effects(), "it may have side effects: {refused}");
    let acknowledged = published.iter().filter(|p| matches!(p.outcome, Outcome::Acknowledged(_))).count();
    ensure!(acknowledged > 0, "no record was accepted");
    eprintln!("refused after {acknowledged} records of {} KiB: {}", VALUE_BYTES >> 10, refusal.message);

    // Reads continue, also on nodes that start with a full disk.
    cluster.kill_all().await?;
    cluster.restart_all().await?;
    cluster.leader_of(&client, TOPIC, 0).await?;
    let ends = [(0, acknowledged as u64)].into();
    let read = eventually(LIMIT, "everything is read", || read_until(&client, TOPIC, StartAt::Earliest, &ends)).await?;
    verify_from(&[(0, 0)].into(), &published, &read)?;

    // The catalog is still writable, so a topic can be deleted to free space.
    client.admin().delete_topic(TOPIC).await?;
    client.admin().create_topic("afterwards", TopicOptions::default()).await?;
    eventually(LIMIT, "publishes are accepted again", || async {
        let delivered = producer(&client, "afterwards").await?.send(Record::new("room again")).await?.await?;
        ensure!(delivered.offset == 0, "{delivered:?}");
        Ok(())
    })
    .await?;
    cluster.finish().await
}

/// Otherwise publishes to its partitions would block, although the other replicas have free space.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn a_node_with_a_full_disk_gives_up_leadership() -> anyhow::Result<()> {
    const PARTITIONS: u32 = 6;
    let mut cluster = ProcessCluster::start(3).await?;
    let client = cluster.client().await?;
    client.admin().create_topic(TOPIC, TopicOptions { partitions: PARTITIONS, ..TopicOptions::default() }).await?;
    cluster.kill_all().await?;
    let node = cluster.node(1)?;
    let original = std::fs::read_to_string(node.config_file())?;
    let full = original.replace("reserve_disk_bytes = \"64MiB\"", "reserve_disk_bytes = \"1000TiB\"");
    ensure!(full != original, "the setting is not there: {original}");
    node.configure(&full)?;
    cluster.restart_all().await?;

    let others_lead = || async {
        let partitions = client.admin().describe_topic(TOPIC).await?.partitions;
        ensure!(partitions.iter().all(|partition| partition.leader > 1), "{partitions:?}");
        Ok(())
    };
    eventually(LIMIT, "the others lead", others_lead).await?;
    let producer = client.producer(TOPIC).build().await?;
    for partition in 0..PARTITIONS {
        producer.send(Record::new("there is room").partition(partition)).await?.await?;
    }
    // Node 1 is the preferred leader of some partitions, but must not get them back.
    for _ in 0..15 {
        tokio::time::sleep(Duration::from_millis(200)).await;
        let partitions = client.admin().describe_topic(TOPIC).await?.partitions;
        ensure!(partitions.iter().all(|partition| partition.leader != 1), "{partitions:?}");
    }

    // The loss of either other node would halt publishing.
    let busbar = Busbar::new(cluster.servers());
    eventually(LIMIT, "the status shows the risk", || async {
        let status = busbar.run(&["cluster", "status", "-o", "json"]).await?.success()?.json()?;
        ensure!(status["nodes"][0]["disk_full"] == true, "node 1 is not shown as full: {status}");
        ensure!(status["tolerated_failures"]["partitions"] == 0, "a wrong margin: {status}");
        Ok(())
    })
    .await?;
    cluster.finish().await
}
