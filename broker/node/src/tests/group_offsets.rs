//! Where a group starts, and how long it keeps its offsets.

use busbar_broker::{
    service::groups::{admin::ResetOffsets, kafka::offsets},
    telemetry::exposition::Exposition,
};
use busbar_machine::{
    catalog::Growth,
    group::{
        self, Edit, PartitionKey, TopicInfo, TopicView,
        kafka::{Change, Committer, Identity, KafkaCommand, OffsetEntry, OffsetMetadata},
    },
};

use super::*;

/// A node with one shard, and [`TOPIC`] with one record.
async fn start_with(configure: fn(&mut Config)) -> Node {
    let disk = TestDisk { configure, ..TestDisk::new(Arc::new(MemoryState::default())) };
    let node = start(&disk, ANY_PORTS, None).await;
    let broker: &Broker = node.broker();
    create(broker, TOPIC).await;
    publish(&[broker], TOPIC, b"first").await;

    eventually("the shard exists", async || broker.kafka_groups.find_coordinator(&CONTEXT, "g").await.ok()).await;
    let is_raised = || broker.shards().first().is_some_and(|shard| shard.read().limits().has_level_14);
    until("the shard has its level", is_raised).await;
    node
}

fn entry(partition: u32, offset: u64, metadata: Option<OffsetMetadata>) -> OffsetEntry {
    let key = PartitionKey { topic: TOPIC, partition: PartitionId::new(partition) };
    OffsetEntry { key, offset: Some(Offset::new(offset)), metadata }
}

/// Commits as a Kafka client without a member does.
async fn commit_at(broker: &Broker, group: &str, now_ms: i64, entries: Vec<OffsetEntry>) {
    let topic = TopicInfo { id: TOPIC, name: TOPIC.to_string().parse().unwrap(), partitions: 1 };
    let catalog_version = broker.catalog().read(|catalog| catalog.version());
    let topics = Some(TopicView { catalog_version, known: vec![topic], gone: Vec::new() });
    let committer = Committer { identity: Identity::default(), generation: -1, has_epoch: false };
    let change = Change::Commit { committer, entries };
    let command = KafkaCommand { group: group.parse().unwrap(), now_ms, topics, change };

    let outcome = broker.shards()[0].propose(&group::Command::Kafka(Box::new(command))).await.unwrap();
    assert!(matches!(outcome, group::Outcome::Kafka(Ok(_))), "{outcome:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_kafka_group_has_offset_0_in_a_partition_as_soon_as_that_exists() {
    let node = start_with(|config| config.groups.shards = 1).await;
    let broker = node.broker();
    commit_at(broker, "billing", broker.clock().unix_ms(), vec![entry(0, 1, None)]).await;
    let fetch = async |group: &str| {
        let wanted = vec![(TOPIC.to_string(), vec![(0, ()), (1, ()), (2, ())])];
        let fetched = offsets::fetch(&broker.kafka_groups, &CONTEXT, group, None, Some(wanted), false).await;
        fetched.unwrap().remove(0).1.into_iter().map(|(_, found)| found.unwrap().offset).collect::<Vec<_>>()
    };
    assert_eq!(fetch("billing").await, [1, -1, -1]);

    let grow = async {
        broker
            .topics
            .grow(&CONTEXT, TOPIC.to_string(), Growth { partitions: 2, ..Growth::default() }, Consent::Given)
            .await
            .unwrap();
    };
    // This asks before the shard has learned of the growth, or at least right after.
    let fetch_early = async {
        let has_grown =
            |catalog: &busbar_machine::catalog::Catalog| catalog.set_of(TOPIC, PartitionId::new(1)).is_some();
        assert!(broker.catalog().wait_until(TIMEOUT, has_grown).await);
        fetch("billing").await
    };
    assert_eq!(tokio::join!(grow, fetch_early).1, [1, 0, -1]);

    until("the shard has the growth", || broker.shards()[0].read().topics()[&TOPIC].partitions == 2).await;
    assert_eq!(fetch("billing").await, [1, 0, -1]);
    assert_eq!(fetch("new").await, [-1, -1, -1]);
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reset_stores_a_state_only_where_the_group_can_hold_it() {
    let node = start_with(|config| config.groups.shards = 1).await;
    let broker = node.broker();
    commit_at(broker, "kafka", broker.clock().unix_ms(), vec![entry(0, 1, None)]).await;
    let create = Edit::Create { group: "native".parse().unwrap(), now_ms: broker.clock().unix_ms() };
    let _ = broker.shards()[0].propose(&group::Command::Edit(Box::new(create))).await.unwrap();

    let reset = async |group: &str, state: &'static [u8]| {
        let entries = vec![group::ResetEntry { key: entry(0, 0, None).key, offset: Offset::ZERO }];
        let plain = ResetOffsets::new(group.parse().unwrap(), entries, false);
        broker.group_admin.reset(&CONTEXT, ResetOffsets { states: vec![state.into()], ..plain }, false).await
    };
    let committed = async |group: &str| {
        let mut described = broker.group_admin.describe(&CONTEXT, &group.parse().unwrap(), false).await.unwrap();
        let committed = described.partitions.remove(0).committed.unwrap();
        (committed.offset, committed.state.to_vec())
    };
    // Version 1, in which the 50 records after the one at the offset are finished.
    let fifty_finished: &'static [u8] = &[1, 0, 1, 1, 50, 0];

    reset("native", fifty_finished).await.unwrap();
    assert_eq!(committed("native").await, (0, fifty_finished.to_vec()));
    let refusal = reset("kafka", fifty_finished).await.unwrap_err();
    assert_eq!(refusal.error_code(), Some(busbar_proto::ErrorCode::WouldLoseData));
    assert!(refusal.message.contains("up to 50 finished records"), "{refusal}");
    assert_eq!(committed("kafka").await, (1, Vec::new()));
    assert_eq!(reset("native", &[99]).await.unwrap_err().reason, busbar_proto::Reason::InvalidArgument);
    node.shutdown().await;
}

fn groups(broker: &Broker) -> Vec<String> {
    broker.shards()[0].read().groups().map(|(name, _)| name.to_string()).collect()
}

fn has_metric(broker: &Broker, line: &str) -> bool {
    let mut metrics = Exposition::default();
    broker.monitoring.export(&mut metrics);
    metrics.into_text().unwrap().lines().any(|found| found == line)
}

fn month_ago(broker: &Broker) -> i64 {
    broker.clock().unix_ms() - 30 * 24 * 3_600_000
}

#[tokio::test(flavor = "multi_thread")]
async fn by_default_an_idle_group_goes_only_if_it_has_no_offsets() {
    let node = start_with(|config| config.groups.shards = 1).await;
    let broker = node.broker();
    commit_at(broker, "monthly", month_ago(broker), vec![entry(0, 0, None)]).await;
    for (name, now_ms) in [("new", broker.clock().unix_ms()), ("unused", month_ago(broker))] {
        let create = Edit::Create { group: name.parse().unwrap(), now_ms };
        let _ = broker.shards()[0].propose(&group::Command::Edit(Box::new(create))).await.unwrap();
    }

    until("a group is deleted", || has_metric(broker, "busbar_expired_groups_total 1")).await;
    assert_eq!(groups(broker), ["monthly", "new"]);
    let backlog = format!(r#"busbar_group_unfinished_records{{group="monthly",topic="{TOPIC}"}} 1"#);
    until("the backlog is exported", || has_metric(broker, &backlog)).await;
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_lag_includes_the_partitions_that_a_group_has_not_begun() {
    let node = start_with(|config| config.groups.shards = 1).await;
    let broker = node.broker();
    let growth = Growth { partitions: 2, ..Growth::default() };
    broker.topics.grow(&CONTEXT, TOPIC.to_string(), growth, Consent::Given).await.unwrap();

    // Both have a position only in the empty partition, and the record is in the other.
    let key = PartitionKey { topic: TOPIC, partition: PartitionId::new(1) };
    let create = Edit::Create { group: "native".parse().unwrap(), now_ms: broker.clock().unix_ms() };
    let _ = broker.shards()[0].propose(&group::Command::Edit(Box::new(create))).await.unwrap();
    let entries = vec![group::ResetEntry { key, offset: Offset::ZERO }];
    let reset = ResetOffsets::new("native".parse().unwrap(), entries, false);
    broker.group_admin.reset(&CONTEXT, reset, false).await.unwrap();
    commit_at(broker, "kafka", broker.clock().unix_ms(), vec![entry(1, 0, None)]).await;

    for group in ["native", "kafka"] {
        let described = broker.group_admin.describe(&CONTEXT, &group.parse().unwrap(), false).await.unwrap();
        let first = &described.partitions[0];
        assert_eq!((first.partition, first.committed.as_ref(), first.high_watermark), (0, None, Some(1)), "{group}");
        for metric in ["unfinished_records", "lag_records"] {
            let line = format!(r#"busbar_group_{metric}{{group="{group}",topic="{TOPIC}"}} 1"#);
            until("the lag is exported", || has_metric(broker, &line)).await;
        }
    }
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_groups_loss_is_counted_without_members_and_outlasts_a_commit_or_a_reset() {
    let node = start_with(|config| config.groups.shards = 1).await;
    let broker = node.broker();
    until("the shard has level 15", || broker.shards()[0].read().limits().has_level_15).await;
    publish(&[broker], TOPIC, b"second").await;

    let reset_native = async |offset| {
        let entries = vec![group::ResetEntry { key: entry(0, 0, None).key, offset: Offset::new(offset) }];
        let reset = ResetOffsets::new("native".parse().unwrap(), entries, false);
        broker.group_admin.reset(&CONTEXT, reset, false).await.unwrap();
    };
    let create = Edit::Create { group: "native".parse().unwrap(), now_ms: broker.clock().unix_ms() };
    let _ = broker.shards()[0].propose(&group::Command::Edit(Box::new(create))).await.unwrap();
    reset_native(0).await;
    commit_at(broker, "kafka", broker.clock().unix_ms(), vec![entry(0, 1, None)]).await;
    commit_at(broker, "finished", broker.clock().unix_ms(), vec![entry(0, 2, None)]).await;

    let are_counted = || {
        [("native", 2), ("kafka", 1), ("finished", 0)].into_iter().all(|(group, records)| {
            let line = format!(r#"busbar_group_removed_records_total{{group="{group}",topic="{TOPIC}"}} {records}"#);
            has_metric(broker, &line)
        })
    };
    let name = TOPIC.to_string();
    busbar_broker::service::delete_records(broker, &CONTEXT, (&name, 0), Some(Offset::new(2))).await.unwrap();
    until("the losses are counted", are_counted).await;

    reset_native(2).await;
    let committer = Committer { identity: Identity::default(), generation: -1, has_epoch: false };
    let topics = vec![(name, vec![(0, offsets::KafkaOffset { offset: 2, metadata: OffsetMetadata::default() })])];
    offsets::commit(&broker.kafka_groups, &CONTEXT, "kafka", committer, topics).await.unwrap();
    until("the losses stay counted", are_counted).await;

    let described = broker.group_admin.describe(&CONTEXT, &"kafka".parse().unwrap(), false).await.unwrap();
    let partition = &described.partitions[0];
    assert_eq!(partition.committed.as_ref().unwrap().offset, 2);
    let lost = &partition.loss.as_ref().unwrap().ranges;
    assert_eq!(Vec::from_iter(lost.iter().map(|range| (range.start, range.end))), [(1, 2)]);

    let state = broker.shards()[0].read().clone();
    let decoded = group::GroupShard::decode(&state.encode()).unwrap();
    assert!(decoded.groups().eq(state.groups()), "a checkpoint has the losses");
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stated_retention_of_zero_deletes_no_group() {
    let node = start_with(|config| {
        config.groups.shards = 1;
        config.groups.offsets_retention_ms = Some(Millis::new(0));
    })
    .await;
    let broker = node.broker();
    commit_at(broker, "monthly", month_ago(broker), vec![entry(0, 0, None)]).await;
    let create = Edit::Create { group: "unused".parse().unwrap(), now_ms: month_ago(broker) };
    let _ = broker.shards()[0].propose(&group::Command::Edit(Box::new(create))).await.unwrap();

    // Several rounds of the expiry.
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert_eq!(groups(broker), ["monthly", "unused"]);
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stated_retention_holds_and_counts_the_groups_with_unfinished_records() {
    let node = start_with(|config| {
        config.groups.shards = 1;
        config.groups.offsets_retention_ms = Some(Millis::new(3_600_000));
    })
    .await;
    let broker = node.broker();
    commit_at(broker, "recent", broker.clock().unix_ms(), vec![entry(0, 0, None)]).await;
    commit_at(broker, "finished", month_ago(broker), vec![entry(0, 1, None)]).await;
    until("a group expires", || has_metric(broker, "busbar_expired_groups_total 1")).await;
    commit_at(broker, "behind", month_ago(broker), vec![entry(0, 0, None)]).await;

    until("both expire", || has_metric(broker, "busbar_expired_groups_total 2")).await;
    until("one was behind", || has_metric(broker, "busbar_expired_unfinished_groups_total 1")).await;
    assert_eq!(groups(broker), ["recent"]);
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_nearly_full_table_evicts_abandoned_groups() {
    let node = start_with(|config| config.groups.shards = 1).await;
    let broker = node.broker();
    commit_at(broker, "monthly", month_ago(broker) - 1, vec![entry(0, 0, None)]).await;

    // These take 92 of the table's 120 MiB.
    let metadata = OffsetMetadata { text: "m".repeat(4096), ..OffsetMetadata::default() };
    for run in 10..29 {
        let entries = (0..1_200).map(|partition| entry(partition, 1, Some(metadata.clone()))).collect();
        commit_at(broker, &format!("job-{run}"), month_ago(broker), entries).await;
    }

    until("groups are evicted", || has_metric(broker, "busbar_evicted_groups_total 2")).await;
    let left = groups(broker);
    assert_eq!((left.len(), left[0].as_str(), left[17].as_str()), (18, "job-12", "monthly"));
    node.shutdown().await;
}
