//! The key index as a setting, on one node: its creation and its limits, `topic copy`, and timers.

use std::{collections::BTreeSet, time::Duration};

use anyhow::{Context as _, ensure};
use busbar_client::{Client, GroupBuilder, Record, partition_of_key, v1};
use busbar_kafka::messages::{
    CreatePartitionsRequest, CreateTopicsRequest,
    create_partitions::CreatePartitionsTopic,
    create_topics::{CreatableTopic, CreatableTopicConfig},
    produce::{PartitionProduceData, ProduceRequest, TopicProduceData},
};
use busbar_proto::batch::{BatchBuilder, BatchOptions, NO_HEADERS, ProducerState};
use busbar_tests::{
    cli::Busbar,
    http::{HTTP_PORT, Scrape},
    kafka::KafkaClient,
    process::ProcessCluster,
    wait::{eventually, within},
};
use serde_json::Value;

const LIMIT: Duration = Duration::from_secs(60);
const APPLY: &[&str] = &["apply", "-f", "-"];

struct Node {
    cluster: ProcessCluster,
    client: Client,
    busbar: Busbar,
}

impl Node {
    async fn json(&self, line: &str) -> anyhow::Result<Value> {
        let words: Vec<_> = line.split(' ').chain(["-o", "json"]).collect();
        self.busbar.run(&words).await?.success()?.json()
    }

    async fn refuses(&self, line: &str, cause: &str) -> anyhow::Result<()> {
        let output = self.busbar.run(&line.split(' ').collect::<Vec<_>>()).await?;
        ensure!(output.code != Some(0), "{line}: {output:?}");
        ensure!(output.stderr.contains(cause), "{line}: {output:?}");
        Ok(())
    }

    async fn publish(&self, topic: &str, records: impl IntoIterator<Item = Record>) -> anyhow::Result<()> {
        let producer = self.client.producer(topic).build().await?;
        for record in records {
            drop(producer.send(record).await?);
        }
        producer.flush().await?;
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn topics_with_a_key_index_are_created_copied_and_have_timers() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_kafka(1, &[HTTP_PORT, ("groups.shards", "1")]).await?;
    let node = Node { client: cluster.client().await?, busbar: Busbar::new(cluster.servers()), cluster };
    let file = b"defaults: {replicas: 1, retention: 7d}\ntopics: {applied: {key_index: true}}";
    eventually(LIMIT, "the file is applied", || async { node.busbar.run_with_input(APPLY, file).await?.success() })
        .await?;

    tokio::try_join!(
        Box::pin(the_index_is_fixed_and_takes_no_default_retention(&node)),
        Box::pin(kafka_creates_it_and_can_not_grow_it(&node)),
        Box::pin(a_misplaced_key_is_logged(&node)),
        Box::pin(a_copy_moves_each_record_to_its_key(&node)),
        Box::pin(a_copy_names_a_record_without_a_key_and_a_remedy(&node)),
        Box::pin(groups_and_queues_drop_replaced_timers(&node)),
        Box::pin(an_open_copy_delivers_no_cancelled_timer(&node)),
    )?;
    node.cluster.finish().await
}

async fn the_index_is_fixed_and_takes_no_default_retention(node: &Node) -> anyhow::Result<()> {
    for line in ["topic create made --key-index", "topic describe applied"] {
        let topic = node.json(line).await?;
        ensure!(topic["key_index"] == true, "{topic}");
        ensure!(topic["retention_ms"].is_null(), "{topic}");
    }
    let plain = node.json("topic create plain").await?;
    ensure!(plain["key_index"] == false, "{plain}");
    ensure!(plain["retention_ms"].is_u64(), "{plain}");

    for (line, cause) in [
        ("topic create lazy --key-index --durability replicated", "needs durability fsync"),
        ("topic set made --partitions 2", "has a key index and can't grow"),
        ("topic set made --partitions 2", "busbar sub made --until end"),
        ("key get plain k", "busbar topic copy plain TO --key-index"),
        ("topic set plain --key-index", "topic copy"),
        ("topic config made --set busbar.key.index=false", "keeps the key index"),
        ("topic config made --set local.retention.ms=5", "no local retention"),
        ("topic config plain --set busbar.key.index=true", "topic copy"),
    ] {
        node.refuses(line, cause).await?;
    }

    let exported = node.busbar.text(&["export"]).await?;
    ensure!(exported.contains("key_index: true"), "{exported}");
    ensure!(!exported.contains("busbar.key.index"), "{exported}");
    let changed = node.busbar.run_with_input(APPLY, b"topics: {plain: {key_index: true}}").await?;
    ensure!(changed.stderr.contains("`key_index` is fixed"), "{changed:?}");
    Ok(())
}

async fn kafka_creates_it_and_can_not_grow_it(node: &Node) -> anyhow::Result<()> {
    let mut kafka = KafkaClient::connect(node.cluster.node(1)?.kafka_address()?).await?;
    let configs = vec![CreatableTopicConfig { name: "busbar.key.index".into(), value: Some("true".into()) }];
    let topic =
        CreatableTopic { name: "kafka".into(), num_partitions: 1, replication_factor: 1, configs, assignments: vec![] };
    let created = kafka.call(7, CreateTopicsRequest { topics: vec![topic], ..Default::default() }).await?;
    ensure!(node.client.admin().describe_topic("kafka").await?.key_index, "{created:?}");

    let topics = vec![CreatePartitionsTopic { name: "kafka".into(), count: 2, assignments: None }];
    let grown = kafka.call(3, CreatePartitionsRequest { topics, ..Default::default() }).await?;
    ensure!(grown.results[0].error_message.as_ref().is_some_and(|text| text.contains("key index")), "{grown:?}");
    Ok(())
}

async fn a_misplaced_key_is_logged(node: &Node) -> anyhow::Result<()> {
    node.json("topic create hashed --key-index --partitions 2").await?;
    let mut builder = BatchBuilder::new(BatchOptions::default());
    ensure!(builder.push(1_000, Some(&b"k"[..]), Some(&b"v"[..]), NO_HEADERS).is_ok());
    let batch = builder.build(ProducerState::NONE);
    let index = i32::from(partition_of_key(b"k", 2) == 0);

    eventually(LIMIT, "the refusal is logged", || async {
        let partition_data = vec![PartitionProduceData { index, records: Some(batch.clone().into()) }];
        let topic_data = vec![TopicProduceData { name: "hashed".into(), partition_data, ..Default::default() }];
        let mut kafka = KafkaClient::connect(node.cluster.node(1)?.kafka_address()?).await?;
        kafka.call(9, ProduceRequest { acks: -1, timeout_ms: 5_000, topic_data, ..Default::default() }).await?;

        let log = node.cluster.node(1)?.log();
        let line = log.lines().find(|line| line.contains("partitioner=murmur2_random")).context("no warning")?;
        ensure!(["hashed", "client_id", "peer"].iter().all(|word| line.contains(word)), "{line}");
        anyhow::Ok(())
    })
    .await
}

async fn a_copy_moves_each_record_to_its_key(node: &Node) -> anyhow::Result<()> {
    node.json("topic create old --partitions 2 --durability replicated").await?;
    // Each key has an older record in partition 1, and a newer one in partition 0.
    let records = |value: &'static str, partition: u32, from_ms: i64| {
        (0..10).map(move |key| Record::new(value).key(key.to_string()).partition(partition).timestamp_ms(from_ms + key))
    };
    node.publish("old", records("first", 1, 100).chain(records("second", 0, 200))).await?;

    let admin = node.client.admin();
    let topic_id = admin.describe_topic("old").await?.id;
    admin.create_group("reader").await?;
    let finished = v1::reset_group_request::Entry { topic_id, partition: 1, offset: 10 };
    admin.reset_group("reader", vec![finished], false).await?;

    node.json("topic copy old new --key-index --keep-open").await?;
    node.publish("old", records("backdated", 1, 0).take(1)).await?;
    node.refuses("topic copy old new --key-index", "an older record last for 1 key").await?;
    node.publish("old", records("second", 0, 300).take(1)).await?;
    let copied = node.json("topic copy old new --key-index --group reader").await?;
    ensure!(copied["records"] == 22, "{copied}");
    ensure!(copied["finished"] == true, "{copied}");
    for partition in 0..2 {
        let keys = (0..10).filter(|key| partition_of_key(key.to_string().as_bytes(), 2) == partition).count();
        ensure!(copied["groups"][0]["partitions"][partition as usize]["to"] == keys, "{copied}");
    }

    node.json("topic copy new newer").await?;
    let keys = node.client.keys("newer");
    for key in 0..10 {
        ensure!(keys.get(key.to_string()).await?.context("a key is absent")?.value() == "second");
    }
    for (topic, is_warned) in [("newer", true), ("old", false)] {
        let plan = node.json(&format!("topic trim {topic} --before end --dry-run")).await?;
        ensure!(plan["warnings"].to_string().contains("`Truncated`") == is_warned, "{plan}");
    }
    node.refuses("topic copy new old", "exists without a key index").await
}

async fn a_copy_names_a_record_without_a_key_and_a_remedy(node: &Node) -> anyhow::Result<()> {
    node.json("topic create mixed --partitions 1").await?;
    node.publish("mixed", [Record::new("keyless"), Record::new("keyed").key("k")]).await?;
    for cause in ["mixed/0/0", "Delete keyed, and copy with a --from"] {
        node.refuses("topic copy mixed keyed --key-index", cause).await?;
    }

    node.client.admin().delete_topic("keyed").await?;
    let copied = node.json("topic copy mixed keyed --key-index --from 1").await?;
    ensure!(copied["records"] == 1, "{copied}");
    Ok(())
}

async fn groups_and_queues_drop_replaced_timers(node: &Node) -> anyhow::Result<()> {
    // Compaction waits, so only the check can drop a timer.
    node.json("topic create timers --key-index --cleanup compact --set min.compaction.lag.ms=3600000").await?;
    let timer =
        |key: &'static str, value: &'static str| Record::new(value).key(key).deliver_after(Duration::from_millis(500));
    let records = [timer("a", "old"), timer("b", "cancelled"), Record::tombstone("b"), timer("a", "new")];
    node.publish("timers", records.into_iter().chain([timer("c", "last")])).await?;

    let consume = async |builder: GroupBuilder| {
        let mut consumer = builder.build().await?;
        let mut values = BTreeSet::new();
        while values.len() < 3 {
            let record = consumer.next().await?.context("closed")?;
            values.insert(String::from_utf8_lossy(record.value()).into_owned());
            record.ack()?;
        }
        ensure!(values.iter().eq(["", "last", "new"]), "{values:?}");
        Ok(consumer.stats().replaced)
    };
    let group = node.client.group("group").topics(["timers"]);
    ensure!(within(LIMIT, "the group's timers", consume(group)).await? == 2);
    let queue = node.client.group("queue").topics(["timers"]).queue();
    within(LIMIT, "the queue's timers", consume(queue.into())).await?;

    let show = "echo $BUSBAR_KEY=$BUSBAR_TOMBSTONE";
    let shown = node.busbar.text(&["sub", "timers", "--group", "shell", "-n", "3", "--exec", show]).await?;
    ensure!(BTreeSet::from_iter(shown.lines()) == BTreeSet::from(["a=", "b=true", "c="]), "{shown}");

    let metrics = Scrape::of(&[node.cluster.node(1)?.http_address()?.to_owned()]).await?;
    ensure!(metrics.sum("busbar_queue_replaced_timers_total") == 2.0);
    Ok(())
}

async fn an_open_copy_delivers_no_cancelled_timer(node: &Node) -> anyhow::Result<()> {
    node.json("topic create alarms --partitions 1 --key-index --cleanup compact").await?;
    let timer = |key: &'static str| Record::new(key).key(key).deliver_after(Duration::ZERO);
    node.publish("alarms", [timer("cancelled"), Record::tombstone("cancelled"), timer("kept")]).await?;
    node.json("topic copy alarms moved --keep-open").await?;

    let queue = node.client.group("moved-queue").topics(["moved"]).queue().into();
    for builder in [node.client.group("moved-group").topics(["moved"]), queue] {
        let mut consumer = builder.build().await?;
        let first_timer = within(LIMIT, "a timer", async {
            loop {
                let record = consumer.next().await?.context("closed")?;
                let value = record.value().clone();
                record.ack()?;
                if !value.is_empty() {
                    return anyhow::Ok(value);
                }
            }
        });
        ensure!(first_timer.await? == "kept");
        consumer.close().await?;
    }

    node.json("topic copy alarms moved").await?;
    let configs = node.client.admin().topic_configs().describe("moved").await?;
    ensure!(configs.iter().all(|config| config.name != "busbar.timers.enable"));
    Ok(())
}
