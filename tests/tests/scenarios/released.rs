//! What a release offered keeps working: its data directories open whole, and a program written against its client
//! compiles and passes. The fixtures are in `tests/released`.

use std::{
    fmt::Write as _,
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, ensure};
use busbar_client::{Client, OnLoss, Record, StartAt};
use busbar_tests::{
    cli,
    node::ServerNode,
    process::{ProcessCluster, partition_state},
    wait::{eventually, within},
};
use serde_json::Value;
use sha2::{Digest, Sha256};
use tempfile::TempDir;
use tokio::process::Command;

const LIMIT: Duration = Duration::from_secs(120);
/// The catalog of format 1 names these addresses, so the nodes must listen on them.
const SERVERS: &str = "127.0.0.1:27601,127.0.0.1:27602,127.0.0.1:27603";
const INITIAL_NODES: &str =
    "1=127.0.0.1:27601/127.0.0.1:27701,2=127.0.0.1:27602/127.0.0.1:27702,3=127.0.0.1:27603/127.0.0.1:27703";
/// Its topics and how many records each serves.
const TOPICS: [(&str, u32); 5] =
    [("orders", 3000), ("bulk", 6000), ("small", 12000), ("prices", 200), ("orders.dlq", 1)];

#[tokio::test]
async fn format_1_opens_whole_and_takes_new_records() -> anyhow::Result<()> {
    let dir = unpack("format-1.tar.xz").await?;
    let mut nodes = (1..=3).map(|id| spawn_node(dir.path(), id)).collect::<anyhow::Result<Vec<_>>>()?;
    for node in &mut nodes {
        node.ready().await?;
    }

    let found = eventually(LIMIT, "the cluster serves its data", contents).await?;
    assert_eq!(found, fs::read_to_string(fixture("format-1.txt"))?);

    let publish = ["pub", "orders", "--producer-name", "relay", "-k", "k1", "more", "--server", SERVERS];
    let ran = cli::run(&publish).await?.success()?;
    ensure!(ran.stdout.contains("1 ack") || ran.stderr.contains("1 ack"), "no acknowledgement: {ran:#?}");
    Ok(())
}

/// `format-2.sh` says what the fixture holds.
#[tokio::test]
async fn format_2_with_shared_groups_opens_whole_and_takes_new_records() -> anyhow::Result<()> {
    let (dir, addresses) = (unpack("format-2.tar.xz").await?, ["127.0.0.1:27611", "127.0.0.1:27711"]);
    let mut node = ServerNode::new(1, dir.path().join("1"), addresses.map(str::to_owned))?;
    node.configure(&format!(
        r#"
        node = {{ id = 1, data_dir = {:?} }}
        cluster = {{ name = "released" }}
        listen = {{ address = {:?}, peer_address = {:?} }}
        log = {{ journal_file_bytes = "16MiB", journal_files_max = 4, reserve_disk_bytes = "64MiB" }}
        "#,
        dir.path().join("node-1"),
        addresses[0],
        addresses[1],
    ))?;
    node.spawn()?;
    node.ready().await?;

    let client = Client::connect(addresses[0]).await?;
    let relay = client.producer("events").name("relay").build().await?;
    for (partition, start, end) in [(0, 4_950, 5_000), (1, 0, 100), (2, 0, 100), (3, 0, 100), (4, 0, 0)] {
        let last = relay.last_stored(partition).await?.map(|stored| stored.offset);
        assert_eq!(last, (end == 100).then_some(99), "the named producer in partition {partition}");
        let added = Record::new(format!("{partition}-{end}")).partition(partition);
        assert_eq!(relay.send(added).await?.await?.offset, end);
        let consumer = client.consumer("events").partitions([partition]).on_loss(OnLoss::Fail);
        let mut consumer = consumer.from(StartAt::Offset(start)).build().await?;
        for offset in start..=end {
            let record = within(LIMIT, "a record", async { consumer.next().await?.context("no record") }).await?;
            let name = record.value().split(|byte| *byte == b' ').next();
            assert_eq!((record.offset(), name), (offset, Some(format!("{partition}-{offset}").as_bytes())));
        }
    }
    ensure!(partition_state(&client, "events", 0).await?.log_start > 4_000, "deleted records have returned");
    ensure!(!node.log().contains("section index is damaged"), "{}", node.log_tail());
    Ok(())
}

#[tokio::test]
async fn the_released_program_passes() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start(3).await?;
    let mut program = Command::new(env!("CARGO_BIN_EXE_released-program"));
    program.arg(cluster.servers()).kill_on_drop(true);
    let output = within(LIMIT, "the program ends", async { Ok(program.output().await?) }).await?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    cluster.finish().await
}

fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("released").join(name)
}

async fn unpack(archive: &str) -> anyhow::Result<TempDir> {
    let (dir, mut tar) = (tempfile::tempdir()?, Command::new("tar"));
    tar.arg("-C").arg(dir.path()).arg("-xJf").arg(fixture(archive));
    ensure!(tar.status().await?.success(), "tar can't unpack the fixture");
    Ok(dir)
}

/// Starts a node on the data of format 1, configured with the released names of the keys.
fn spawn_node(dir: &Path, id: u64) -> anyhow::Result<ServerNode> {
    let (address, peer_address) = (format!("127.0.0.1:2760{id}"), format!("127.0.0.1:2770{id}"));
    let configuration = format!(
        r#"
        node = {{ id = {id}, data_dir = {data:?} }}
        cluster = {{ name = "released", initial_nodes = {INITIAL_NODES:?} }}
        listen = {{ address = {address:?}, peer_address = {peer_address:?} }}
        log = {{ journal_file_bytes = "16MiB", journal_files_max = 4, segment_bytes = "16MiB" }}
        limits = {{ untaken_bytes = "64MiB" }}
        raft = {{ election_min_ms = 400 }}
        groups = {{ offsets_retention_ms = 0 }}
        "#,
        data = dir.join(format!("node-{id}")),
    );
    let mut node = ServerNode::new(id, dir.join(id.to_string()), [address, peer_address])?;
    node.configure(&configuration)?;
    node.spawn()?;
    Ok(node)
}

/// A line for each topic with a digest of its records, and one with the offsets of the consumer group.
async fn contents() -> anyhow::Result<String> {
    let mut text = String::new();
    for (topic, count) in TOPICS {
        let ran = cli::run(&["sub", topic, "-n", &count.to_string(), "-o", "json", "--server", SERVERS]).await?;
        let fields = ["partition", "offset", "timestamp", "key", "headers", "value"];
        let row = |record: &Value| spaced_json(&fields.iter().map(|field| record[field].clone()).collect());
        let mut rows: Vec<String> = ran.success()?.json_lines()?.iter().map(row).collect();
        rows.sort();
        let digest: String = Sha256::digest(rows.concat()).iter().map(|byte| format!("{byte:02x}")).collect();
        writeln!(text, "{topic}:{count} {} {digest}", rows.len())?;
    }
    let group =
        cli::run(&["group", "describe", "billing", "-o", "json", "--server", SERVERS]).await?.success()?.json()?;
    let partitions = group["partitions"].as_array().context("the group has no partitions")?;
    let mut offsets: Vec<String> =
        partitions.iter().map(|p| format!("({}, {})", p["partition"], p["committed"])).collect();
    offsets.sort();
    writeln!(text, "billing [{}]", offsets.join(", "))?;
    Ok(text)
}

/// JSON with a space after each comma and colon: the form over which the fixture's digests were taken.
fn spaced_json(value: &Value) -> String {
    match value {
        Value::Array(items) => format!("[{}]", items.iter().map(spaced_json).collect::<Vec<_>>().join(", ")),
        Value::Object(fields) => {
            let fields: Vec<_> =
                fields.iter().map(|(name, value)| format!("{name:?}: {}", spaced_json(value))).collect();
            format!("{{{}}}", fields.join(", "))
        }
        scalar => scalar.to_string(),
    }
}
