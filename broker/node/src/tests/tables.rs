//! Tests of what a running node does about its tables.

use std::sync::Arc;

use busbar_broker::{
    partition::{PublishBatch, PublishResult},
    service::{Broker, groups::admin::ResetOffsets, queues::settings},
    telemetry::exposition::Exposition,
};
use busbar_env::state::MemoryState;
use busbar_machine::{
    catalog::{Catalog, Command, Entity, EntityChange, Outcome},
    group::{
        self,
        kafka::{Change, ClassicJoin, Client, Identity, KafkaCommand, Protocol},
    },
    transaction,
};
use busbar_proto::{
    GroupName, PartitionId, ProducerId, Sequence,
    batch::{BatchBuilder, BatchOptions, NO_HEADERS, ProducerState},
};
use bytes::Bytes;
use tokio::sync::oneshot;

use super::{ANY_PORTS, CONTEXT, TIMEOUT, TOPIC, TestDisk, create, publish, start, transactions::Writer, until};

fn name(text: &str) -> GroupName {
    text.parse().unwrap()
}

/// Each queue has the default dead-letter topic as a setting, as workers stored it below feature level 10.
async fn use_queues(broker: &Broker) {
    for (number, queue) in (1..).zip(["chosen", "implicit", "running", "tuned"]) {
        broker.queue_admin.create(&CONTEXT, &name(queue)).await.unwrap();
        let texts = [(settings::DEAD_LETTER_TOPIC.to_owned(), Some("{topic}.dlq".to_owned()))].into();
        let change = EntityChange { entity: Entity::Group(queue.to_owned()), number, values: [].into(), texts };
        let _ = broker.catalog().submit(Command::ConfigureEntity(change)).await.unwrap();
    }
    for (queue, key, text) in
        [("chosen", settings::DEAD_LETTER_TOPIC, "{topic}.dlq"), ("tuned", settings::LEASE, "9000")]
    {
        let changes = [(key.to_owned(), Some(text.to_owned()))].into();
        broker.queue_admin.set_settings(&CONTEXT, &name(queue), changes, false).await.unwrap();
    }
    assert_eq!(broker.catalog().read(|catalog| catalog.entity_configs().queues().len()), 4);
    for queue in ["chosen", "implicit", "tuned"].map(name) {
        broker.group_admin.delete(&CONTEXT, &queue, false).await.unwrap();
    }
}

async fn claim_long_ago(broker: &Broker, name: &str) -> ProducerState {
    let claim = Command::ClaimProducer { name: name.to_owned(), instance: 1, renews: None, now_ms: 1 };
    let Ok(Outcome::ProducerClaimed { id, epoch }) = broker.catalog().submit(claim).await else { panic!("refused") };
    ProducerState { id, epoch, sequence: Sequence::new(0) }
}

async fn write(broker: &Broker, producer: ProducerState) {
    // This waits for the partition's leader.
    publish(&[broker], TOPIC, b"first").await;
    let mut builder = BatchBuilder::new(BatchOptions::default());
    builder.push(1_000, None, Some(b"named"), NO_HEADERS).unwrap();
    let batch = PublishBatch {
        batch: builder.build(producer).into(),
        digest: Bytes::new(),
        keys: Bytes::new(),
        scan: None,
        deadline_unix_ms: None,
        blocks_other_partitions: false,
        precondition: None,
        transaction: None,
    };
    let (sender, response) = oneshot::channel::<PublishResult>();
    let respond = Box::new(move |result| drop(sender.send(result)));
    broker.publish.publish(TOPIC, PartitionId::new(0), batch, respond).await;
    response.await.unwrap().unwrap();
}

async fn assert_a_forced_reset_starts_the_expiry(broker: &Broker) {
    let join = ClassicJoin {
        identity: Identity { member_id: "m".to_owned(), instance_id: None },
        client: Client { id: "app".to_owned(), host: String::new() },
        session_timeout_ms: 600_000,
        rebalance_timeout_ms: 600_000,
        protocols: vec![Protocol { name: "range".to_owned(), metadata: Bytes::new() }],
    };
    let change = Change::Join { protocol_type: "consumer".to_owned(), join, is_new: true, gathers: false };
    let command = KafkaCommand { group: name("reset"), now_ms: broker.clock().unix_ms(), topics: None, change };
    let shard = broker.shards().remove(0);
    let _ = shard.propose(&group::Command::Kafka(Box::new(command))).await.unwrap();
    let reset = ResetOffsets::new(name("reset"), Vec::new(), true);
    broker.group_admin.reset(&CONTEXT, reset, false).await.unwrap();
    until("the group has a time", || shard.read().group(&name("reset")).unwrap().idle_since_ms() < i64::MAX).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_frees_what_is_gone_keeps_what_is_used_and_takes_long_ids() {
    let mut disk = TestDisk::new(Arc::new(MemoryState::default()));
    disk.configure = |config| config.groups.shards = 1;
    let node = start(&disk, ANY_PORTS, None).await;
    let broker: &Broker = node.broker();
    create(broker, TOPIC).await;
    Writer::init(&[broker], "short").await;
    use_queues(broker).await;
    let silent = claim_long_ago(broker, "silent").await;
    let writing = claim_long_ago(broker, "writing").await;
    write(broker, writing).await;
    node.shutdown().await;

    let node = start(&disk, ANY_PORTS, None).await;
    let broker: &Broker = node.broker();
    let long = "x".repeat(1_035);
    let mut writer = Writer::init(&[broker], &long).await;
    writer.send(&[broker], TOPIC, 0).await.unwrap();
    writer.end(&[broker], transaction::Outcome::Commit).await;
    assert_a_forced_reset_starts_the_expiry(broker).await;

    let is_swept = |catalog: &Catalog| catalog.entity_configs().queues().keys().eq(["chosen", "running", "tuned"]);
    assert!(broker.catalog().wait_until(TIMEOUT, is_swept).await);
    let used_ms = |id: ProducerId| broker.catalog().read(|catalog| catalog.producers().by_id(id).unwrap().used_ms());
    until("the name's use is recorded", || used_ms(writing.id) > 1).await;
    assert_eq!(used_ms(silent.id), 1);
    let mut metrics = Exposition::default();
    broker.monitoring.export(&mut metrics);
    let text = metrics.into_text().unwrap();
    for line in [
        r#"busbar_table_used{table="producer_names",shard="catalog"} 1"#,
        r#"busbar_table_used{table="groups",shard="0"} 2"#,
        r#"busbar_table_limit{table="groups",shard="0"} 50000"#,
        r#"busbar_table_used{table="partition_producers",shard="partitions"} 2"#,
        r#"busbar_table_limit{table="partition_transactions",shard="partitions"} 2048"#,
    ] {
        assert!(text.lines().any(|found| found == line), "{line} in {text}");
    }
    node.shutdown().await;
}
