//! The `busbar` command as scripts use it: input, output (the JSON of `docs/reference/CLI.md`) and exit codes.

use std::{collections::BTreeSet, fs, time::Duration};

use anyhow::{Context, ensure};
use busbar_tests::{
    cli::{self, CommandOutput, command, run, run_with_input, wait_for_output},
    dev::DevCluster,
    node::{free_address, free_base_port},
    process::ProcessCluster,
    wait::{eventually, within},
};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, BufReader};

const LIMIT: Duration = Duration::from_secs(60);
const PARTITION_KEYS: [&str; 10] = [
    "partition",
    "leader",
    "epoch",
    "replicas",
    "in_sync",
    "log_start",
    "high_watermark",
    "lag",
    "moving_to",
    "asleep",
];

fn keys(value: &Value) -> BTreeSet<&str> {
    value.as_object().map(|object| object.keys().map(String::as_str).collect()).unwrap_or_default()
}

fn assert_keys(value: &Value, want: &[&str]) {
    assert_eq!(keys(value), want.iter().copied().collect(), "{value}");
}

/// Runs commands against one cluster.
struct Busbar {
    servers: String,
}

impl Busbar {
    fn arguments<'a>(&'a self, arguments: &[&'a str]) -> Vec<&'a str> {
        [arguments, &["--server", &self.servers]].concat()
    }

    async fn ran(&self, arguments: &[&str]) -> anyhow::Result<CommandOutput> {
        run(&self.arguments(arguments)).await
    }

    async fn text(&self, arguments: &[&str]) -> anyhow::Result<String> {
        Ok(self.ran(arguments).await?.success()?.stdout)
    }

    async fn json(&self, arguments: &[&str]) -> anyhow::Result<Value> {
        self.ran(&[arguments, &["-o", "json"]].concat()).await?.success()?.json()
    }
}

async fn topics(busbar: &Busbar) -> anyhow::Result<()> {
    let create = ["topic", "create", "orders", "--partitions", "2", "--replicas", "3", "--retention-ms", "3600000"];
    let created = busbar.json(&create).await?;
    let settings =
        ["replicas", "durability", "retention_bytes", "retention_ms", "max_batch_bytes", "cleanup", "key_index"];
    assert_keys(&created, &[&["name", "id", "partitions"][..], &settings].concat());
    assert_eq!(created["name"], "orders");
    assert_eq!(created["partitions"], 2);
    assert_eq!(created["durability"], "fsync");
    assert_eq!((&created["retention_bytes"], &created["retention_ms"]), (&Value::Null, &json!(3_600_000)));
    assert_eq!(created["id"].as_str().map(str::len), Some(32));
    let listed = list_without_usage(busbar).await?;
    assert_eq!(listed, json!({ "topics": [created] }));
    let described = busbar.json(&["topic", "describe", "orders"]).await?;
    assert_keys(&described, &[&["name", "id", "partitions", "usage"][..], &settings].concat());
    let partitions = described["partitions"].as_array().context("no partitions")?;
    assert_eq!(partitions.len(), 2);
    for partition in partitions {
        // A leader that is slow to respond reports no size.
        let size = partition.get("local_bytes").map(|_| "local_bytes");
        assert_keys(partition, &[size.as_slice(), &PARTITION_KEYS[..]].concat());
        assert!(partition["leader"].is_u64(), "{partition}");
        assert_eq!(partition["replicas"].as_array().map(Vec::len), Some(3), "{partition}");
    }
    assert!(busbar.text(&["topic", "describe", "orders"]).await?.contains("partition"));
    settings_change(busbar, created).await?;
    let passing = ["topic", "create", "passing", "--replicas", "1", "--durability", "replicated"];
    assert!(busbar.text(&passing).await?.contains("passing"));
    let deleted = json!({ "deleted": "passing", "in_trash_until_ms": null, "owned_topics": [], "set_aside": [] });
    assert_eq!(busbar.json(&["topic", "delete", "--purge", "passing"]).await?, deleted);
    let again = busbar.ran(&create).await?;
    assert_eq!(again.code, Some(1));
    assert!(again.stderr.contains("TOPIC_EXISTS"), "{again:?}");
    assert!(again.stderr.contains("orders"), "{again:?}");
    let misspelt = busbar.ran(&["topic", "describe", "ordres"]).await?;
    assert_eq!(misspelt.code, Some(1));
    assert!(misspelt.stderr.contains("did you mean 'orders'?"), "{misspelt:?}");
    Ok(())
}

async fn list_without_usage(busbar: &Busbar) -> anyhow::Result<Value> {
    let mut listed = busbar.json(&["topic", "list"]).await?;
    listed["topics"][0].as_object_mut().and_then(|topic| topic.remove("usage")).context("no usage")?;
    Ok(listed)
}

/// Only the given settings change, and 0 removes a limit.
async fn settings_change(busbar: &Busbar, mut topic: Value) -> anyhow::Result<()> {
    let bytes = ["topic", "set", "orders", "--retention-bytes", "1000000", "--max-batch-bytes", "2000000"];
    topic["retention_bytes"] = json!(1_000_000);
    topic["max_batch_bytes"] = json!(2_000_000);
    assert_eq!(busbar.json(&bytes).await?, topic);
    topic["retention_ms"] = Value::Null;
    assert_eq!(busbar.json(&["topic", "set", "orders", "--retention-ms", "0"]).await?, topic);
    assert_eq!(list_without_usage(busbar).await?, json!({ "topics": [topic] }));
    let text = busbar.text(&["topic", "set", "orders", "--max-batch-bytes", "0"]).await?;
    assert!(text.contains("1000000 bytes a partition"), "{text}");
    assert!(text.contains("1048576 bytes"), "{text}");
    for (topic, batch_bytes, why) in
        [("ordres", "2000000", "did you mean 'orders'?"), ("orders", "9", "1024 to 67108864")]
    {
        let refused = busbar.ran(&["topic", "set", topic, "--max-batch-bytes", batch_bytes]).await?;
        assert!(refused.code == Some(1), "{refused:?}");
        assert!(refused.stderr.contains(why), "{refused:?}");
    }
    Ok(())
}

async fn records(busbar: &Busbar) -> anyhow::Result<()> {
    // Values as arguments, with a key and headers. The human-readable summary goes to stderr.
    let published = ["pub", "orders", "--key", "k", "-H", "a=1", "-H", "b=x=y", "first", "second"];
    let ran = busbar.ran(&published).await?.success()?;
    assert!(ran.stdout.is_empty(), "{ran:?}");
    assert!(ran.stderr.contains("2 records: 2 acks"), "{ran:?}");
    let read = busbar.ran(&["sub", "orders", "--count", "2", "-o", "json"]).await?.success()?.json_lines()?;
    for (record, value) in read.iter().zip(["first", "second"]) {
        assert_keys(record, &["topic", "partition", "offset", "timestamp", "key", "headers", "value"]);
        let headers = json!([{ "name": "a", "value": "1" }, { "name": "b", "value": "x=y" }]);
        assert_eq!((&record["value"], &record["key"], &record["headers"]), (&json!(value), &json!("k"), &headers));
    }
    let partition = read[0]["partition"].to_string();
    let from = ["sub", "orders", "--partition", &partition, "--from", "1", "--count", "1"];
    assert_eq!(busbar.text(&from).await?, "second\n");
    // Values as lines of stdin and of a file. Each command prints a summary.
    let summary = ["records", "acknowledged", "duplicates", "retries", "failed", "seconds"];
    let lines: Vec<String> = (0..500).map(|n| format!("line {n}")).collect();
    let arguments = busbar.arguments(&["pub", "orders", "--compression", "zstd", "-o", "json"]);
    let piped = run_with_input(&arguments, &lines.join("\n")).await?.success()?.json()?;
    assert_keys(&piped, &summary);
    assert_eq!((&piped["records"], &piped["acknowledged"], &piped["failed"]), (&json!(500), &json!(500), &json!(0)));
    let temp = tempfile::tempdir()?;
    let file = temp.path().join("lines.txt");
    fs::write(&file, "from a file\nand more\n")?;
    let file = file.to_str().context("the path is not UTF-8")?;
    assert_eq!(busbar.json(&["pub", "orders", "--file", file]).await?["acknowledged"], 2);
    let all = busbar.text(&["sub", "orders", "--count", "504"]).await?;
    let read: BTreeSet<&str> = all.lines().collect();
    let sent = lines.iter().map(String::as_str).chain(["first", "second", "from a file", "and more"]);
    assert_eq!(read, sent.collect());
    let unknown = busbar.ran(&["pub", "order", "x"]).await?;
    assert_eq!(unknown.code, Some(1));
    assert!(unknown.stderr.contains("did you mean 'orders'?"), "{unknown:?}");
    Ok(())
}

async fn latest_reads_only_new_records(busbar: &Busbar) -> anyhow::Result<()> {
    busbar.text(&["topic", "create", "live"]).await?;
    busbar.text(&["pub", "live", "before"]).await?;
    let waiting = ["sub", "live", "--from", "latest", "--count", "1"];
    let child = command(&busbar.arguments(&waiting)).spawn()?;
    let end = wait_for_output(child, "sub --from latest");
    tokio::pin!(end);
    // The command does not report when it has subscribed, so publish until it has read a record.
    let read = within(LIMIT, "a record from latest", async {
        loop {
            tokio::select! {
                ended = &mut end => return ended,
                published = busbar.text(&["pub", "live", "after"]) => drop(published?),
            }
        }
    });
    assert_eq!(read.await?.success()?.stdout, "after\n");
    Ok(())
}

async fn cluster_commands(busbar: &Busbar) -> anyhow::Result<()> {
    let status = busbar.json(&["cluster", "status"]).await?;
    let top = ["cluster", "version", "catalog_leader", "nodes", "partitions", "under_replicated", "leaderless"];
    assert_keys(
        &status,
        &[&top[..], &["cluster_id", "feature_level", "catalog_voters", "tolerated_failures", "reduced"]].concat(),
    );
    let nodes = status["nodes"].as_array().context("no nodes")?;
    assert_eq!(nodes.iter().map(|node| node["id"].as_u64()).collect::<Vec<_>>(), [Some(1), Some(2), Some(3)]);
    for node in nodes {
        let mut want = vec!["id", "address", "alive", "draining", "leaders", "replicas", "version", "supported_level"];
        // A node that is slow to respond reports no resources.
        want.extend(["disk", "memory", "uptime_seconds"].into_iter().filter(|key| node.get(*key).is_some()));
        assert_keys(node, &want);
        assert_eq!((&node["alive"], &node["draining"]), (&json!(true), &json!(false)));
    }
    for partition in status["partitions"].as_array().context("no partitions")? {
        assert_keys(partition, &[&["topic"][..], &PARTITION_KEYS].concat());
    }
    assert_eq!(status["leaderless"], json!([]));
    assert!(busbar.text(&["cluster", "status"]).await?.contains("0 leaderless"));
    let moved = busbar.json(&["cluster", "move", "orders/1", "--to", "3,1", "--allow-data-loss", "--wait"]).await?;
    assert_eq!(moved, json!({ "topic": "orders", "partition": 1, "to": [3, 1], "done": true }));
    let described = busbar.json(&["topic", "describe", "orders"]).await?;
    assert_eq!(described["partitions"][1]["replicas"], json!([3, 1]), "{described}");
    assert_eq!(busbar.json(&["health"]).await?["healthy"], true);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_behave_as_documented() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start(3).await?;
    let busbar = Busbar { servers: cluster.servers() };
    topics(&busbar).await.context("topic")?;
    records(&busbar).await.context("pub and sub")?;
    latest_reads_only_new_records(&busbar).await.context("sub --from latest")?;
    cluster_commands(&busbar).await.context("cluster")?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn usage_errors_exit_with_2_and_an_unreachable_cluster_with_1() -> anyhow::Result<()> {
    for arguments in [
        &["frobnicate"][..],
        &["topic", "create"],
        &["topic", "create", "a b"],
        &["topic", "create", "t", "--partitions", "0"],
        &["topic", "create", "t", "--durability", "maybe"],
        &["sub", "t", "--from", "tomorrow"],
        &["pub", "t", "-H", "nameless", "x"],
        &["cluster", "move", "orders", "--to", "1"],
        &["dev", "up", "-n", "0"],
    ] {
        let ran = run(arguments).await?;
        assert_eq!(ran.code, Some(2), "{arguments:?}: {ran:?}");
        assert!(!ran.stderr.is_empty(), "{arguments:?}: {ran:?}");
        assert!(ran.stdout.is_empty(), "{arguments:?}: {ran:?}");
    }
    // Nothing listens on this address.
    let address = free_address()?;
    for arguments in [&["topic", "list"][..], &["pub", "t", "x"], &["sub", "t"], &["cluster", "status"], &["health"]] {
        let ran = run(&[arguments, &["--server", &address]].concat()).await?;
        assert_eq!(ran.code, Some(1), "{arguments:?}: {ran:?}");
        assert!(ran.stderr.contains(&address), "{arguments:?}: {ran:?}");
        assert!(ran.stderr.contains("busbar dev up"), "{arguments:?}: {ran:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn dev_up_runs_a_local_cluster() -> anyhow::Result<()> {
    let cluster = DevCluster::new()?;
    cluster.up(&["-n", "2"]).await?.success()?;
    use_local_cluster(&cluster.dir, &cluster.nodes()?).await?;
    let down = cluster.dev(&["down", "-o", "json"]).await?.success()?;
    assert_eq!(down.json()?, json!({ "stopped": true }));
    let nodes = cluster.nodes()?;
    assert!(nodes.iter().all(|node| node["pid"].is_null()), "{nodes:?}");
    Ok(())
}

async fn use_local_cluster(dir: &str, nodes: &[Value]) -> anyhow::Result<()> {
    assert_eq!(nodes.len(), 2);
    for node in nodes {
        assert_keys(node, &["id", "pid", "address", "peer_address", "http_address", "kafka_address", "data"]);
        let http = node["http_address"].as_str().context("no HTTP address")?;
        assert_eq!(busbar_tests::http::get(http, "/readyz").await?.0, 200);
    }
    let dev = |arguments: &[&'static str]| {
        let arguments = [arguments, &["--dir", dir, "-o", "json"]].concat();
        async move { run(&arguments).await?.success()?.json() }
    };
    let states = |status: &Value| -> Vec<String> {
        let nodes = status["nodes"].as_array().into_iter().flatten();
        nodes.filter_map(|node| node["state"].as_str().map(str::to_owned)).collect()
    };
    let status = dev(&["dev", "status"]).await?;
    assert!(status["supervisor"].is_u64(), "{status}");
    assert_eq!(states(&status), ["running", "running"]);
    let busbar = Busbar { servers: nodes[0]["address"].as_str().context("no address")?.to_owned() };
    busbar.text(&["topic", "create", "t", "--replicas", "2"]).await?;
    busbar.text(&["pub", "t", "kept"]).await?;
    for stop in [&["dev", "stop", "2"][..], &["dev", "stop", "2", "--kill"]] {
        let stopped = dev(stop).await?;
        assert_eq!(stopped, json!({ "node": 2, "pid": null, "state": "stopped" }));
        assert_eq!(states(&dev(&["dev", "status"]).await?), ["running", "stopped"]);
        let started = dev(&["dev", "start", "2"]).await?;
        assert_eq!((&started["node"], &started["state"]), (&json!(2), &json!("running")));
    }
    assert_eq!(busbar.text(&["sub", "t", "--count", "1"]).await?, "kept\n");
    let second = run(&["dev", "up", "--dir", dir]).await?;
    ensure!(second.code == Some(1), "exit code is not 1: a second dev up: {second:?}");
    ensure!(second.stderr.contains("already"), "no \"already\": a second dev up: {second:?}");
    let unknown = run(&["dev", "stop", "9", "--dir", dir]).await?;
    ensure!(unknown.code == Some(1), "exit code is not 1: {unknown:?}");
    ensure!(unknown.stderr.contains("no node 9"), "no \"no node 9\" in: {unknown:?}");
    Ok(())
}

/// A removed node exits permanently. The local cluster continues without it, also after a restart.
#[tokio::test(flavor = "multi_thread")]
async fn a_local_cluster_continues_without_a_removed_node() -> anyhow::Result<()> {
    let cluster = DevCluster::new()?;
    cluster.up(&["-n", "2"]).await?.success()?;
    let busbar = Busbar { servers: cluster.server() };
    let state = || async { cluster.dev(&["status", "-o", "json"]).await?.success()?.json() };
    let status: serde_json::Value = serde_json::from_str(&busbar.text(&["cluster", "status", "-o", "json"]).await?)?;
    busbar.text(&["cluster", "drain", status["nodes"][1]["address"].as_str().unwrap_or_default()]).await?;
    busbar.text(&["cluster", "remove", "2"]).await?;
    eventually(LIMIT, "node 2 counts as removed", || async {
        let state = state().await?;
        ensure!(state["nodes"][1]["state"] == "removed", "{state}");
        Ok(())
    })
    .await?;
    cluster.dev(&["down"]).await?.success()?;
    let log = fs::read_to_string(format!("{}/up.log", cluster.dir))?;
    ensure!(log.contains("node 2 was removed"), "{log}");
    cluster.up(&[]).await?.success()?;
    ensure!(state().await?["nodes"][0]["state"] == "running");
    let again = cluster.dev(&["start", "2"]).await?;
    ensure!(again.code == Some(1), "exit code is not 1: {again:?}");
    ensure!(again.stderr.contains("was removed"), "no \"was removed\" in: {again:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_ephemeral_cluster_leaves_nothing() -> anyhow::Result<()> {
    let base = free_base_port()?.to_string();
    let owner = std::process::id().to_string();
    let flags = ["-n", "2", "--ephemeral", "--base-port", &base, "--owner", &owner, "-o", "json"];
    // If it were killed on drop, it would leave its nodes running.
    let mut up = command(&["dev", "up"]).args(flags).kill_on_drop(false).spawn()?;
    let stdout = up.stdout.take().context("no stdout")?;
    let mut lines = BufReader::new(stdout).lines();
    let ready = async { lines.next_line().await?.context("dev up exited before it was ready") };
    let ready: Value = serde_json::from_str(&within(LIMIT, "dev up gets ready", ready).await?)?;
    assert_keys(&ready, &["ready", "dir", "nodes", "servers"]);
    let dir = ready["dir"].as_str().context("no dir")?;
    assert!(fs::exists(format!("{dir}/cluster.json"))?);
    let pid = up.id().and_then(|id| i32::try_from(id).ok()).and_then(Pid::from_raw).context("no pid")?;
    kill_process(pid, Signal::INT)?;
    cli::wait_for_output(up, "dev up").await?.success()?;
    assert!(!fs::exists(dir)?, "{dir} is still there");
    for node in ready["nodes"].as_array().context("no nodes")? {
        let pid = node["pid"].as_u64().context("no pid")?;
        assert!(!fs::exists(format!("/proc/{pid}"))?, "process {pid} still runs");
    }
    Ok(())
}
