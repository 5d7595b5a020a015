//! Delays that outlast a topic's retention or a record's TTL succeed, and are reported.

use std::time::Duration;

use busbar_client::{Record, TopicOptions};

use crate::{
    fake::Cluster,
    groups::{joined, next},
    logged::Logged,
};

const HOUR: Duration = Duration::from_secs(3600);

#[tokio::test(start_paused = true)]
async fn delays_of_records_and_nacks_are_compared_with_the_retention() {
    for (retention_ms, expected) in [(Some(2 * 3_600_000), 1), (None, 0)] {
        let cluster = Cluster::start(1);
        let client = cluster.client().await;
        client.ensure_topic("t", TopicOptions { retention_ms, ..TopicOptions::default() }).await.unwrap();

        let producer = client.producer("t").build().await.unwrap();
        let late = Record::new("late").deliver_after(3 * HOUR);
        assert_eq!(producer.is_delayed_beyond_retention(&late), retention_ms.is_some());
        for record in [Record::new("a"), Record::new("b"), Record::new("in time").deliver_after(HOUR), late] {
            producer.send(record).await.unwrap().await.unwrap();
        }
        assert_eq!(producer.stats().delayed_beyond_retention, expected);

        for builder in [client.group("g"), client.group("q").queue()] {
            let mut consumer = joined(builder.topics(["t"])).await;
            next(&mut consumer).await.nack(HOUR).unwrap();
            next(&mut consumer).await.nack(3 * HOUR).unwrap();
            assert_eq!(consumer.stats().delayed_beyond_retention, expected);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn records_that_expire_before_they_are_due_warn_without_flooding_the_log() {
    let (logged, _guard) = Logged::capture();
    let (_cluster, client) = Cluster::with_topic(1).await;
    let producer = client.producer("t").build().await.unwrap();

    for (ttl, warnings) in [(3 * HOUR, 0), (2 * HOUR, 1), (HOUR, 1)] {
        let record = Record::new("x").deliver_after(2 * HOUR).ttl(ttl);
        assert_eq!(producer.expires_before_due(&record), warnings > 0);

        producer.send(record).await.unwrap().await.unwrap();
        assert_eq!(logged.count("expires before it is due"), warnings);
    }
}
