//! Retention and compaction on quiet topics: expired and superseded records are no longer served, and their bytes
//! leave every file of every replica, without any further publish. So do the records that `busbar erase` names.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, ensure};
use busbar_client::{Cleanup, Client, Compression, Record, Retention, StartAt, TopicChanges, TopicOptions};
use busbar_kafka::messages::fetch::{FetchPartition, FetchRequest, FetchTopic};
use busbar_proto::{
    batch::{self, BatchHeader},
    limits::RECORDS_BYTES_MAX,
};
use busbar_tests::{
    cli::Busbar,
    http::{self, HTTP_PORT},
    kafka::KafkaClient,
    process::{ProcessCluster, partition_state},
    topic,
    wait::{eventually, within},
};
use bytes::Bytes;
use serde_json::{Value, json};

const LIMIT: Duration = Duration::from_secs(120);
const SETTINGS: &[(&str, &str)] = &[
    ("retention.check_interval_ms", "200"),
    ("retention.erase_within_ms", "2000"),
    ("compaction.check_interval_ms", "200"),
    ("compaction.delete_retention_ms", "500"),
    ("raft.hibernate_after_ms", "300"),
];

/// Stores each record in a batch of its own, uncompressed.
async fn store(client: &Client, topic: &str, records: impl IntoIterator<Item = Record>) -> anyhow::Result<()> {
    let producer = client.producer(topic).compression(Compression::None).build().await?;
    for record in records {
        producer.send(record).await?.await?;
    }
    Ok(producer.close().await?)
}

/// The files below `dir` that contain `text`.
async fn files_with(dir: &Path, text: &str) -> anyhow::Result<String> {
    // Files vanish during the search, so its exit code means nothing.
    let found = tokio::process::Command::new("grep").args(["-rlasF", text]).arg(dir).output().await?;
    Ok(String::from_utf8(found.stdout)?)
}

async fn wait_until_erased(cluster: &ProcessCluster, text: &str, kept: &str) -> anyhow::Result<()> {
    for id in cluster.ids() {
        let data = cluster.node(id)?.data();
        eventually(LIMIT, &format!("{text:?} leaves the disk of node {id}"), || async {
            ensure!(!files_with(&data, kept).await?.is_empty(), "the search does not find {kept:?}");
            let files = files_with(&data, text).await?;
            ensure!(files.is_empty(), "it is in {files}");
            Ok(())
        })
        .await?;
    }
    Ok(())
}

async fn first_record(client: &Client, topic: &str) -> anyhow::Result<(u64, String)> {
    let mut consumer = client.consumer(topic).from(StartAt::Earliest).build().await?;
    let record = within(LIMIT, "the first record", async { consumer.next().await?.context("closed") }).await?;
    Ok((record.offset(), String::from_utf8_lossy(record.value()).into_owned()))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn expired_superseded_and_deleted_records_leave_every_disk() -> anyhow::Result<()> {
    let mut cluster = ProcessCluster::start_with(3, SETTINGS).await?;
    let client = cluster.client().await?;
    let admin = client.admin();
    admin
        .create_topic("expiring", TopicOptions { retention_ms: Retention::Limit(1_000), ..TopicOptions::default() })
        .await?;
    admin.create_topic("compacted", TopicOptions { cleanup: Cleanup::Compact, ..TopicOptions::default() }).await?;
    admin.create_topic("deleted", TopicOptions::default()).await?;
    store(&client, "expiring", ["secret-1", "secret-2"].map(Record::new)).await?;
    store(&client, "deleted", [Record::new("secret-3")]).await?;
    let updates = [("a", "secret-4"), ("secret-key", "secret-5"), ("a", "current")];
    store(&client, "compacted", updates.map(|(key, value)| Record::new(value).key(key))).await?;
    store(&client, "compacted", [Record::tombstone("secret-key")]).await?;
    let shared = TopicOptions { partitions: 2, cleanup: Cleanup::Compact, raft_groups: 1, ..TopicOptions::default() };
    admin.create_topic("shared", shared).await?;
    for partition in 0..2 {
        let records = updates.map(|(key, value)| Record::new(value).key(key)).into_iter();
        store(&client, "shared", records.chain([Record::tombstone("secret-key")]).map(|it| it.partition(partition)))
            .await?;
    }
    admin.delete_topic("deleted").await?;

    wait_until_erased(&cluster, "secret-", "current").await?;
    cluster.kill_all().await?;
    cluster.restart_all().await?;
    store(&client, "compacted", [Record::new("later").key("b")]).await?;
    ensure!(first_record(&client, "compacted").await? == (2, "current".to_owned()));
    ensure!(first_record(&client, "shared").await? == (2, "current".to_owned()));
    admin.alter_topic("expiring", TopicChanges { retention_ms: Some(3_600_000), ..TopicChanges::default() }).await?;
    store(&client, "expiring", [Record::new("later")]).await?;
    eventually(LIMIT, "only the new record is served", || async {
        ensure!(first_record(&client, "expiring").await? == (2, "later".to_owned()));
        Ok(())
    })
    .await?;
    cluster.finish().await
}

/// Each update is erased in a run of its own, which closes a segment.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn the_segments_of_a_compacted_partition_stay_few() -> anyhow::Result<()> {
    let settings = [
        ("log.journal_file_bytes", "16MiB"),
        ("retention.check_interval_ms", "100"),
        ("retention.erase_within_ms", "400"),
        ("compaction.check_interval_ms", "100"),
    ];
    let mut cluster = ProcessCluster::start_with(1, &settings).await?;
    let client = cluster.client().await?;
    let options = TopicOptions { replicas: 1, cleanup: Cleanup::Compact, ..TopicOptions::default() };
    client.admin().create_topic("compacted", options).await?;
    for n in 1..=6 {
        let old = format!("value-{}", n - 1);
        let new = format!("value-{n}");
        let updates = [Record::new("lasting").key(n.to_string()), Record::new(new.clone()).key("updated")];
        store(&client, "compacted", updates).await?;
        wait_until_erased(&cluster, &old, &new).await?;
    }
    let segments = cluster.node(1)?.data().join("log/groups");
    eventually(LIMIT, "the segments are merged", || async {
        let files = files_with(&segments, "lasting").await?;
        ensure!((1..=3).contains(&files.lines().count()), "the records are in {files}");
        Ok(())
    })
    .await?;
    cluster.kill_all().await?;
    cluster.restart_all().await?;
    let mut consumer = client.consumer("compacted").from(StartAt::Earliest).build().await?;
    for offset in [0, 2, 4, 6, 8, 10, 11] {
        let record = within(LIMIT, "a record", async { consumer.next().await?.context("closed") }).await?;
        ensure!(record.offset() == offset, "offset {} instead of {offset}", record.offset());
    }
    cluster.finish().await
}

/// New records keep arriving, so the log is never empty and its files always hold records that have not expired.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn an_expired_record_leaves_a_file_that_holds_newer_ones() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_with(1, SETTINGS).await?;
    let client = cluster.client().await?;
    let options = TopicOptions { replicas: 1, retention_ms: Retention::Limit(3_000), ..TopicOptions::default() };
    client.admin().create_topic("slow", options).await?;
    store(&client, "slow", [Record::new("secret")]).await?;
    let trickle = async {
        loop {
            store(&client, "slow", [Record::new("newer")]).await?;
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    };
    tokio::select! {
        failed = trickle => return failed,
        erased = wait_until_erased(&cluster, "secret", "newer") => erased?,
    }
    ensure!(partition_state(&client, "slow", 0).await?.log_start > 0);
    cluster.finish().await
}

/// Random texts, each in one kind of record.
struct Secrets {
    /// The key of the next three. Its topic is not compacted, so no tombstone keeps it.
    key: String,
    compressed: String,
    committed: String,
    aborted: String,
    /// In a partition's last record, which has no key and is erased by its offset.
    keyless: String,
    superseded: String,
    current: String,
}

impl Secrets {
    fn new() -> Self {
        let [key, compressed, committed, aborted, keyless, superseded, current] =
            std::array::from_fn(|_| format!("{:032x}", rand::random::<u128>()));
        Self { key, compressed, committed, aborted, keyless, superseded, current }
    }

    fn all(&self) -> BTreeSet<&str> {
        let Self { key, compressed, committed, aborted, keyless, superseded, current } = self;
        [key, compressed, committed, aborted, keyless, superseded, current].into_iter().map(String::as_str).collect()
    }

    fn are_in(&self, text: &str) -> bool {
        self.all().into_iter().any(|secret| text.contains(secret))
    }
}

/// Stores the records in one batch. Their values repeat, because a batch stays uncompressed unless that saves space.
async fn store_together(client: &Client, codec: Compression, records: [Record; 3]) -> anyhow::Result<()> {
    let producer = client.producer("orders").compression(codec).linger(Duration::from_secs(1)).build().await?;
    for record in records {
        drop(producer.send(record).await?);
    }
    Ok(producer.close().await?)
}

/// Puts the secrets between other records. All of `orders` then fails in a group. Returns the keyless record's offset.
async fn plant(client: &Client, secrets: &Secrets) -> anyhow::Result<u64> {
    let admin = client.admin();
    admin.create_topic("orders", TopicOptions { partitions: 2, ..TopicOptions::default() }).await?;
    admin.create_topic("profiles", TopicOptions { cleanup: Cleanup::Compact, ..TopicOptions::default() }).await?;
    let kept = |partition| Record::new("kept ".repeat(50)).key("other").partition(partition);
    let secret = |partition, text: &str| Record::new(text.repeat(20)).key(secrets.key.clone()).partition(partition);

    // The key is in both partitions, as if two producers hashed it differently.
    for (partition, codec) in [(0, Compression::Zstd), (1, Compression::Lz4)] {
        store_together(client, codec, [kept(partition), secret(partition, &secrets.compressed), kept(partition)])
            .await?;
    }

    let mut producer = client.transactional_producer().id("checkout").build().await?;
    for (text, commits) in [(&secrets.committed, true), (&secrets.aborted, false)] {
        let mut transaction = producer.begin().await?;
        drop(transaction.send("orders", kept(0)).await?);
        transaction.send("orders", secret(0, text)).await?.await?;
        if commits {
            transaction.try_commit().await?;
        } else {
            transaction.abort().await;
        }
    }
    producer.close().await;

    store(client, "orders", [Record::new(secrets.keyless.clone()).partition(1)]).await?;
    let profiles = [("ann", &secrets.superseded[..]), ("bob", "kept"), ("ann", &secrets.current[..])];
    store(client, "profiles", profiles.map(|(key, value)| Record::new(value.to_owned()).key(key))).await?;

    let mut member = client.group("billing").topics(["orders"]).from(StartAt::Earliest).build().await?;
    for failed in 1..=9 {
        let record = within(LIMIT, "an order", async { member.next().await?.context("closed") }).await?;
        record.reject("no such customer")?;
        let is_stored = || async { (member.stats().dead_lettered == failed).then_some(()).context("not yet") };
        eventually(LIMIT, "the dead letter is stored", is_stored).await?;
    }
    member.close().await?;
    Ok(topic::end(client, "orders", 1).await? - 1)
}

/// The value of each record, by protocol, topic, partition and offset. Tombstones are left out.
type Served = BTreeMap<(&'static str, &'static str, u64, u64), String>;

async fn served(cluster: &ProcessCluster, client: &Client) -> anyhow::Result<Served> {
    let busbar = Busbar::new(cluster.node(1)?.address.clone());
    let mut served = Served::new();
    for topic in ["orders", "orders.dlq", "profiles"] {
        let printed = busbar.run(&["sub", topic, "--until", "end", "-o", "json"]).await?.success()?.json_lines()?;
        let page = get(cluster, &format!("/v1/topics/{topic}/batch")).await?;
        for (protocol, records) in [("gRPC", &printed), ("HTTP", page["records"].as_array().context("no records")?)] {
            for record in records {
                let Some(value) = record["value"].as_str() else { continue };
                let partition = record["partition"].as_u64().context("no partition")?;
                let offset = record["offset"].as_u64().context("no offset")?;
                served.insert((protocol, topic, partition, offset), value.to_owned());
            }
        }

        for state in topic::partitions(client, topic).await? {
            // A partition refuses raw requests while its leadership moves.
            let fetch = || fetch_with_kafka(cluster, client, topic, state.partition);
            for (offset, value) in eventually(LIMIT, "a Kafka consumer reads the partition", fetch).await? {
                served.insert(("Kafka", topic, state.partition.into(), offset), value);
            }
        }
    }
    Ok(served)
}

/// The offsets and values of a partition, also of aborted records.
async fn fetch_with_kafka(
    cluster: &ProcessCluster,
    client: &Client,
    topic: &str,
    partition: u32,
) -> anyhow::Result<Vec<(u64, String)>> {
    let leader = cluster.leader_of(client, topic, partition).await?;
    let mut kafka = KafkaClient::connect(cluster.node(leader)?.kafka_address()?).await?;
    let mut values = Vec::new();
    let mut wanted =
        FetchPartition { partition: partition.cast_signed(), partition_max_bytes: 1 << 20, ..Default::default() };
    loop {
        let topics =
            vec![FetchTopic { topic: topic.to_owned(), partitions: vec![wanted.clone()], ..Default::default() }];
        let response = kafka.call(12, FetchRequest { topics, ..Default::default() }).await?;
        let part = response.responses.into_iter().flat_map(|topic| topic.partitions).next().context("no partition")?;
        ensure!(part.error_code.is_ok(), "{:?}", part.error_code);

        let asked_from = wanted.fetch_offset;
        for split in batch::split(part.records.context("no records")?.into_bytes()) {
            let (header, batch) = split?;
            wanted.fetch_offset = header.next_offset().get().cast_signed();
            if header.attributes.is_control() {
                continue;
            }
            for record in batch::records(batch)? {
                let record = record?;
                let value = record.value.as_deref().map(|value| String::from_utf8_lossy(value).into_owned());
                values.extend(value.map(|value| (record.offset.get(), value)));
            }
        }
        if wanted.fetch_offset == asked_from {
            return Ok(values);
        }
    }
}

async fn get(cluster: &ProcessCluster, path: &str) -> anyhow::Result<Value> {
    let (status, body) = http::get(cluster.node(1)?.http_address()?, path).await?;
    ensure!(status == 200, "{path}: {status} {body}");
    Ok(serde_json::from_str(&body)?)
}

/// Each secret that is below `path`, with one file that has it, as it is or in a compressed batch.
fn search<'a>(path: &Path, secrets: &'a Secrets) -> anyhow::Result<BTreeMap<&'a str, PathBuf>> {
    let mut found = BTreeMap::new();
    let mut unread = vec![path.to_owned()];
    while let Some(path) = unread.pop() {
        let read = if path.is_dir() {
            fs::read_dir(&path).map(|entries| unread.extend(entries.flatten().map(|entry| entry.path())))
        } else {
            fs::read(&path).map(|file| {
                let text = searchable_text(&file);
                found.extend(secrets.all().into_iter().filter(|it| text.contains(*it)).map(|it| (it, path.clone())));
            })
        };
        match read {
            // A running node deletes files.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            read => read.with_context(|| path.display().to_string())?,
        }
    }
    Ok(found)
}

/// A file's bytes, followed by the records of each batch in it. A batch is found by its header, whatever the format of
/// the file.
fn searchable_text(file: &[u8]) -> String {
    const ZEROS: [u8; 4096] = [0; 4096];
    // Journals are mostly zeros, which would take an unoptimised build long to search.
    let mut written = Vec::new();
    for block in file.chunks(ZEROS.len()) {
        if block != ZEROS || !written.ends_with(&ZEROS) {
            written.extend_from_slice(block);
        }
    }

    let written = Bytes::from(written);
    let mut text = String::from_utf8_lossy(&written).into_owned();
    for start in 0..written.len() {
        let Ok(header) = BatchHeader::parse(&written[start..]) else { continue };
        let end = written.len().min(start + header.total_bytes());
        if let Ok((_, records)) = batch::records_section(written.slice(start..end), RECORDS_BYTES_MAX) {
            text.push_str(&String::from_utf8_lossy(&records));
        }
    }
    text
}

/// Checks that a receipt proves the erasure for each node and the bucket.
fn check_receipt(receipt: &Value, topic: &str) -> anyhow::Result<()> {
    ensure!(receipt["complete"] == true, "the erasure is not complete: {receipt}");
    let scans = receipt["scans"].as_array().context("no scans")?;
    ensure!(scans.iter().all(|scan| scan["matches"] == 0), "a scan has a match: {receipt}");
    for place in [json!(1), json!(2), json!(3), Value::Null] {
        let scan = scans.iter().find(|scan| scan["node"] == place && scan["topic"] == topic);
        let scan = scan.with_context(|| format!("no scan of node {place}: {receipt}"))?;
        ensure!(scan["at_ms"].as_i64() > Some(0), "a scan has no time: {scan}");
        // The bucket's scan reads only the objects that the erasure may touch.
        ensure!(place.is_null() || scan["bytes"].as_u64() > Some(0), "a scan has read nothing: {scan}");
    }

    let notes = receipt["notes"].as_array().context("no notes")?;
    ensure!(notes.iter().any(|note| note["kind"] == "out_of_reach"), "no limit is named: {receipt}");
    Ok(())
}

async fn erase_offset_over_http(cluster: &ProcessCluster, partition: u32, offset: u64) -> anyhow::Result<()> {
    let request = json!({"ranges": [{"partition": partition, "start": offset, "end": offset + 1}]}).to_string();
    let (status, body) = http::post(cluster.node(2)?.http_address()?, "/v1/topics/orders/erasures", &request).await?;
    ensure!(status == 200, "{status} {body}");

    let path = format!("/v1/erasures/{}", serde_json::from_str::<Value>(&body)?["id"]);
    eventually(LIMIT, "the receipt is complete", || async { check_receipt(&get(cluster, &path).await?, "orders") })
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn erased_records_leave_every_protocol_file_and_object() -> anyhow::Result<()> {
    let bucket = tempfile::tempdir()?;
    let url = format!("file://{}", bucket.path().display());
    let settings =
        [HTTP_PORT, ("remote.url", url.as_str()), ("remote.delete_delay_ms", "1500"), ("groups.shards", "1")];
    let mut cluster = ProcessCluster::start_kafka(3, &settings).await?;
    let client = cluster.client().await?;
    let busbar = Busbar::new(cluster.node(1)?.address.clone());
    let secrets = Secrets::new();
    let keyless_offset = plant(&client, &secrets).await?;
    ensure!(client.admin().restores().upload_all(LIMIT).await?.is_current, "the bucket lacks records");

    // A node's directory has its log too.
    let mut places = vec![bucket.path().to_owned()];
    for id in cluster.ids() {
        places.push(cluster.node(id)?.data().parent().context("no directory")?.to_owned());
    }
    for place in &places {
        let mut wanted = secrets.all();
        // Aborted records are never uploaded.
        if place == bucket.path() {
            wanted.remove(secrets.aborted.as_str());
        }
        eventually(LIMIT, "the search finds the secrets", || async {
            let found = search(place, &secrets)?;
            ensure!(found.keys().eq(&wanted), "{} has {found:?} instead of {wanted:?}", place.display());
            Ok(())
        })
        .await?;
    }
    let mut others = served(&cluster, &client).await?;
    others.retain(|_, value| !secrets.are_in(value));
    // Each protocol has 5 orders, their dead letters and a profile. Kafka's also has an aborted order.
    assert_eq!(others.len(), 3 * 11 + 1, "{others:?}");

    busbar.run(&["erase", "profiles", "--key", "ann", "--dry-run"]).await?.success()?;
    let unconfirmed = busbar.run(&["erase", "profiles", "--key", "ann"]).await?;
    assert_eq!(unconfirmed.code, Some(2), "{unconfirmed:?}");
    assert_eq!(get(&cluster, "/v1/erasures").await?["total"], 0);

    let (by_key, by_offset) = tokio::join!(
        busbar.run(&["erase", "profiles", "--key", "ann", "--yes", "-o", "json"]),
        erase_offset_over_http(&cluster, 1, keyless_offset)
    );
    check_receipt(&by_key?.success()?.json()?, "profiles")?;
    by_offset?;
    let why = busbar.text(&["why", &format!("orders/1/{keyless_offset}")]).await?;
    assert!(why.contains("removed by compaction or an erasure"), "{why}");

    // A node that is down keeps the erasure open, so the records are hidden but still stored.
    cluster.stop(3).await?;
    let keys = format!("\u{feff}{}\r\nnobody", secrets.key);
    let open = busbar.run_with_input(&["erase", "orders", "--keys-from", "-", "--yes", "-o", "json"], keys.as_bytes());
    let open = open.await?;
    assert_eq!(open.code, Some(1), "{open:?}");
    assert!(open.stdout.contains("node 3"), "{open:?}");
    assert!(!secrets.are_in(&format!("{open:?}")), "{open:?}");
    let id = open.json()?["id"].to_string();
    assert_eq!(busbar.run(&["erase", "--receipt", &id]).await?.code, Some(1));
    assert_eq!(served(&cluster, &client).await?, others);

    cluster.restart(3).await?;
    let path = format!("/v1/erasures/{id}");
    let is_proven = || async { check_receipt(&get(&cluster, &path).await?, "orders.dlq") };
    eventually(LIMIT, "the erasure goes on with the node", is_proven).await?;
    // The receipt promises that the bytes are gone, so the search does not wait.
    for place in &places {
        assert_eq!(search(place, &secrets)?, BTreeMap::new());
    }
    check_receipt(&busbar.run(&["erase", "--receipt", &id, "-o", "json"]).await?.success()?.json()?, "orders")?;
    assert_eq!(served(&cluster, &client).await?, others);
    assert_eq!(get(&cluster, "/v1/erasures?topic=orders").await?["total"], 2);

    let logs = [cluster.node(1)?.log(), cluster.node(2)?.log()].concat();
    let audited = format!(r#"action="topic.erase" resource="orders" result="ok" changes="keys: 2; erasure: {id}""#);
    assert!(logs.contains(&audited), "{logs}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_offset_needs_a_partition_only_if_the_topic_has_several() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start(1).await?;
    let busbar = Busbar::new(cluster.servers());
    busbar.text(&["topic", "create", "two", "--replicas", "1", "--partitions", "2"]).await?;
    let refused = busbar.run(&["erase", "two", "--offset", "1", "--yes"]).await?;
    assert_eq!(refused.code, Some(2), "{refused:?}");
    assert!(refused.stderr.contains("--offset needs --partition"), "{refused:?}");

    busbar.text(&["topic", "create", "one", "--replicas", "1"]).await?;
    busbar.text(&["pub", "one", "kept", "erased", "last"]).await?;
    busbar.text(&["erase", "one", "--offset", "1", "--yes"]).await?;
    assert_eq!(busbar.text(&["sub", "one", "--until", "end"]).await?, "kept\nlast\n");
    cluster.finish().await
}
