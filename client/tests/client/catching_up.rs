//! Tables, backlogs and lookups under faults, with growing topics, and at their limits. `broker_suite` has the usual cases.

use std::time::Duration;

use busbar_client::{Client, ConsumedRecord, OnLoss, Reason, Record, StartAt, Table, TableError, partition_of_key, v1};
use tokio::time::sleep;

use crate::{fake::Cluster, soon, until};

async fn compacted(partitions: u32) -> (Cluster, Client) {
    let (cluster, client) = Cluster::with_topic(partitions).await;
    cluster.edit_all(|state| state.topics.get_mut("t").expect("topic t").compacted = true);
    (cluster, client)
}

async fn publish(client: &Client, records: impl IntoIterator<Item = Record>) -> anyhow::Result<()> {
    let producer = client.producer("t").build().await?;
    for record in records {
        drop(producer.send(record).await?);
    }
    Ok(producer.close().await?)
}

fn texts(records: &[ConsumedRecord]) -> Vec<String> {
    records.iter().map(|record| String::from_utf8_lossy(record.value()).into_owned()).collect()
}

async fn values(table: &Table) -> anyhow::Result<Vec<String>> {
    soon("the table catches up", table.ready()).await?;
    Ok(texts(&table.snapshot()?))
}

#[tokio::test(start_paused = true)]
async fn the_lag_is_unknown_until_every_partition_responds_and_in_an_outage() -> anyhow::Result<()> {
    let (cluster, client) = Cluster::with_topic(2).await;
    cluster.fill(0, 3, 10);
    cluster.fill(1, 7, 10);

    let consumer = client.consumer("t").build().await?;
    assert_eq!(consumer.lag(), None);
    until("the lag is known", || consumer.lag().is_some()).await;
    assert_eq!(consumer.lag(), Some(100));

    cluster.kill(2);
    until("the lag is unknown", || consumer.lag().is_none()).await;
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_backlog_has_a_new_partition_and_needs_only_the_leaders_of_its_own() -> anyhow::Result<()> {
    let (cluster, client) = Cluster::with_topic(1).await;
    let mut all = client.consumer("t").from(StartAt::Latest).build().await?;
    cluster.grow("t", 2);
    cluster.fill(1, 1, 1);

    let mut backlog = all.backlog().await?;
    assert_eq!(backlog.next().await?.map(|record| record.partition()), Some(1));
    assert!(backlog.next().await?.is_none());

    cluster.lead(1, 0);
    assert!(all.backlog().await.is_err_and(|error| error.is_retryable()));
    let mut first = client.consumer("t").partitions([0]).build().await?;
    assert!(first.backlog().await?.next().await?.is_none());
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_backlog_ends_although_records_keep_arriving() -> anyhow::Result<()> {
    let (cluster, client) = Cluster::with_topic(2).await;
    cluster.fill(0, 1, 1000);
    let mut consumer = client.consumer("t").build().await?;
    let mut backlog = consumer.backlog().await?;

    let mut read = 0;
    while backlog.next().await?.is_some() {
        cluster.fill(0, 1, 2);
        sleep(Duration::from_millis(1)).await;
        read += 1;
        assert!(read < 2000, "the backlog does not end");
    }
    assert!(read >= 1000, "{read}");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_distant_consumer_moves_on_to_the_log_start() -> anyhow::Result<()> {
    for one_way_ms in [50, 150, 400] {
        let cluster = Cluster::distant(Duration::from_millis(one_way_ms));
        cluster.create("t", 1);
        cluster.fill(0, 100, 1);
        cluster.edit(0, |partition| partition.log.start = 97);
        let client = cluster.client().await;

        let mut consumer = client.consumer("t").from(StartAt::Offset(90)).on_loss(OnLoss::Earliest).build().await?;
        assert_eq!(soon("a record", consumer.next()).await?.map(|record| record.offset()), Some(97));
        assert_eq!(consumer.skipped(), 7);

        assert_eq!(texts(&client.consumer("t").last(10).read().await?), ["97", "98", "99"]);
        assert!(client.record("t", 0, 96).await?.is_none());
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn timestamps_decide_between_the_last_records_of_partitions() -> anyhow::Result<()> {
    let (cluster, client) = Cluster::with_topic(2).await;
    for (partition, times) in [(0, [10, 40, 5]), (1, [20, 30, 50])] {
        cluster.edit(partition, |partition| partition.log.append_records(times.map(|time| (time, time.to_string()))));
    }
    assert_eq!(texts(&client.consumer("t").last(4).read().await?), ["30", "40", "5", "50"]);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_table_gives_no_answer_until_it_has_loaded() -> anyhow::Result<()> {
    let (cluster, client) = compacted(2).await;
    publish(&client, (0..999).map(|key| Record::new("price").key(key.to_string()))).await?;
    cluster.lead(1, 0);

    let table = client.table("t").build().await?;
    assert!(table.ready().await.is_err_and(|error| error.is_retryable()));
    assert!(matches!(table.get("1"), Err(TableError::Loading { .. })));

    cluster.lead(1, 1);
    until("the table loads by itself", || table.get("1").is_ok()).await;
    assert_eq!(table.snapshot()?.len(), 999);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_key_that_has_moved_has_its_newest_value_in_any_order_of_partitions() -> anyhow::Result<()> {
    for late in [0, 1] {
        let (cluster, client) = compacted(2).await;
        let mut keys = (0..).map(|number: u32| number.to_string());
        let [set, deleted, cleared] =
            [(); 3].map(|()| keys.find(|key| partition_of_key(key.as_bytes(), 2) == 0).expect("a key of partition 0"));
        let old = [&set, &deleted].map(|key| Record::new("old").key(key.clone()).partition(1).timestamp_ms(1));
        let new = [Record::new("new").key(set.clone()), Record::tombstone(deleted)];
        publish(&client, old.into_iter().chain(new.map(|record| record.partition(0).timestamp_ms(2)))).await?;
        let moved = [Record::tombstone(cleared.clone()).partition(1), Record::new("new").key(cleared)];
        publish(&client, moved.map(|record| record.timestamp_ms(2))).await?;

        cluster.lead(late, 0);
        let table = client.table("t").build().await?;
        sleep(Duration::from_secs(60)).await;
        cluster.lead(late, 1);
        assert_eq!(values(&table).await?, ["new", "new"]);

        // Within a partition the offset decides, and between partitions the timestamp of each one's last record.
        let mut changes = table.changes();
        for (timestamp_ms, want) in [(1, "backdated"), (0, "old")] {
            publish(&client, [Record::new("backdated").key(set.clone()).timestamp_ms(timestamp_ms)]).await?;
            let change = soon("the change", changes.next()).await?.expect("the table runs");
            assert_eq!(change.value(), want);
            assert_eq!(table.get(&set)?.expect("the key has a value").value(), want);
        }
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_table_drops_a_key_whose_tombstone_was_removed_before_it_was_read() -> anyhow::Result<()> {
    for is_trimmed in [false, true] {
        let (cluster, client) = compacted(1).await;
        publish(&client, [Record::new("deleted").key("a")]).await?;
        let table = client.table("t").build().await?;
        assert_eq!(values(&table).await?, ["deleted"]);
        let mut changes = table.changes();

        // Offset 1 stands for the tombstone, which no reader gets.
        cluster.edit(0, |partition| {
            partition.log.append_plain(1);
            if is_trimmed {
                partition.log.start = 2;
            } else {
                partition.log.compacted.extend([0, 1]);
                partition.log.tombstone_horizon =
                    Some(v1::TombstoneHorizon { offset: 2, stamped_ms: 1, retention_ms: 0 });
            }
        });
        until("the key is dropped", || table.get("a").expect("the table answers throughout").is_none()).await;
        assert!(matches!(changes.next().await, Err(TableError::MissedChanges { missed: 1 })));

        publish(&client, [Record::new("later").key("b")]).await?;
        assert_eq!(values(&table).await?, ["later"]);
        assert_eq!(soon("a change", changes.next()).await?.map(|record| record.offset()), Some(2));
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn deleted_keys_free_their_memory() -> anyhow::Result<()> {
    let (_cluster, client) = compacted(2).await;
    let table = client.table("t").build().await?;
    for _ in 0..2 {
        publish(&client, ["a", "b", "a"].map(|key| Record::new("value").key(key))).await?;
        assert_eq!(values(&table).await?.len(), 2);
        assert!(table.used_bytes() > 0);

        publish(&client, ["a", "b"].map(Record::tombstone)).await?;
        until("the tombstones are forgotten", || table.used_bytes() == 0).await;
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_table_of_small_records_fits_in_twice_their_size() -> anyhow::Result<()> {
    const KEYS: usize = 1_000;
    let (_cluster, client) = compacted(2).await;
    publish(&client, (0..KEYS).map(|number| Record::new(format!("{number:0100}")).key(format!("k{number:06}"))))
        .await?;

    let table = client.table("t").memory_bytes(2 * KEYS * 107).build().await?;
    assert_eq!(values(&table).await?, Vec::from_iter((0..KEYS).map(|number| format!("{number:0100}"))));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_table_that_outgrows_its_limit_stops_and_tells_every_caller() -> anyhow::Result<()> {
    let (_cluster, client) = compacted(1).await;
    let table = client.table("t").memory_bytes(15_000).build().await?;
    let large = |key| Record::new(vec![0; 10_000]).key(key);
    publish(&client, ["a"; 10].map(large)).await?;
    assert_eq!(values(&table).await?.len(), 1);

    let mut changes = table.changes();
    publish(&client, ["a", "b"].map(large)).await?;
    let error = table.ready().await.unwrap_err().to_string();
    assert!(error.contains("2 keys take more than 15000 bytes; raise memory_bytes"), "{error}");
    assert!(matches!(table.get("a"), Err(TableError::TooLarge { .. })));
    assert_eq!(table.used_bytes(), 0);

    assert!(changes.next().await?.is_some());
    assert!(matches!(changes.next().await, Err(TableError::TooLarge { .. })));
    assert!(changes.next().await?.is_none());
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_slow_reader_of_changes_learns_how_many_it_has_missed() -> anyhow::Result<()> {
    let (_cluster, client) = compacted(1).await;
    let table = client.table("t").build().await?;
    let mut changes = table.changes();
    publish(&client, (0..20).map(|_| Record::new(vec![0; 1_000_000]).key("a"))).await?;
    table.ready().await?;
    drop(table);

    assert!(matches!(changes.next().await, Err(TableError::MissedChanges { missed: 20 })));
    publish(&client, [Record::new("next").key("a")]).await?;
    assert_eq!(soon("a change", changes.next()).await?.map(|record| record.offset()), Some(20));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_table_needs_a_compacted_topic_and_stops_when_that_is_deleted() -> anyhow::Result<()> {
    let (cluster, client) = compacted(1).await;
    cluster.create("plain", 1);
    let refused = client.table("plain").build().await.unwrap_err().to_string();
    assert!(refused.contains("needs a compacted topic"), "{refused}");

    let table = client.table("t").build().await?;
    table.ready().await?;
    cluster.delete();
    cluster.create("t", 1);
    let error = table.ready().await.unwrap_err().to_string();
    assert!(error.contains(Reason::UnknownTopic.as_str()), "{error}");
    until("the table stops", || matches!(table.get("a"), Err(TableError::Consume(_)))).await;
    Ok(())
}

#[test]
fn a_table_stops_with_its_runtime() -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build()?;
    let table = runtime.block_on(async {
        let (_cluster, client) = compacted(1).await;
        let table = client.table("t").build().await?;
        table.ready().await?;
        anyhow::Ok(table)
    })?;

    drop(runtime);
    assert!(matches!(table.get("a"), Err(TableError::Consume(_))));
    Ok(())
}
