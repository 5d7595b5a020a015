//! A nack's delay that outlasts the topic's retention is shortened, and reported.

use std::time::Duration;

use busbar_client::{Record, Retention, TopicOptions};

use crate::{
    fake::Cluster,
    groups::{joined, next},
};

const HOUR: Duration = Duration::from_secs(3600);

#[tokio::test(start_paused = true)]
async fn delays_of_nacks_are_compared_with_the_retention() {
    for (retention_ms, expected) in [(Retention::Limit(2 * 3_600_000), 1), (Retention::Forever, 0)] {
        let cluster = Cluster::start(1);
        let client = cluster.client().await;
        client.ensure_topic("t", TopicOptions { retention_ms, ..TopicOptions::default() }).await.unwrap();

        let producer = client.producer("t").build().await.unwrap();
        for record in [Record::new("a"), Record::new("b")] {
            producer.send(record).await.unwrap().await.unwrap();
        }

        for builder in [client.group("g"), client.group("q").queue().into()] {
            let mut consumer = joined(builder.topics(["t"])).await;
            next(&mut consumer).await.nack(HOUR).unwrap();
            next(&mut consumer).await.nack(3 * HOUR).unwrap();
            assert_eq!(consumer.stats().delayed_beyond_retention, expected);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_nacked_record_returns_before_the_retention_removes_it() {
    let cluster = Cluster::start(1);
    let client = cluster.client().await;
    let retention = Duration::from_secs(5);
    let options = TopicOptions { retention_ms: Retention::Limit(5_000), ..TopicOptions::default() };
    client.ensure_topic("t", options).await.unwrap();
    let producer = client.producer("t").build().await.unwrap();
    producer.send(Record::new("a")).await.unwrap().await.unwrap();

    let mut consumer = joined(client.group("g").topics(["t"])).await;
    next(&mut consumer).await.nack(HOUR).unwrap();
    let again = tokio::time::timeout(retention, consumer.next()).await.expect("the delay is shortened");
    assert_eq!(again.unwrap().unwrap().attempt(), 2);
}
