//! Tests of one producer for many topics: they share a buffer and a flush, and one topic's trouble stays its own.

use std::time::Duration;

use busbar_client::{Client, DeliveryError, MultiTopicProducer, PublishError, Reason, Record, SendError};
use futures::future::join_all;
use serde_json::json;
use tokio::time::{sleep, timeout};

use crate::{
    fake::{Cluster, PublishFault, numbers, record},
    logged::Logged,
    soon, until, within,
};

const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3600);
const BUFFER_BYTES: usize = 64 << 10;

/// Topics "t", "u" and "v", with one partition each.
async fn three_topics() -> (Cluster, Client) {
    let (cluster, client) = Cluster::with_topic(1).await;
    cluster.create("u", 1);
    cluster.create("v", 1);
    (cluster, client)
}

/// A producer that sends only when it is flushed.
async fn lingering(client: &Client) -> anyhow::Result<MultiTopicProducer> {
    let builder = client.multi_topic_producer().open_topics(1);
    Ok(builder.options(|all| all.linger(HOUR).delivery_timeout(2 * HOUR).buffer_bytes(BUFFER_BYTES)).build().await?)
}

fn values(cluster: &Cluster, topic: &str) -> Vec<String> {
    cluster.values_by_partition(topic).concat()
}

#[tokio::test(start_paused = true)]
async fn all_topics_fill_one_buffer_and_one_flush_empties_it() -> anyhow::Result<()> {
    let (cluster, client) = three_topics().await;
    let producer = lingering(&client).await?;
    let large = || Record::new(vec![b'x'; BUFFER_BYTES * 2 / 5]);
    for topic in ["t", "u"] {
        drop(producer.send(topic, large()).await?);
    }
    assert!(timeout(SECOND, producer.send("v", large())).await.is_err(), "the other topics have filled the buffer");

    soon("the flush", producer.flush()).await?;
    assert_eq!(["t", "u", "v"].map(|topic| values(&cluster, topic).len()), [1, 1, 0]);
    let stats = producer.stats();
    assert_eq!((stats.acknowledged, stats.buffered_bytes), (2, 0));

    drop(producer.send("v", large()).await?);
    soon("the close", producer.close()).await?;
    assert_eq!(values(&cluster, "v").len(), 1);
    assert_eq!(producer.send("t", "late").await.err(), Some(SendError::Closed));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn closing_unused_topics_loses_no_record_and_no_failure() -> anyhow::Result<()> {
    let (cluster, client) = three_topics().await;
    let producer = client.multi_topic_producer().open_topics(1).build().await?;
    cluster.edit(0, |partition| partition.publish_faults.push_back(PublishFault::Refuse(Reason::CorruptBatch)));
    drop(producer.send("t", "refused").await?);
    until("the failure", || producer.stats().failed == 1).await;

    for number in 0..50 {
        for topic in ["u", "v", "t"] {
            drop(producer.send(topic, record(number)).await?);
        }
    }
    let error = soon("the flush", producer.flush()).await.expect_err("a record has failed");
    assert_eq!(error.report().topic(), "t");
    for topic in ["t", "u", "v"] {
        assert_eq!(values(&cluster, topic), numbers(50), "{topic}");
    }

    // A topic that was closed gets a new producer id.
    let before = cluster.edit(0, |partition| partition.log.producers());
    cluster.create("w", 1);
    producer.send_and_wait("w", "evicts the others").await?;
    producer.send_and_wait("t", "again").await?;
    assert_eq!(cluster.edit(0, |partition| partition.log.producers()), before + 1);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_stuck_topic_leaves_buffer_for_the_others() -> anyhow::Result<()> {
    let (cluster, client) = three_topics().await;
    let producer = client.multi_topic_producer().options(|all| all.buffer_bytes(BUFFER_BYTES)).build().await?;
    cluster.lead(0, 0);
    while let Ok(accepted) = timeout(SECOND, producer.send("t", vec![0; 1000])).await {
        drop(accepted?);
    }

    assert!(producer.stats().buffered_bytes <= BUFFER_BYTES as u64 / 2, "{:?}", producer.stats());
    within(SECOND, "another topic", producer.send_and_wait("u", vec![0; 20_000])).await?;
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_topic_is_used_once_it_exists_and_after_it_is_created_again() -> anyhow::Result<()> {
    let cluster = Cluster::start(2);
    let producer = cluster.client().await.multi_topic_producer().build().await?;
    for value in ["first", "second"] {
        let error = producer.send_and_wait("t", "early").await.expect_err("there is no topic");
        assert!(matches!(&error, PublishError::Send(SendError::Topic { topic, .. }) if topic == "t"), "{error}");
        assert_eq!((error.kind(), error.is_retryable()), ("UNKNOWN_TOPIC", false));

        cluster.create("t", 1);
        producer.send_and_wait("t", value).await?;
        assert_eq!(values(&cluster, "t"), [value]);
        cluster.delete();
        sleep(10 * SECOND).await;
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_first_record_waits_through_an_outage_until_its_deadline() -> anyhow::Result<()> {
    let (cluster, client) = three_topics().await;
    let producer = client.multi_topic_producer().build().await?;
    (1..=2).for_each(|node| cluster.kill(node));

    // The callers share one attempt, so all end with the first delivery timeout.
    let sends = join_all((0..5).map(|number| producer.send_and_wait("t", record(number))));
    for sent in within(45 * SECOND, "the errors", sends).await {
        assert!(sent.is_err_and(|error| error.is_retryable()));
    }

    let deadline = cluster.now() + SECOND;
    let late = within(2 * SECOND, "the deadline", producer.send_and_wait("t", record(0).send_before(deadline))).await;
    assert_eq!(late.err().map(|error| error.kind()), Some("DEADLINE_EXCEEDED"));

    let restart = async {
        sleep(5 * SECOND).await;
        (1..=2).for_each(|node| cluster.restart(node));
    };
    let (sent, ()) = tokio::join!(producer.send_and_wait("t", "patient"), restart);
    sent?;
    assert_eq!(values(&cluster, "t"), ["patient"]);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_split_applies_to_its_topic_and_is_flushed() -> anyhow::Result<()> {
    let (cluster, client) = three_topics().await;
    cluster.set_policies([json!({"name": "p", "topics": ["t"], "split": [{"topic": "v", "percent": 100}]})]).await;
    let producer = lingering(&client).await?;
    for topic in ["t", "u"] {
        drop(producer.send(topic, topic).await?);
    }

    soon("the flush", producer.flush()).await?;
    assert_eq!(["t", "u", "v"].map(|topic| values(&cluster, topic).concat()), ["", "u", "t"]);
    assert_eq!(producer.stats().split, 1);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_drop_fails_and_logs_the_records_of_all_topics() -> anyhow::Result<()> {
    let (logged, _guard) = Logged::capture();
    let (_cluster, client) = three_topics().await;
    let producer = lingering(&client).await?;
    let delivery = producer.send("t", "a").await?;
    drop(producer.send("u", "b").await?);

    drop(producer);
    assert_eq!(logged.count("a producer is dropped with records that are not acknowledged"), 1);
    assert!(matches!(delivery.await, Err(DeliveryError::Closed { .. })));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_name_is_refused() {
    let (_cluster, client) = three_topics().await;
    let error = client.multi_topic_producer().options(|all| all.name("relay")).build().await.expect_err("no producer");
    assert!(error.to_string().contains("has no name"), "{error}");
}
