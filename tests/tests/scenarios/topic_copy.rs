//! `busbar topic copy`, `topic analyze` and `topic offsets`, which share one node.

use std::time::{Duration, SystemTime};

use anyhow::Context as _;
use busbar_client::{Cleanup, Client, Compression, ConsumedRecord, Record, TopicOptions, v1};
use busbar_tests::{
    cli::Busbar,
    process::ProcessCluster,
    topic,
    wait::{eventually, within},
};
use busbar_views::{
    copy::{self, Copied, CopyOptions, Topics},
    reporter::{Reporter, Step},
    stored::{Bound, Part},
};
use rustix::process::Signal;
use serde_json::{Value, json};

const LIMIT: Duration = Duration::from_secs(90);
const HOUR_MS: i64 = 3_600_000;

struct Node {
    cluster: ProcessCluster,
    client: Client,
    busbar: Busbar,
}

impl Node {
    async fn start() -> anyhow::Result<Self> {
        let cluster = ProcessCluster::start(1).await?;
        Ok(Self { client: cluster.client().await?, busbar: Busbar::new(cluster.servers()), cluster })
    }

    async fn json(&self, line: &str) -> anyhow::Result<Value> {
        self.busbar.run(&words(&format!("{line} -o json"))).await?.success()?.json()
    }

    async fn error(&self, line: &str) -> anyhow::Result<String> {
        let output = self.busbar.run(&words(line)).await?;
        assert_ne!(output.code, Some(0), "{output:?}");
        Ok(output.stderr)
    }

    async fn publish(&self, name: &str, records: impl IntoIterator<Item = Record>) -> anyhow::Result<()> {
        let producer = self.client.producer(name).build().await?;
        for record in records {
            drop(producer.send(record).await?);
        }
        producer.flush().await?;
        Ok(())
    }

    /// The topic's records, by partition and offset.
    async fn read(&self, name: &str) -> anyhow::Result<Vec<ConsumedRecord>> {
        within(LIMIT, "the topic is read", async {
            let mut consumer = self.client.consumer(name).build().await?;
            let mut backlog = consumer.backlog().await?;
            let mut records = Vec::new();
            while let Some(record) = backlog.next().await? {
                records.push(record);
            }
            records.sort_by_key(|record| (record.partition(), record.offset()));
            Ok(records)
        })
        .await
    }

    async fn commit(&self, group: &str, name: &str, offset: u64) -> anyhow::Result<()> {
        let admin = self.client.admin();
        let topic_id = admin.describe_topic(name).await?.id;
        admin.create_group(group).await?;
        Ok(admin
            .reset_group(group, vec![v1::reset_group_request::Entry { topic_id, partition: 0, offset }], false)
            .await?)
    }

    async fn committed(&self, group: &str, name: &str) -> anyhow::Result<u64> {
        let states = self.client.admin().describe_group(group).await?.partitions;
        let state = states.into_iter().find(|state| state.topic == name && state.partition == 0);
        Ok(state.and_then(|state| state.committed).context("no offset")?.offset)
    }
}

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn numbered(number: i64) -> Record {
    Record::new(number.to_string())
}

/// All that a copy has in common with its original.
fn contents(records: &[ConsumedRecord]) -> Vec<String> {
    let content = |record: &ConsumedRecord| {
        let headers: Vec<_> = record.nullable_headers().filter(|(name, _)| *name != "busbar-shadow-origin").collect();
        let value = (!record.is_null()).then(|| record.value());
        format!("{:?}", (record.partition(), record.timestamp_ms(), record.key(), value, headers))
    };
    records.iter().map(content).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn topics_are_copied_and_analyzed() -> anyhow::Result<()> {
    let node = Node::start().await?;
    tokio::try_join!(
        Box::pin(a_group_keeps_its_place_in_a_trimmed_topic(&node)),
        Box::pin(only_committed_records_are_copied(&node)),
        Box::pin(a_wrong_timestamp_ends_nothing(&node)),
        Box::pin(a_killed_copy_doubles_nothing(&node)),
        Box::pin(a_copy_without_its_journal_gets_its_settings(&node)),
        Box::pin(a_foreign_record_keeps_the_copy_unfinished(&node)),
        Box::pin(a_limit_on_bytes_deletes_no_copy(&node)),
        Box::pin(removed_records_fail_the_copy(&node)),
        Box::pin(an_arrival_before_the_end_keeps_the_copy_open(&node)),
        Box::pin(a_trim_during_the_copy_deletes_no_key(&node)),
        Box::pin(keys_that_expire_during_the_copy_expire_in_the_target(&node)),
        Box::pin(a_pattern_reads_a_renamed_topic_once(&node)),
        Box::pin(hot_partitions_and_keys_are_found(&node)),
    )?;
    node.cluster.finish().await
}

async fn a_group_keeps_its_place_in_a_trimmed_topic(node: &Node) -> anyhow::Result<()> {
    node.json("topic create trimmed --replicas 1").await?;
    node.publish("trimmed", (0..100).map(numbered)).await?;
    node.commit("billing", "trimmed", 50).await?;
    node.json("topic trim trimmed --before 30").await?;

    assert_eq!(node.json("topic copy trimmed renamed --group billing").await?["records"], 70);
    let next = node.committed("billing", "renamed").await?;
    assert_eq!(node.read("renamed").await?[next as usize].value(), "50");
    assert_eq!(node.committed("billing", "trimmed").await?, 50);
    assert_eq!(node.read("trimmed").await?.len(), 70);

    // A finished copy is only compared, and a group that has gone on there stays where it is.
    let topic_id = node.client.admin().describe_topic("renamed").await?.id;
    let further = v1::reset_group_request::Entry { topic_id, partition: 0, offset: 60 };
    node.client.admin().reset_group("billing", vec![further], false).await?;
    assert_eq!(node.json("topic copy trimmed renamed --group billing").await?["copied"], 0);
    assert_eq!(node.committed("billing", "renamed").await?, 60);
    assert!(node.error("topic copy renamed trimmed").await?.contains("trimmed exists"));
    assert!(node.error("topic copy trimmed trimmed").await?.contains("the same topic"));
    Ok(())
}

async fn only_committed_records_are_copied(node: &Node) -> anyhow::Result<()> {
    node.json("topic create ledger --replicas 1").await?;
    let mut producer = node.client.transactional_producer().build().await?;
    for value in ["first", "aborted", "second"] {
        let mut transaction = producer.begin().await?;
        transaction.send("ledger", Record::new(value)).await?.await?;
        if value == "aborted" { transaction.abort().await } else { transaction.try_commit().await? }
    }
    let committed = node.read("ledger").await?;
    node.commit("audit", "ledger", committed[1].offset()).await?;
    let mut open = producer.begin().await?;
    open.send("ledger", Record::new("open")).await?.await?;

    let error = node.error("topic copy ledger ledger2 --group audit").await?;
    assert!(error.contains("stays open for another run: a transaction holds records back"), "{error}");
    open.abort().await;
    assert_eq!(node.json("topic copy ledger ledger2 --group audit").await?["finished"], true);
    assert_eq!(committed.len(), 2);
    assert_eq!(contents(&node.read("ledger2").await?), contents(&committed));
    assert_eq!(node.committed("audit", "ledger2").await?, 1);
    Ok(())
}

async fn a_wrong_timestamp_ends_nothing(node: &Node) -> anyhow::Result<()> {
    let now_ms = SystemTime::UNIX_EPOCH.elapsed()?.as_millis() as i64;
    let time_of = |number: i64| if number == 10 || number >= 100 { now_ms } else { now_ms - 2 * HOUR_MS + number };
    node.json("topic create clocks --replicas 1").await?;
    node.publish("clocks", (0..105).map(|number| numbered(number).timestamp_ms(time_of(number)))).await?;

    assert_eq!(node.json("topic copy clocks earlier --until 1h --keep-open").await?["records"], 99);
    assert!(node.error("topic copy clocks earlier").await?.contains("--until 1h"));
    let output = node.busbar.run(&words("topic copy clocks earlier --until 1h")).await?.success()?;
    assert!(output.stderr.contains("left out 1 record "), "{output:?}");
    assert_eq!(node.json("topic copy clocks later --from 1h").await?["records"], 6);

    let found = node.json("topic offsets clocks --at 1h").await?;
    assert_eq!(found["partitions"], json!([{"partition": 0, "offset": 10, "timestamp": now_ms}]));
    let found = node.json("topic offsets earlier --at 1h").await?;
    assert_eq!(found["partitions"], json!([{"partition": 0, "offset": 99, "timestamp": null}]));
    Ok(())
}

async fn a_killed_copy_doubles_nothing(node: &Node) -> anyhow::Result<()> {
    node.json("topic create large --replicas 1 --partitions 2").await?;
    // Each round takes several batches in each partition, so that the kill comes between them.
    let padded = |number: u32| Record::new(format!("{number:8000}")).partition(number % 2);
    for round in 0..2 {
        node.publish("large", (round * 400..(round + 1) * 400).map(padded)).await?;
        let mut copy = node.busbar.start(&words("topic copy large large2 --keep-open"))?;
        copy.wait_for_stderr("copying").await?;
        within(LIMIT, "more is copied", async {
            while topic::stored(&node.client, "large2").await? <= u64::from(round * 400) {}
            Ok(())
        })
        .await?;
        copy.signal(Signal::KILL)?;
        copy.wait().await?;
    }

    assert_eq!(node.json("topic copy large large2").await?["records"], 800);
    let originals = node.read("large").await?;
    let copies = node.read("large2").await?;
    assert!(originals.iter().map(ConsumedRecord::value).eq(copies.iter().map(ConsumedRecord::value)));
    assert!(node.client.admin().describe_topic("large2.from.large").await.is_err());
    let deleted = node.client.admin().restores().list_deleted().await?;
    assert!(deleted.iter().all(|topic| topic.name != "large2.from.large"), "the journal is in the trash: {deleted:?}");
    Ok(())
}

/// Sets up the state after a kill between the last two steps.
async fn a_copy_without_its_journal_gets_its_settings(node: &Node) -> anyhow::Result<()> {
    node.json("topic create grown --replicas 1 --retention 7d").await?;
    node.publish("grown", [Record::new("copied")]).await?;
    node.json("topic copy grown grown2 --keep-open").await?;
    node.client.admin().delete_topic("grown2.from.grown").await?;
    node.publish("grown", [Record::new("later")]).await?;

    let error = node.error("topic copy grown grown2").await?;
    assert!(error.contains("finished the copy to grown2, which lacks 1 newer record"), "{error}");
    assert_eq!(node.json("topic describe grown2").await?["retention_ms"], 7 * 24 * 3_600_000);
    Ok(())
}

async fn a_foreign_record_keeps_the_copy_unfinished(node: &Node) -> anyhow::Result<()> {
    node.json("topic create brief --replicas 1 --retention 7d").await?;
    node.publish("brief", (0..3).map(numbered)).await?;
    node.json("topic copy brief brief2 --keep-open").await?;
    node.publish("brief2", [numbered(9)]).await?;

    let error = node.error("topic copy brief brief2").await?;
    assert!(error.contains("1 unexpected"), "{error}");
    assert_eq!(node.json("topic describe brief2").await?["retention_ms"], Value::Null);
    Ok(())
}

async fn a_limit_on_bytes_deletes_no_copy(node: &Node) -> anyhow::Result<()> {
    const LIMIT_BYTES: u64 = 1 << 20;
    let long = |number: u32| Record::new(format!("{number:8000}"));
    for (name, compression) in [("packed", Compression::Zstd), ("plain", Compression::None)] {
        node.json(&format!("topic create {name} --replicas 1 --retention-bytes {LIMIT_BYTES}")).await?;
        let producer = node.client.producer(name).compression(compression).build().await?;
        for number in 0..200 {
            drop(producer.send(long(number)).await?);
        }
        producer.flush().await?;
        assert_eq!(node.json(&format!("topic copy {name} {name}2")).await?["records"], 200);
    }

    assert_eq!(node.json("topic describe packed2").await?["retention_bytes"], LIMIT_BYTES);
    let raised = node.json("topic describe plain2").await?["retention_bytes"].as_u64();
    assert!(raised > Some(200 * 8000), "{raised:?}");
    Ok(())
}

async fn removed_records_fail_the_copy(node: &Node) -> anyhow::Result<()> {
    node.json("topic create hasty --replicas 1").await?;
    node.json("topic copy hasty hasty2 --keep-open").await?;
    node.publish("hasty", (0..5).map(numbered)).await?;
    node.json("topic trim hasty --before 5").await?;
    assert!(node.error("topic copy hasty hasty2 --keep-open").await?.contains("hasty2 lacks 5 records"));

    // The run that finishes the copy knows of the loss too.
    node.publish("hasty", [numbered(5)]).await?;
    let output = node.busbar.run(&words("topic copy hasty hasty2")).await?;
    assert_eq!(output.code, Some(1), "{output:?}");
    assert!(output.stderr.contains("hasty2 lacks 5 records"), "{output:?}");
    assert_eq!(node.read("hasty2").await?.len(), 1);
    assert!(node.error("topic copy hasty hasty2").await?.contains("hasty2 lacks 5 records"));

    assert!(node.error("topic copy hasty hasty3 --from 2").await?.contains("hasty3 lacks 3 records"));
    assert_eq!(node.json("topic copy hasty hasty4 --from 5").await?["removed"], 0);
    Ok(())
}

/// Runs a command after the records are copied, and before they are compared.
struct Meanwhile<'a>(&'a Node, &'a str);

impl Reporter for Meanwhile<'_> {
    fn note(&self, _: &str) {}

    fn step(&self, label: &str, _: u64) -> Box<dyn Step> {
        if label == "comparing partitions" {
            let command = async { self.0.busbar.run(&words(self.1)).await?.success() };
            tokio::task::block_in_place(|| tokio::runtime::Handle::current().block_on(command)).expect("the command");
        }
        Box::new(Unseen)
    }
}

struct Unseen;

impl Step for Unseen {
    fn set(&self, _: u64, _: u64) {}

    fn set_message(&self, _: &str) {}
}

async fn copy_beside(node: &Node, from: &str, to: &str, until: Bound, command: &str) -> anyhow::Result<Copied> {
    let reporter = Meanwhile(node, command);
    let topics = Topics { source: node.client.clone(), from, target: node.client.clone(), to, reporter: &reporter };
    let options = CopyOptions { part: Part { until, ..Part::default() }, ..CopyOptions::default() };
    Box::pin(copy::run(&topics, &options)).await
}

async fn an_arrival_before_the_end_keeps_the_copy_open(node: &Node) -> anyhow::Result<()> {
    node.json("topic create busy --replicas 1").await?;
    node.publish("busy", [numbered(0).timestamp_ms(1)]).await?;
    for (to, offset, time_ms, is_reached) in [
        ("busy1", Some(1), None, true),
        ("busy2", Some(100), None, false),
        ("busy3", None, Some(2), true),
        ("busy4", None, Some(i64::MAX), false),
    ] {
        let until = Bound { offset, time_ms, ..Bound::default() };
        let copied = copy_beside(node, "busy", to, until, "pub busy late").await;
        let error = copied.err().map(|error| error.to_string());
        let names_arrivals = error.as_ref().map(|error| error.contains("arrived during the copy"));
        assert_eq!(names_arrivals, (!is_reached).then_some(true), "{to}: {error:?}");
    }
    Ok(())
}

async fn a_trim_during_the_copy_deletes_no_key(node: &Node) -> anyhow::Result<()> {
    let options = TopicOptions { partitions: 1, replicas: 1, cleanup: Cleanup::Both, ..TopicOptions::default() };
    node.client.admin().create_topic("aging", options).await?;
    node.publish("aging", [numbered(0).key("a"), numbered(1).key("b")]).await?;
    let copied = copy_beside(node, "aging", "aging2", Bound::default(), "topic trim aging --before 1").await?;
    assert_eq!(copied.records, 2);
    Ok(())
}

async fn keys_that_expire_during_the_copy_expire_in_the_target(node: &Node) -> anyhow::Result<()> {
    let options = TopicOptions { partitions: 1, replicas: 1, ..TopicOptions::store() };
    node.client.admin().create_topic("sessions", options).await?;
    let lasting = numbered(0).key("lasting").key_expires_after(Duration::from_secs(3_600));
    node.publish("sessions", [lasting, numbered(1).key("brief").key_expires_after(Duration::from_secs(2))]).await?;

    // The command ends at the third record, which is the tombstone.
    copy_beside(node, "sessions", "sessions2", Bound::default(), "sub sessions --from earliest --count 3").await?;
    let copies = node.client.keys("sessions2");
    eventually(LIMIT, "the copy expires", || async {
        anyhow::ensure!(copies.get("brief").await?.is_none());
        Ok(())
    })
    .await?;
    assert!(copies.get("lasting").await?.context("the key is absent")?.key_expires_at_ms().is_some());
    Ok(())
}

async fn a_pattern_reads_a_renamed_topic_once(node: &Node) -> anyhow::Result<()> {
    let read = async || {
        let output = node.busbar.run(&words("sub sales.* --group tax --until end")).await?.success()?;
        anyhow::Ok(output.stdout.lines().count())
    };
    node.json("topic create sales.uk --replicas 1").await?;
    node.publish("sales.uk", (0..3).map(numbered)).await?;
    node.json("topic copy sales.uk sales.gb --keep-open").await?;
    assert_eq!(read().await?, 3);

    let error = node.error("topic copy sales.uk sales.gb").await?;
    assert!(error.contains("would get its records twice: tax;"), "{error}");
    node.json("topic copy sales.uk archive.uk").await?;

    node.json("topic copy sales.uk sales.gb --group tax").await?;
    node.publish("sales.gb", [numbered(3)]).await?;
    assert_eq!(read().await?, 1);
    Ok(())
}

async fn hot_partitions_and_keys_are_found(node: &Node) -> anyhow::Result<()> {
    node.json("topic create skewed --replicas 1 --partitions 2").await?;
    let hot = std::iter::repeat_n(Record::new("12345").header("a", "b").key("hot").partition(1), 8);
    let others = [Record::tombstone("cold").partition(0), Record::new(vec![0_u8; 500]).partition(0)];
    node.publish("skewed", hot.chain(others)).await?;

    let analysis = node.json("topic analyze skewed --top 1").await?;
    assert_eq!(analysis["records"], 10);
    assert_eq!(analysis["tombstones"], 1);
    assert_eq!(analysis["without_key"], 1);
    assert_eq!(analysis["partitions"][1]["records"], 8);
    assert_eq!(analysis["keys"], json!([{"key": "hot", "partition": 1, "records": 8, "bytes": 80}]));
    assert_eq!(analysis["sizes"]["p50"], 10);
    assert_eq!(analysis["sizes"]["max"], 500);
    assert_eq!(analysis["sizes"]["largest"], "skewed/0/1");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_compacted_topic_moves_to_another_cluster() -> anyhow::Result<()> {
    let (old, new) = tokio::try_join!(Node::start(), Node::start())?;
    old.json("topic create users --replicas 1 --partitions 3 --cleanup compact --max-batch-bytes 4KiB").await?;
    let records = [
        Record::new("a").key("alice").header("busbar-reply-to", "inbox").null_header("n").partition(0),
        Record::tombstone("bob").partition(0),
        // With the header of its origin, this record exceeds the source's limit.
        Record::new(vec![7_u8; 3_980]).key("carol").partition(2),
    ];
    old.publish("users", records.map(|record| record.timestamp_ms(1_000))).await?;
    old.json("topic config users --set message.timestamp.type=LogAppendTime").await?;
    old.commit("mailer", "users", 1).await?;

    let line = format!("topic copy users users --to-server {} --replicas 1 --group mailer", new.cluster.servers());
    assert_eq!(old.json(&line).await?["records"], 3);
    assert_eq!(contents(&new.read("users").await?), contents(&old.read("users").await?));
    assert_eq!(new.json("topic config users").await?, old.json("topic config users").await?);
    assert_eq!(new.committed("mailer", "users").await?, 1);

    old.cluster.finish().await?;
    new.cluster.finish().await
}
