//! Disks that rot: damaged bytes are found, never served and never skipped, and are mended with the other replicas' copies.
//! What nobody has any more is told, and all else goes on.

use std::{fs, process::Command, time::Duration};

use anyhow::{Context, ensure};
use busbar_client::{Client, Compression, Record, StartAt, TopicOptions};
use busbar_tests::{
    node::{ServerNode, busbar},
    process::ProcessCluster,
    rot::{closed_segments, rot, wipe_journal},
    verify::{Outcome, Published, RecordId, verify},
    wait::eventually,
    wire,
    workload::{outcome_of, read_everything, read_until, value_of},
};

const TOPIC: &str = "orders";
const RECORDS: u64 = 700;
/// Enough of them fill the journal a few times: most lie in segments in the end.
const VALUE_BYTES: usize = 128 << 10;
const LIMIT: Duration = Duration::from_secs(60);

async fn filled(settings: &[(&str, &str)]) -> anyhow::Result<(ProcessCluster, Client, Vec<Published>)> {
    let settings = [&[("log.segment_bytes", "4MiB")], settings].concat();
    let cluster = ProcessCluster::start_with(3, &settings).await?;
    let client = cluster.client().await?;
    client.admin().create_topic(TOPIC, TopicOptions::default()).await?;
    let producer = client.producer(TOPIC).compression(Compression::None).build().await?;
    let mut published = Vec::new();
    for number in 0..RECORDS {
        let id = RecordId { producer: 0, number };
        let delivery = producer.send(Record::new(value_of(id, VALUE_BYTES))).await?;
        published.push(Published { id, outcome: outcome_of(delivery.await) });
    }
    ensure!(published.iter().all(|published| matches!(published.outcome, Outcome::Acknowledged(_))));
    cluster.caught_up(&client, TOPIC).await?;
    Ok((cluster, client, published))
}

/// All that was acknowledged is read, and every replica holds it, byte by byte.
async fn is_whole(cluster: &ProcessCluster, client: &Client, mut published: Vec<Published>) -> anyhow::Result<()> {
    let read = read_everything(client, TOPIC, &mut published).await?;
    let tally = verify(&published, &read).map_err(|anomalies| anyhow::anyhow!("{anomalies:?}"))?;
    ensure!(tally.acknowledged as u64 > RECORDS, "{tally:?}");
    cluster.caught_up(client, TOPIC).await?;
    let described = client.admin().describe_topic(TOPIC).await?;
    let mut first = None;
    for id in cluster.ids() {
        let address = &cluster.node(id)?.address;
        let bytes = wire::replica_bytes(address, &described.id, 0, described.partitions[0].high_watermark).await;
        let bytes = bytes.with_context(|| format!("node {id}"))?;
        ensure!(*first.get_or_insert_with(|| bytes.clone()) == bytes, "node {id} holds other bytes than the first");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_node_is_mended_by_the_others() -> anyhow::Result<()> {
    let (mut cluster, client, published) = filled(&[]).await?;
    let leader = cluster.leader_of(&client, TOPIC, 0).await?;
    cluster.kill(leader).await?;
    let hits = rot(cluster.node(leader)?, |number| number % 10 == 3)?;
    ensure!(hits as u64 >= RECORDS / 10, "only {hits} copies were found");
    cluster.restart(leader).await?;
    is_whole(&cluster, &client, published).await?;
    let log = cluster.node(leader)?.log();
    ensure!(log.contains("damaged entries are whole again"), "the node does not say so");
    cluster.finish().await
}

/// Whole stretches of the journal, with whatever stood there: the node starts, knows what it has lost, and gets it back.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_lost_stretches_in_its_journal_rejoins() -> anyhow::Result<()> {
    let (mut cluster, client, published) = filled(&[]).await?;
    let leader = cluster.leader_of(&client, TOPIC, 0).await?;
    cluster.stop(leader).await?;
    ensure!(wipe_journal(cluster.node(leader)?, 300 << 10)? >= 3, "the journal is empty");
    cluster.restart(leader).await?;
    is_whole(&cluster, &client, published).await?;
    ensure!(cluster.node(leader)?.log().contains("damaged entries are whole again"), "the node does not say so");
    cluster.finish().await
}

/// One closed segment is gone and another is cut off: both are written anew with the other replicas' copies.
#[tokio::test(flavor = "multi_thread")]
async fn lost_segments_are_written_anew() -> anyhow::Result<()> {
    let (mut cluster, client, published) = filled(&[]).await?;
    let leader = cluster.leader_of(&client, TOPIC, 0).await?;
    cluster.kill(leader).await?;
    let segments = closed_segments(cluster.node(leader)?)?;
    ensure!(segments.len() > 3, "{segments:?}");
    fs::remove_file(&segments[0])?;
    let short = fs::File::options().write(true).open(&segments[2])?;
    short.set_len(short.metadata()?.len() / 2)?;
    cluster.restart(leader).await?;
    is_whole(&cluster, &client, published).await?;
    ensure!(segments.iter().all(|path| path.exists()), "it is read from somewhere else");
    cluster.finish().await
}

/// What a command prints, and whether it ended well.
fn run(arguments: &[&std::ffi::OsStr]) -> anyhow::Result<(bool, String)> {
    let output = Command::new(busbar()).arg("log").args(arguments).output()?;
    Ok((output.status.success(), String::from_utf8(output.stdout)? + &String::from_utf8(output.stderr)?))
}

/// How often a node has looked for damage so far, its earlier lives with it.
fn passes(node: &ServerNode) -> usize {
    node.log().matches("all segments were gone over").count()
}

/// `busbar log verify` names what is damaged in a stopped node's folder, `dump` shows the rest; the running node finds it by
/// itself though nobody reads it, and mends it.
#[tokio::test(flavor = "multi_thread")]
async fn damage_that_nobody_reads_is_found_and_mended() -> anyhow::Result<()> {
    let (mut cluster, _client, _) = filled(&[("scrub.every_ms", "1s"), ("scrub.bytes_per_second", "1GiB")]).await?;
    let node = cluster.ids()[0];
    cluster.stop(node).await?;
    let data = cluster.node(node)?.data();
    let (verify, dump) = (["verify".as_ref(), data.as_os_str()], ["dump".as_ref(), data.as_os_str()]);
    let (whole, text) = run(&verify)?;
    ensure!(whole && text.contains("nothing is damaged"), "{text}");
    let hits = rot(cluster.node(node)?, |number| number % 50 == 7)?;
    ensure!(hits >= 14, "only {hits} copies were found");
    let (whole, text) = run(&verify)?;
    for number in (7..RECORDS).step_by(50) {
        let told = format!("{TOPIC}/0: offsets {number} to {} (exclusive)", number + 1);
        ensure!(!whole && text.contains(&told), "{told} is missing: {text}");
    }
    let of_topic = ["--topic".as_ref(), TOPIC.as_ref(), "-o".as_ref(), "json".as_ref()];
    let (whole, text) = run(&[&dump[..], &of_topic[..]].concat())?;
    let entries = text.lines().filter(|line| line.contains("\"kind\":\"data\"")).count() as u64;
    ensure!(!whole && entries == RECORDS - RECORDS / 50, "{entries} entries");
    let before = passes(cluster.node(node)?);
    cluster.restart(node).await?;
    eventually(LIMIT, "the damage is found", || async {
        let since = passes(cluster.node(node)?).saturating_sub(before);
        ensure!(since >= 2, "{since} times");
        Ok(())
    })
    .await?;
    cluster.stop(node).await?;
    let (whole, text) = run(&verify)?;
    ensure!(whole && text.contains("nothing is damaged"), "{text}");
    let (_, again) = run(&verify)?;
    ensure!(again == text, "looking changes something");
    cluster.restart(node).await?;
    cluster.finish().await
}

/// Every node is damaged, each at another place: together they still have everything.
#[tokio::test(flavor = "multi_thread")]
async fn damage_on_all_nodes_at_different_places_is_survived() -> anyhow::Result<()> {
    let (mut cluster, client, published) = filled(&[]).await?;
    cluster.kill_all().await?;
    for id in cluster.ids() {
        let hits = rot(cluster.node(id)?, |number| number % 3 == id % 3)?;
        ensure!(hits as u64 >= RECORDS / 3, "only {hits} copies were found on node {id}");
    }
    cluster.restart_all().await?;
    is_whole(&cluster, &client, published).await?;
    cluster.finish().await
}

/// A record whose copies are all damaged is refused and told of by name; what is before and behind it is served, and
/// publishing goes on.
#[tokio::test(flavor = "multi_thread")]
async fn what_nobody_has_any_more_is_told_and_never_skipped() -> anyhow::Result<()> {
    const LOST: u64 = 5;
    let (mut cluster, client, _) = filled(&[]).await?;
    cluster.kill_all().await?;
    for id in cluster.ids() {
        ensure!(rot(cluster.node(id)?, |number| number == LOST)? > 0, "no copy was found on node {id}");
    }
    cluster.restart_all().await?;
    let ends = |end| std::collections::BTreeMap::from([(0, end)]);
    let before = read_until(&client, TOPIC, StartAt::Earliest, &ends(LOST)).await?;
    ensure!(before.len() as u64 == LOST, "{} records before it", before.len());
    let behind = read_until(&client, TOPIC, StartAt::Offset(LOST + 1), &ends(RECORDS)).await?;
    ensure!(behind.len() as u64 == RECORDS - LOST - 1, "{} records behind it", behind.len());
    let topic = wire::topic_id(&client, TOPIC).await?;
    let leader = cluster.leader_of(&client, TOPIC, 0).await?;
    let refused = wire::replica_bytes(&cluster.node(leader)?.address, &topic, 0, RECORDS).await;
    let refused = refused.err().context("a lost record was passed over")?.to_string();
    ensure!(refused.contains("STORAGE_CORRUPT"), "{refused}");
    let told = format!("topic {TOPIC}, partition 0: offsets {LOST} to {} (exclusive) can't be read here", LOST + 1);
    eventually(LIMIT, "the loss is told of", || async {
        ensure!(cluster.node(leader)?.log().contains(&told), "not yet");
        Ok(())
    })
    .await?;
    let producer = client.producer(TOPIC).build().await?;
    producer.send(Record::new("more")).await?.await?;
    cluster.finish().await
}
