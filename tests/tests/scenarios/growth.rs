//! `busbar topic set --partitions` on a topic in use: running clients take up the new partitions, and an outbox relay
//! that is killed around a growth stores each row once.

use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
    process::Stdio,
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, ensure};
use busbar_client::{
    Client, OutboxRow, OutboxStore, Record, StartAt, TopicOptions,
    env::{Entropy, Env, SystemClock},
    partition_of_key,
};
use busbar_tests::{
    cli::{CommandOutput, run},
    process::ProcessCluster,
    topic,
    wait::{eventually, within},
};
use serde_json::json;
use tokio::process::{Child, Command};

const LIMIT: Duration = Duration::from_secs(60);

async fn topic(cluster: &ProcessCluster, arguments: &str) -> anyhow::Result<CommandOutput> {
    let servers = cluster.servers();
    let arguments: Vec<&str> = arguments.split(' ').collect();
    run(&[&["topic"], &arguments[..], &["--server", &servers]].concat()).await
}

fn key_of(number: u64) -> String {
    format!("customer-{}", number % 37)
}

fn number_in(value: &[u8]) -> anyhow::Result<u64> {
    Ok(std::str::from_utf8(value)?.parse()?)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn the_command_takes_human_units_and_refuses_what_cannot_grow() -> anyhow::Result<()> {
    let mut cluster = ProcessCluster::start_with(1, &[("limits.replicas_max", "20")]).await?;
    let create = "create orders --replicas 1 --retention 7d --retention-bytes 10GiB --max-batch-bytes 2MiB";
    let created = topic(&cluster, create).await?.success()?.stdout;
    ensure!(created.contains("keeps 10GiB a partition, 7d"), "{created}");
    topic(&cluster, "create prices --replicas 1 --cleanup compact").await?.success()?;
    ensure!(topic(&cluster, "set prices --partitions 2").await?.success()?.stdout.contains("2 partitions"));

    let grown = topic(&cluster, "set orders --partitions 3").await?.success()?;
    ensure!(grown.stdout.contains("3 partitions"), "no \"3 partitions\" in: {grown:?}");
    ensure!(grown.stdout.contains("up to 2MiB"), "no \"up to 2MiB\" in: {grown:?}");
    ensure!(grown.stderr.contains("another partition"), "{grown:?}");
    let again = topic(&cluster, "set orders --partitions 3 --retention-ms 1500 -o json").await?.success()?;
    let settings = ["partitions", "retention_ms", "retention_bytes"].map(|key| Some(again.json().ok()?[key].take()));
    assert_eq!(settings, [3, 1500, 10_u64 << 30].map(|number| Some(json!(number))));
    ensure!(!again.stderr.contains("another partition"), "{again:?}");
    for (arguments, text) in [
        ("set orders --partitions 2 --retention 1h", "can't shrink"),
        ("set orders --partitions 2 --remote", "can't shrink"),
        ("set orders --partitions 21 --raft-groups 18", "limits.replicas_max"),
        ("set order --partitions 4", "did you mean 'orders'"),
    ] {
        let refused = topic(&cluster, arguments).await?;
        ensure!(refused.code == Some(1), "exit code is not 1: {arguments}: {refused:?}");
        ensure!(refused.stderr.contains(text), "no {text:?}: {arguments}: {refused:?}");
    }

    cluster.kill(1).await?;
    cluster.restart_all().await?;
    let described = topic(&cluster, "describe orders -o json").await?.success()?.json()?;
    assert_eq!((described["partitions"].as_array().map(Vec::len), &described["retention_ms"]), (Some(3), &json!(1500)));
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn running_clients_and_stopped_groups_miss_nothing_in_new_partitions() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start(3).await?;
    let client = cluster.client().await?;
    client.admin().create_topic("orders", TopicOptions { partitions: 2, ..TopicOptions::default() }).await?;
    let member = async |group: &str, partition_count: usize| {
        let member = client.group(group).topics(["orders"]).from(StartAt::Latest).build().await?;
        let has_offsets = || async {
            let partitions = client.admin().describe_group(group).await?.partitions;
            ensure!(partitions.len() == partition_count, "the group does not have all partitions: {partitions:?}");
            ensure!(partitions.iter().all(|partition| partition.committed.is_some()), "{partitions:?}");
            Ok(())
        };
        eventually(LIMIT, "the group has started", has_offsets).await.map(|()| member)
    };
    let running = member("running", 2).await?;
    member("stopped", 2).await?.close().await?;
    let mut consumer = client.consumer("orders").from(StartAt::Latest).build().await?;
    let producer = client.producer("orders").build().await?;

    let mut count = 0;
    let publishing = async {
        let mut partitions = BTreeSet::new();
        while partitions.len() < 5 {
            let delivery = producer.send(Record::new(count.to_string()).key(key_of(count))).await?;
            partitions.insert(delivery.await?.partition);
            count += 1;
        }
        Ok(())
    };
    let growing = async { topic(&cluster, "set orders --partitions 5 --allow-data-loss").await?.success() };
    tokio::try_join!(within(LIMIT, "keys reach every partition", publishing), growing)?;

    let all: BTreeSet<u64> = (0..count).collect();
    let mut read = BTreeSet::new();
    while read != all {
        let record = within(LIMIT, "a record", async { consumer.next().await?.context("closed") }).await?;
        ensure!(read.insert(number_in(record.value())?), "read twice");
    }
    for mut member in [running, member("stopped", 5).await?] {
        let mut read = BTreeSet::new();
        while read != all {
            let record = within(LIMIT, "a group's record", async { member.next().await?.context("closed") }).await?;
            read.insert(number_in(record.value())?);
            record.ack()?;
        }
        member.close().await?;
    }
    cluster.finish().await
}

/// A requester chooses its reply partition at random. With these numbers, it is never the first of eight.
struct OddNumbers;

impl Entropy for OddNumbers {
    fn next_u64(&self) -> u64 {
        rand::random::<u64>() | 1
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn requests_and_replies_use_new_partitions() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start(1).await?;
    let client = cluster.client().await?;
    let serving = cluster.client().await?;
    client.admin().create_topic("prices", TopicOptions { replicas: 1, ..TopicOptions::default() }).await?;
    let mut responder = serving.responder("prices").build().await?;
    let requester = client.requester("prices").build().await?;
    let mut ask = async |requester: &busbar_client::Requester, partition: u32| {
        let respond = async {
            let request = responder.next().await?.context("closed")?;
            request.reply("12.50").await?.await?;
            Ok(())
        };
        let request = async { Ok(requester.request(Record::new("ACME").partition(partition), LIMIT).await?) };
        anyhow::Ok(tokio::try_join!(request, within(LIMIT, "a request", respond))?.0.partition())
    };
    ask(&requester, 0).await?;
    client.admin().grow_topic("prices", 3).await?;
    client.admin().grow_topic("prices.replies", 8).await?;
    assert_eq!(ask(&requester, 2).await?, 0);
    let odd = Client::builder().servers(cluster.servers()).env(Env::new(Arc::new(SystemClock), Arc::new(OddNumbers)));
    assert_ne!(ask(&odd.build().await?.requester("prices").build().await?, 1).await?, 0);
    cluster.finish().await
}

/// Makes this test program a relay of the outbox in this directory.
const RELAY_DIR: &str = "TEST_RELAY_DIR";
const ROWS: u64 = 3_000;

/// An outbox of the rows 1 to [`ROWS`]. The file `done` holds the last row that is done.
struct FileOutbox(PathBuf);

impl FileOutbox {
    fn done_up_to(&self) -> u64 {
        fs::read_to_string(self.0.join("done")).map_or(0, |text| text.parse().expect("a sequence"))
    }

    /// Starts a relay process.
    fn relay(&self) -> io::Result<Child> {
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["--exact", "growth::a_relay_that_is_killed_around_each_growth_stores_each_row_once"]);
        command.arg("--include-ignored");
        command.env(RELAY_DIR, &self.0).stdout(Stdio::null()).kill_on_drop(true).spawn()
    }
}

impl OutboxStore for FileOutbox {
    type Error = io::Error;

    async fn pending(&mut self, after: u64, limit: usize) -> io::Result<Vec<OutboxRow>> {
        let row = |row: u64| OutboxRow::new(row, "orders", Record::new(row.to_string()).key(key_of(row)));
        Ok((after.max(self.done_up_to()) + 1..=ROWS).take(limit).map(row).collect())
    }

    /// Never returns for rows beyond the number in the file `limit`, so that a kill leaves them stored and not done.
    async fn done(&mut self, up_to: u64) -> io::Result<()> {
        if fs::read_to_string(self.0.join("limit"))?.parse().is_ok_and(|limit: u64| up_to > limit) {
            std::future::pending::<()>().await;
        }
        fs::write(self.0.join("done.new"), up_to.to_string())?;
        fs::rename(self.0.join("done.new"), self.0.join("done"))
    }
}

async fn run_relay(dir: &Path) -> anyhow::Result<()> {
    let client = Client::connect(fs::read_to_string(dir.join("servers"))?).await?;
    Ok(client.outbox_relay("shop", FileOutbox(dir.to_owned())).rows(100).build()?.run().await?)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn a_relay_that_is_killed_around_each_growth_stores_each_row_once() -> anyhow::Result<()> {
    if let Some(dir) = std::env::var_os(RELAY_DIR) {
        return run_relay(dir.as_ref()).await;
    }
    let cluster = ProcessCluster::start(3).await?;
    let client = cluster.client().await?;
    client.admin().create_topic("orders", TopicOptions { partitions: 2, ..TopicOptions::default() }).await?;
    let dir = tempfile::tempdir()?;
    let outbox = FileOutbox(dir.path().to_owned());
    fs::write(dir.path().join("servers"), cluster.servers())?;
    let stored_beyond = async |rows: u64| {
        let is_beyond = || async { topic::stored(&client, "orders").await?.checked_sub(rows + 1).context("too few") };
        eventually(LIMIT, &format!("more than {rows} rows are stored"), is_beyond).await
    };
    for (limit, partitions, grows_first) in [(500, 3, false), (1_000, 4, true), (1_500, 6, false), (2_000, 7, true)] {
        fs::write(dir.path().join("limit"), limit.to_string())?;
        let mut relay = outbox.relay()?;
        if grows_first {
            stored_beyond(limit - 400).await?;
            client.admin().grow_topic("orders", partitions).await?;
        }
        stored_beyond(limit).await?;
        relay.kill().await?;
        assert_eq!(outbox.done_up_to(), limit, "the rows after it are stored and not done");
        client.admin().grow_topic("orders", partitions).await?;
    }
    fs::write(dir.path().join("limit"), ROWS.to_string())?;
    let mut relay = outbox.relay()?;
    let is_done = || async { (outbox.done_up_to() == ROWS).then_some(()).context("rows are left") };
    eventually(LIMIT, "all rows are done", is_done).await?;
    relay.kill().await?;

    assert_eq!(topic::stored(&client, "orders").await?, ROWS);
    let mut consumer = client.consumer("orders").build().await?;
    let mut rows = BTreeSet::new();
    for _ in 0..ROWS {
        let record = within(LIMIT, "a row", async { consumer.next().await?.context("closed") }).await?;
        let row = number_in(record.value())?;
        ensure!(rows.insert(row), "row {row} is stored twice");
        let by_last_count = partition_of_key(key_of(row).as_bytes(), 7);
        ensure!(row <= 2_100 || record.partition() == by_last_count, "row {row} was sent with an old count");
    }
    cluster.finish().await
}
