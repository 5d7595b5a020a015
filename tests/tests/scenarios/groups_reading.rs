//! What `busbar sub --group` does with other clients' codecs, undecodable batches, many delayed records, retention, and
//! a rebalance during a long command.

use std::{collections::BTreeSet, path::Path, time::Duration};

use anyhow::{Context, ensure};
use busbar_client::{Client, Compression, Record, Retention, TopicOptions};
use busbar_tests::{
    cli::{self, CommandOutput},
    process::{ProcessCluster, partition_state},
    wait::eventually,
    wire,
};
use bytes::Bytes;
use serde_json::json;

const LIMIT: Duration = Duration::from_secs(60);

/// One node with the topic `t`.
struct Node {
    cluster: ProcessCluster,
    client: Client,
}

impl Node {
    async fn start(settings: &[(&str, &str)], options: TopicOptions) -> anyhow::Result<Self> {
        let cluster = ProcessCluster::start_with(1, settings).await?;
        let client = cluster.client().await?;
        client.admin().create_topic("t", TopicOptions { replicas: 1, ..options }).await?;
        Ok(Self { cluster, client })
    }

    /// Runs a command whose arguments contain no spaces.
    async fn run(&self, line: &str) -> anyhow::Result<CommandOutput> {
        cli::run(&format!("{line} --server {}", self.cluster.servers()).split(' ').collect::<Vec<_>>()).await
    }

    async fn store(&self, batch: Bytes) -> anyhow::Result<()> {
        let leader = self.cluster.leader_of(&self.client, "t", 0).await?;
        let id = wire::topic_id(&self.client, "t").await?;
        wire::store(&self.cluster.node(leader)?.address, &id, 0, batch).await.map(drop)
    }

    async fn publish(&self, records: impl Iterator<Item = Record>) -> anyhow::Result<()> {
        let producer = self.client.producer("t").compression(Compression::None).build().await?;
        for record in records {
            drop(producer.send(record).await?);
        }
        Ok(producer.close().await?)
    }
}

fn golden(name: &str) -> anyhow::Result<Bytes> {
    let text =
        std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("golden/batches/{name}.hex")))?;
    let digits = text.replace('\n', "");
    (0..digits.len()).step_by(2).map(|at| Ok(u8::from_str_radix(&digits[at..at + 2], 16)?)).collect()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn every_codec_is_read_and_an_undecodable_batch_is_never_passed() -> anyhow::Result<()> {
    let node = Node::start(&[], TopicOptions::default()).await?;
    for name in ["gzip", "snappy-raw", "snappy-xerial", "zstd-level-22"] {
        node.store(golden(name)?).await?;
    }
    // Plain records that claim to be gzip.
    let mut broken = wire::batch(&["a", "b"]).to_vec();
    broken[22] = Compression::Gzip.codec();
    let crc = crc32c::crc32c(&broken[21..]);
    broken[17..21].copy_from_slice(&crc.to_be_bytes());
    node.store(broken.into()).await?;
    node.store(wire::batch(&["after"])).await?;

    let events = (0..1200).map(|n| format!("event number {} of a longer run ", n % 300).repeat(3));
    let events: Vec<_> = events.collect();
    for (command, printed) in [("sub t", 1200), ("sub t --group g", 1200), ("sub t --group g", 0)] {
        let ran = node.run(&format!("{command} -o json")).await?;
        ensure!(ran.code == Some(1), "exit code is not 1: {command}: {}", ran.stderr);
        ensure!(ran.stderr.contains("stops at offset 1200"), "no \"stops at offset 1200\": {command}: {}", ran.stderr);
        let values: Vec<_> = ran.json_lines()?.iter().map(|record| record["value"].clone()).collect();
        ensure!(values == events[..printed], "{command} printed {} records", values.len());
    }
    let ran = node.run("sub t --group g --max-deliveries 1 -n 1").await?.success()?;
    assert_eq!(ran.stdout, "after\n");
    let letters = node.run("dlq show t.dlq").await?.success()?.stdout;
    ensure!(letters.contains("offset 1200 of t/0"), "no \"offset 1200 of t/0\" in: {letters}");
    ensure!(letters.contains("cannot be decoded"), "no \"cannot be decoded\" in: {letters}");
    node.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn tens_of_thousands_of_delayed_records_block_nothing_and_arrive_once() -> anyhow::Result<()> {
    let node = Node::start(&[], TopicOptions::default()).await?;
    let delay = |number: u64| match number % 4 {
        0 | 1 => Some(Duration::from_secs(3600)),
        2 => Some(Duration::from_millis(2000 + number * 7919 % 3000)),
        _ => None,
    };
    let record = |number: u64| {
        let record = Record::new(number.to_string());
        delay(number).into_iter().fold(record, Record::deliver_after)
    };
    node.publish((0..40_000).map(record)).await?;
    let mut delivered = BTreeSet::new();
    for count in [7_000, 7_000, 6_000] {
        for line in node.run(&format!("sub t --group g -n {count}")).await?.success()?.stdout.lines() {
            let number: u64 = line.parse()?;
            ensure!(number % 4 >= 2, "{number} came early");
            ensure!(delivered.insert(number), "{number} came twice");
        }
    }
    assert_eq!(delivered.len(), 20_000);
    node.publish([Record::new("last")].into_iter()).await?;
    assert_eq!(node.run("sub t --group g -n 1").await?.success()?.stdout, "last\n");
    let described = node.run("group describe g -o json").await?.success()?.json()?;
    assert_eq!(described["lag"], 0);
    assert_eq!(described["delayed"], 20_000);
    assert_eq!(described["partitions"][0]["committed"], 0);
    node.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_loses_nothing_that_was_gone_before_it_added_a_pattern() -> anyhow::Result<()> {
    let node = Node::start(&[], TopicOptions::default()).await?;
    for line in [
        "pub t first",
        "sub t --group g --until end",
        "topic create u.old --replicas 1",
        "pub u.old gone kept",
        "topic trim u.old --partition 0 --before 1",
    ] {
        node.run(line).await?.success()?;
    }
    assert_eq!(node.run("sub u.* --group g --until end").await?.success()?.stdout, "kept\n");

    // Only what goes after a rename into the pattern is lost.
    for (name, trimmed_later, code, stdout) in [("a", 1, 0, "second\nthird\n"), ("b", 2, 1, "third\n")] {
        for line in [
            format!("topic create {name} --replicas 1"),
            format!("pub {name} first second third"),
            format!("topic trim {name} --partition 0 --before 1"),
            format!("topic rename {name} u.{name}"),
            format!("topic trim u.{name} --partition 0 --before {trimmed_later}"),
        ] {
            node.run(&line).await?.success()?;
        }
        let ran = node.run("sub u.* --group g --until end").await?;
        assert_eq!((ran.code, ran.stdout.as_str()), (Some(code), stdout), "{ran:?}");
    }

    // The group had its pattern when this topic appeared.
    for line in ["topic create u.new --replicas 1", "pub u.new lost kept", "topic trim u.new --partition 0 --before 1"]
    {
        node.run(line).await?.success()?;
    }
    let ran = node.run("sub u.* --group g --until end").await?;
    assert_eq!((ran.code, ran.stdout.as_str()), (Some(1), "kept\n"), "{ran:?}");
    node.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_queues_run_fails_only_for_a_loss_during_it() -> anyhow::Result<()> {
    let node = Node::start(&[("retention.check_interval_ms", "100")], TopicOptions::default()).await?;
    node.run("pub t lost --deliver-after 1h").await?.success()?;
    let wait_for_drops = async |records: u64| {
        for name in ["strict", "lenient"] {
            eventually(Duration::from_secs(60), "the queue has a worker, and has counted its loss", || async {
                let described = node.client.queue(name).describe().await?;
                ensure!(!described.workers.is_empty(), "{name} has no worker");
                ensure!(described.partitions.iter().any(|it| it.dropped == records), "{described:?}");
                Ok(())
            })
            .await?;
        }
        anyhow::Ok(())
    };
    let losing = async {
        wait_for_drops(0).await?;
        node.run("topic trim t --partition 0 --before 1").await?.success()?;
        wait_for_drops(1).await?;
        node.run("pub t kept").await?.success().map(drop)
    };

    let strict = node.run("sub t --group strict --queue -n 1");
    let lenient = node.run("sub t --group lenient --queue -n 1 --skip-removed");
    let (strict, lenient, ()) = tokio::try_join!(strict, lenient, losing)?;
    assert_eq!((strict.code, strict.stdout.as_str()), (Some(1), "kept\n"), "{strict:?}");
    ensure!(strict.stderr.contains("--skip-removed"), "{strict:?}");
    lenient.success()?;

    node.run("pub t later").await?.success()?;
    node.run("sub t --group strict --queue -n 1").await?.success()?;
    node.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_run_with_an_end_fails_once_after_a_loss_and_why_remembers_it() -> anyhow::Result<()> {
    let node = Node::start(&[], TopicOptions::default()).await?;
    node.publish(["done", "lost"].into_iter().map(Record::new)).await?;
    for group in ["strict", "lenient"] {
        node.run(&format!("sub t --group {group} --until 1")).await?.success()?;
    }
    node.publish(["kept"].into_iter().map(Record::new)).await?;
    node.run("topic trim t --partition 0 --before 2").await?.success()?;

    let ran = node.run("sub t --group strict --until end").await?;
    assert_eq!((ran.code, ran.stdout.as_str()), (Some(1), "kept\n"), "{ran:?}");
    ensure!(ran.stderr.contains("--skip-removed"), "{ran:?}");
    node.run("sub t --group strict --until end").await?.success()?;
    node.run("sub t --group lenient --until end --skip-removed").await?.success()?;

    for (offset, want) in [(0, "done"), (1, "removed")] {
        let report = node.client.admin().why("t", 0, offset).group("strict").run().await?;
        assert_eq!(report.groups[0].state.as_str(), want, "{report:?}");
    }
    node.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn describe_and_sub_tell_which_unread_records_retention_removed() -> anyhow::Result<()> {
    let settings = [("log.segment_bytes", "1MiB"), ("retention.check_interval_ms", "200")];
    let node =
        Node::start(&settings, TopicOptions { retention_bytes: Retention::Limit(2 << 20), ..TopicOptions::default() })
            .await?;
    node.publish(["first", "second"].into_iter().map(Record::new)).await?;
    node.run("sub t --group g -n 1").await?.success()?;
    node.publish((0..6000).map(|_| Record::new(vec![b'x'; 16 << 10]))).await?;
    eventually(LIMIT, "retention removes records", || async {
        ensure!(partition_state(&node.client, "t", 0).await?.log_start > 1, "not yet");
        Ok(())
    })
    .await?;

    let ran = node.run("group describe g -o json").await?.success()?;
    let partition = &ran.json()?["partitions"][0];
    let start = partition["log_start"].as_u64().context("no log start")?;
    assert_eq!(partition["removed"], json!({"records": start - 1, "first_offset": 1, "last_offset": start - 1}));
    assert_eq!(partition["lag"], 6002 - start);
    ensure!(
        ran.stderr.contains(&format!("removed {} unfinished records of t/0, at offsets 1 to", start - 1)),
        "{ran:?}"
    );

    let ran = node.run("sub t --group g -n 1 --skip-removed -o json").await?.success()?;
    let offset = ran.json()?["offset"].as_u64().context("no offset")?;
    let warnings = ran.stderr.lines().map(serde_json::from_str).collect::<Result<Vec<serde_json::Value>, _>>()?;
    let removed: u64 = warnings.iter().filter_map(|warning| warning["removed"]["records"].as_u64()).sum();
    assert_eq!(removed, offset - 1, "{}", ran.stderr);
    node.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn a_running_command_keeps_its_record_through_a_rebalance_up_to_the_limit() -> anyhow::Result<()> {
    let node = Node::start(&[], TopicOptions { partitions: 2, ..TopicOptions::default() }).await?;
    node.publish([Record::new("slow").partition(1)].into_iter()).await?;
    let servers = node.cluster.servers();
    let run = async |group: &str, limit: &str, seconds: u64| {
        let directory = tempfile::tempdir()?;
        let began = directory.path().join("began");
        let second = directory.path().join("second");
        // The first command runs for `seconds`, unless the second member gets the record.
        let steps = 10 * seconds;
        let slow = format!("touch {began:?}; for _ in $(seq {steps}); do test -e {second:?} && break; sleep 0.1; done");
        let member = |command: &str| {
            let sub = ["sub", "t", "--server", &servers, "--group", group, "--rebalance-timeout", limit];
            cli::command(&sub).args(["-n", "1", "--exec", command]).spawn()
        };
        let mut first = member(&slow)?;
        eventually(LIMIT, "the first command starts", || async { began.metadata().context("not yet") }).await?;
        let mut other = member(&format!("touch {second:?}"))?;
        let exited = tokio::time::timeout(LIMIT, async {
            tokio::select! { status = first.wait() => status, status = other.wait() => status }
        });
        ensure!(exited.await??.success());
        anyhow::Ok(second.exists())
    };
    // Both commands would outlast the revoke timeout of 10 s.
    let (patient, impatient) = tokio::try_join!(run("patient", "1m", 13), run("impatient", "500ms", 60))?;
    assert_eq!((patient, impatient), (false, true), "whether the second member got the record");
    node.cluster.finish().await
}
