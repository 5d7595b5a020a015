//! A topic's remote storage and its state in the bucket, as the command, HTTP, Kafka and the metrics show them.

use std::{
    fs,
    path::Path,
    time::{Duration, SystemTime},
};

use anyhow::{Context as _, ensure};
use busbar_client::Record;
use busbar_kafka::messages::list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};
use busbar_tests::{
    cli::{self, Busbar},
    http::{HTTP_PORT, Scrape, get},
    kafka::KafkaClient,
    process::ProcessCluster,
    wait::{eventually, within},
};
use serde_json::{Value, json};

const LIMIT: Duration = Duration::from_secs(60);
/// More delayed records than a group's member keeps in memory.
const DELAYED: usize = 600;
/// Longer than a queue's leader caches a batch. Until then, the queue needs no bucket for the delayed records.
const QUEUE_CACHE_EXPIRY: Duration = Duration::from_secs(16);

/// Waits until the state of the only partition of `t` in the bucket satisfies `holds`.
async fn wait_for(busbar: &Busbar, what: &str, holds: impl Fn(&Value) -> bool) -> anyhow::Result<Value> {
    eventually(LIMIT, what, || async {
        let mut topic = busbar.run(&["topic", "describe", "t", "-o", "json"]).await?.success()?.json()?;
        ensure!(holds(&topic["partitions"][0]["remote"]), "{topic}");
        Ok(topic["partitions"][0]["remote"].take())
    })
    .await
}

/// The earliest, the earliest local, the latest tiered and the earliest pending offset.
async fn kafka_offsets(cluster: &ProcessCluster) -> anyhow::Result<Vec<i64>> {
    let mut kafka = KafkaClient::connect(cluster.node(1)?.kafka_address()?).await?;
    let mut offsets = Vec::new();
    for timestamp in [-2, -4, -5, -6] {
        let partitions = vec![ListOffsetsPartition { timestamp, ..Default::default() }];
        let topics = vec![ListOffsetsTopic { name: "t".to_owned(), partitions }];
        let found = &kafka.call(11, ListOffsetsRequest { topics, ..Default::default() }).await?.topics[0].partitions[0];
        ensure!(found.error_code.is_ok(), "{found:?}");
        ensure!(found.leader_epoch == -1, "{found:?}");
        offsets.push(found.offset);
    }
    Ok(offsets)
}

#[tokio::test(flavor = "multi_thread")]
async fn an_existing_topic_gets_remote_storage_and_shows_an_outage() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let bucket = dir.path().join("bucket");
    let away = dir.path().join("away");
    fs::create_dir(&bucket)?;
    let url = format!("file://{}", bucket.display());
    let settings = [HTTP_PORT, ("remote.url", &url), ("retention.check_interval_ms", "100")];
    let cluster = ProcessCluster::start_kafka(1, &settings).await?;
    let busbar = Busbar::new(cluster.servers());
    busbar.text(&["topic", "create", "t", "--replicas=1"]).await?;
    busbar.text(&["pub", "t", "a", "b"]).await?;
    assert_eq!(kafka_offsets(&cluster).await?, [0, 0, -1, -1]);
    let refused = busbar.run(&["topic", "set", "t", "--local-retention=1ms"]).await?;
    ensure!(refused.stderr.contains("add --remote"), "{refused:?}");

    busbar.text(&["topic", "set", "t", "--remote", "--local-retention=1ms", "--upload-within=100ms"]).await?;
    let state = wait_for(&busbar, "the records leave the node", |it| it["local_start"] == 2).await?;
    ensure!(state["uploaded_end"] == 2, "uploaded_end is not 2: {state}");
    ensure!(state["failures"] == json!([]), "wrong failures: {state}");
    assert_eq!(kafka_offsets(&cluster).await?, [0, 2, 1, 2]);
    let topic: Value = serde_json::from_str(&get(cluster.node(1)?.http_address()?, "/v1/topics/t").await?.1)?;
    let want = json!({"local_retention_ms": 1, "local_retention_bytes": null, "upload_within_ms": 100});
    assert_eq!(topic["remote"], want);
    let refused = busbar.run(&["topic", "config", "t", "--reset=remote.storage.enable"]).await?;
    ensure!(refused.stderr.contains("can't be turned off"), "{refused:?}");

    // A file in its place keeps a request in progress from creating the directory again.
    fs::rename(&bucket, &away)?;
    fs::write(&bucket, "")?;
    busbar.text(&["pub", "t", "c"]).await?;
    eventually(LIMIT, "the status names the topic", || async {
        let status = busbar.run(&["cluster", "status", "-o", "json"]).await?.json()?;
        ensure!(status["backup"]["failing_topics"] == json!(["t"]), "{status}");
        Ok(())
    })
    .await?;
    // A new topic makes the catalog's backup due at once.
    busbar.text(&["topic", "create", "u", "--replicas=1", "--remote"]).await?;
    eventually(LIMIT, "the status has the cause for the catalog", || async {
        let status = busbar.text(&["cluster", "status"]).await?;
        ensure!(status.contains("the backup of the catalog or of groups' offsets fails"), "{status}");
        Ok(())
    })
    .await?;
    let is_failing = |it: &Value| it["failures"][0]["job"] == "upload" && it["upload_lag_ms"].as_u64() > Some(100);
    wait_for(&busbar, "the upload fails", is_failing).await?;
    let scrape = Scrape::of(&cluster.http_addresses()).await?;
    ensure!(scrape.sum(r#"busbar_remote_upload_lag_seconds{topic="t"}"#) > 0.1, "{}", scrape.0);
    ensure!(scrape.sum(r#"busbar_remote_failing_groups{task="upload"}"#) > 0.0, "{}", scrape.0);

    fs::remove_file(&bucket)?;
    fs::rename(&away, &bucket)?;
    wait_for(&busbar, "the upload catches up", |it| it["uploaded_end"] == 3 && it["upload_lag_ms"] == 0).await?;
    cluster.finish().await
}

/// Reads `count` records of `t` as a member of group `g`, and as a worker of queue `q`.
async fn read_with_both(busbar: &Busbar, count: usize) -> anyhow::Result<[String; 2]> {
    let count = count.to_string();
    let member = ["sub", "t", "--group=g", "-n", &count];
    let worker = ["sub", "t", "--group=q", "--queue", "-n", &count];
    tokio::try_join!(busbar.text(&member), busbar.text(&worker)).map(<[String; 2]>::from)
}

/// Has both readers pass records with this delay, moves the records to `dir/bucket`, takes the bucket away, and waits
/// until the records are due. Returns `None` if the machine was so slow that they were due before the outage.
async fn delay_into_outage(dir: &Path, delay: Duration) -> anyhow::Result<Option<ProcessCluster>> {
    let bucket = dir.join("bucket");
    fs::create_dir(&bucket)?;
    let url = format!("file://{}", bucket.display());
    let settings = [HTTP_PORT, ("remote.url", &url), ("retention.check_interval_ms", "100")];
    let cluster = ProcessCluster::start_with(1, &settings).await?;
    let busbar = Busbar::new(cluster.servers());

    // The groups are created before the delay begins.
    busbar.text(&["topic", "create", "t", "--replicas=1"]).await?;
    busbar.text(&["pub", "t", "first"]).await?;
    assert_eq!(read_with_both(&busbar, 1).await?, ["first\n"; 2]);

    let client = cluster.client().await?;
    let producer = client.producer("t").build().await?;
    let due_at = SystemTime::now() + delay;
    for _ in 0..DELAYED {
        drop(producer.send(Record::new("delayed").deliver_at(due_at)).await?);
    }
    producer.send(Record::new("second")).await?.await?;
    let received = read_with_both(&busbar, 1).await?;

    // A later read of the delivery times would download the records, and the cache would serve them during the outage.
    for group in ["g", "q"] {
        eventually(LIMIT, "the coordinator reads the delivery times", || async {
            let described = client.admin().describe_group(group).await?;
            let delayed: u64 = described.partitions.iter().map(|partition| partition.delayed).sum();
            ensure!(delayed == DELAYED as u64 || SystemTime::now() >= due_at, "{group} has {delayed} delayed records");
            Ok(())
        })
        .await?;
    }

    busbar.text(&["topic", "set", "t", "--remote", "--local-retention=1ms", "--upload-within=100ms"]).await?;
    wait_for(&busbar, "the records leave the node", |it| it["local_start"] == DELAYED + 2).await?;
    fs::rename(&bucket, dir.join("away"))?;
    fs::write(&bucket, "")?;

    let Ok(remaining) = due_at.duration_since(SystemTime::now()) else {
        cluster.finish().await?;
        return Ok(None);
    };
    assert_eq!(received, ["second\n"; 2]);
    tokio::time::sleep(remaining.max(QUEUE_CACHE_EXPIRY)).await;
    Ok(Some(cluster))
}

#[tokio::test(flavor = "multi_thread")]
async fn delayed_records_in_an_unavailable_bucket_hold_up_no_local_record() -> anyhow::Result<()> {
    // No fixed delay is long enough on every machine. Only the set-up is repeated, never a failed check.
    let mut delay = QUEUE_CACHE_EXPIRY;
    let (dir, cluster) = loop {
        let dir = tempfile::tempdir()?;
        if let Some(cluster) = delay_into_outage(dir.path(), delay).await? {
            break (dir, cluster);
        }
        delay *= 3;
    };
    let busbar = Busbar::new(cluster.servers());

    // Both readers must get to the delayed records before there is a new one.
    let client = cluster.client().await?;
    let mut member = client.group("g").topics(["t"]).build().await?;
    within(LIMIT, "the member defers a rescan", async {
        while member.stats().deferred_rescans == 0 {
            let polled = tokio::time::timeout(Duration::from_millis(100), member.next()).await;
            ensure!(polled.is_err(), "the member did not wait: {polled:?}");
        }
        Ok(())
    })
    .await?;

    let publish_later = async {
        eventually(LIMIT, "the queue defers a read", || async {
            let metrics = Scrape::of(&cluster.http_addresses()).await?;
            ensure!(metrics.sum("busbar_remote_deferred_queue_reads_total") > 0.0, "no read is counted");
            Ok(())
        })
        .await?;
        busbar.text(&["pub", "t", "local"]).await
    };
    let (job, _) = tokio::try_join!(busbar.text(&["sub", "t", "--group=q", "--queue", "-n1"]), publish_later)?;
    assert_eq!(job, "local\n");

    let record = within(LIMIT, "a record", async { member.next().await?.context("the member is closed") }).await?;
    assert_eq!(record.value(), "local");
    record.ack()?;
    member.close().await?;

    let bucket = dir.path().join("bucket");
    fs::remove_file(&bucket)?;
    fs::rename(dir.path().join("away"), &bucket)?;
    for received in read_with_both(&busbar, DELAYED).await? {
        assert_eq!(received, "delayed\n".repeat(DELAYED));
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_upload_command_and_a_stop_say_what_the_bucket_lacks() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let bucket = dir.path().join("bucket");
    fs::create_dir(&bucket)?;
    fs::write(bucket.join(".busbar-bucket"), "")?;
    let url = format!("file://{}", bucket.display());
    let settings = [HTTP_PORT, ("remote.url", &url), ("remote.upload_within_ms", "3600000")];
    let mut cluster = ProcessCluster::start_with(3, &settings).await?;
    let busbar = Busbar::new(cluster.servers());
    busbar.text(&["topic", "create", "t", "--remote", "--replicas=3"]).await?;
    busbar.text(&["cluster", "upload"]).await?;

    busbar.text(&["pub", "t", "a", "b"]).await?;
    let text = busbar.text(&["cluster", "upload"]).await?;
    ensure!(text.contains("the bucket is current"), "{text}");
    let exported = cli::run(&["log", "export", "--remote", &url, "--topic", "t"]).await?.success()?;
    assert_eq!(exported.json_lines()?.len(), 2);

    fs::rename(&bucket, dir.path().join("away"))?;
    fs::write(&bucket, "")?;
    busbar.text(&["pub", "t", "c"]).await?;
    let failed = busbar.run(&["cluster", "upload", "--timeout=1s", "-o", "json"]).await?;
    assert_eq!(failed.code, Some(1), "{failed:?}");
    assert_eq!(failed.json()?["current"], false);
    ensure!(failed.stdout.contains("topic t, partition 0"), "{failed:?}");
    let incomplete = Scrape::of(&cluster.http_addresses()).await?.sum("busbar_remote_incomplete_flushes_total");
    ensure!(incomplete > 0.0, "the failure is not counted");

    for id in [3, 2] {
        ensure!(cluster.stop(id).await?.success(), "node {id} has not stopped cleanly");
    }
    let log = cluster.node(2)?.log();
    let left = log.lines().find(|line| line.contains("records are not in the bucket")).unwrap_or_default();
    ensure!(left.contains("topic t, partition 0"), "the log names no partition: {log}");
    ensure!(left.contains("offsets=1"), "wrong number of offsets: {left}");
    cluster.finish().await
}

/// A new bucket, and its URL.
fn bucket() -> anyhow::Result<(tempfile::TempDir, String)> {
    let dir = tempfile::tempdir()?;
    fs::write(dir.path().join(".busbar-bucket"), "")?;
    let url = format!("file://{}", dir.path().display());
    Ok((dir, url))
}

/// The number of files in a directory and below it.
fn files_in(directory: &Path) -> usize {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.map(|entry| if entry.path().is_dir() { files_in(&entry.path()) } else { 1 }).sum()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_topic_is_backed_up_and_loses_no_option_by_it() -> anyhow::Result<()> {
    let (dir, url) = bucket()?;
    let source = ProcessCluster::start_with(1, &[("remote.url", &url)]).await?;
    let busbar = Busbar::new(source.servers());
    let run = async |busbar: &Busbar, line: &str| busbar.text(&Vec::from_iter(line.split(' '))).await;

    let topics = ["plain", "table", "again", "out"];
    for topic in topics {
        run(&busbar, &format!("topic create {topic} --replicas=1 --set=local.retention.ms=1")).await?;
        run(&busbar, &format!("pub {topic} --key=k a")).await?;
    }
    run(&busbar, "cluster upload").await?;
    let admin = source.client().await?.admin();
    let configs = admin.topic_configs().describe("plain").await?;
    let value = |name: &str| configs.iter().find(|entry| entry.name == name).map(|entry| entry.value.as_str());
    assert_eq!(value("remote.storage.enable"), Some("false"));
    let uploads = admin.topic_configs().remote_settings(&admin.describe_topic("plain").await?.id).await?;
    assert_eq!((uploads.is_backup_only, uploads.local_retention_ms), (true, None));

    run(&busbar, "topic config table --set=cleanup.policy=compact --allow-data-loss").await?;
    let cluster_id = busbar.run(&["cluster", "status", "-o", "json"]).await?.json()?["cluster_id"].take();
    let topics_dir = dir.path().join(cluster_id.as_str().context("no id")?).join("topics");
    for topic in ["again", "out"] {
        let id = busbar.run(&["topic", "describe", topic, "-o", "json"]).await?.json()?["id"].take();
        let topic_dir = topics_dir.join(id.as_str().context("no id")?);
        ensure!(files_in(&topic_dir) > 0, "{topic} was not uploaded");

        let changed = run(&busbar, &format!("topic set {topic} --no-backup")).await?;
        ensure!(changed.contains("the topic is not backed up"), "{changed}");
        let described = run(&busbar, &format!("topic describe {topic}")).await?;
        ensure!(described.contains("the topic is not backed up"), "{described}");
        eventually(LIMIT, "the backup is deleted", || async {
            ensure!(files_in(&topic_dir) == 0, "{topic} has objects");
            Ok(())
        })
        .await?;
    }
    run(&busbar, "topic set again --backup").await?;
    run(&busbar, "cluster upload").await?;
    let export = cli::run(&["log", "export", "--remote", &url, "--topic", "out"]).await?;
    ensure!(export.stderr.contains("it has no backup"), "{export:?}");

    let (_other_dir, other_url) = bucket()?;
    let target = ProcessCluster::start_with(1, &[("remote.url", &other_url)]).await?;
    let restored = Busbar::new(target.servers());
    run(&restored, &format!("restore {url}")).await?;
    for (topic, want) in topics.into_iter().zip(["a\n", "a\n", "a\n", ""]) {
        assert_eq!(run(&restored, &format!("sub {topic} --until=end")).await?, want, "{topic}");
    }
    // The restored records are on the disks, so the backup can still end.
    run(&restored, "topic set plain --no-backup").await?;
    assert_eq!(run(&restored, "sub plain --until=end").await?, "a\n");

    target.finish().await?;
    source.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_topic_that_is_older_than_the_bucket_is_named_at_level_14_and_backed_up_from_15() -> anyhow::Result<()> {
    let (_dir, url) = bucket()?;
    let mut source = ProcessCluster::start_with(1, &[("cluster.feature_level_max", "14")]).await?;
    let busbar = Busbar::new(source.servers());
    for topic in ["old", "out"] {
        busbar.text(&["topic", "create", topic, "--replicas=1"]).await?;
        busbar.text(&["pub", topic, "a"]).await?;
    }
    busbar.text(&["topic", "set", "out", "--no-backup"]).await?;

    source.stop(1).await?;
    let node = source.node(1)?;
    node.configure(&format!("{}\n[remote]\nurl = {url:?}\n", fs::read_to_string(node.config_file())?))?;
    source.restart_all().await?;

    let status = busbar.text(&["cluster", "status"]).await?;
    ensure!(status.contains("without a backup: 1 topic, such as old"), "{status}");
    let upload = busbar.run(&["cluster", "upload"]).await?;
    ensure!(upload.code == Some(1), "{upload:?}");

    let target = ProcessCluster::start(1).await?;
    let restore = Busbar::new(target.servers()).run(&["restore", &url]).await?;
    ensure!(restore.code == Some(1), "{restore:?}");
    ensure!(restore.stdout.contains("topic old had no backup"), "{restore:?}");
    target.finish().await?;

    source.stop(1).await?;
    let node = source.node(1)?;
    let config = fs::read_to_string(node.config_file())?;
    node.configure(&Vec::from_iter(config.lines().filter(|line| !line.contains("feature_level_max"))).join("\n"))?;
    source.restart_all().await?;
    eventually(LIMIT, "the bucket has the topic", || async { busbar.text(&["cluster", "upload"]).await }).await?;

    let target = ProcessCluster::start(1).await?;
    let restored = Busbar::new(target.servers());
    restored.text(&["restore", &url]).await?;
    assert_eq!(restored.text(&["sub", "old", "--until=end"]).await?, "a\n");
    assert_eq!(restored.text(&["sub", "out", "--until=end"]).await?, "");

    target.finish().await?;
    source.finish().await
}
