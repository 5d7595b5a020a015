//! Tests of a record whose key expires: where a producer refuses it, and what reads report.

use std::time::Duration;

use busbar_client::{Cleanup, Client, Record, SendError, TopicOptions, keys::KeyEvent};

use crate::{fake::Cluster, soon};

const LIFETIME: Duration = Duration::from_secs(10);

async fn start(key_index: bool, cleanup: Cleanup) -> (Cluster, Client) {
    let cluster = Cluster::start(1);
    let client = cluster.client().await;
    let options = TopicOptions { key_index, cleanup, ..TopicOptions::default() };
    client.admin().create_topic("t", options).await.expect("a new topic");
    (cluster, client)
}

fn session() -> Record {
    Record::new("alice").key("s-1")
}

#[tokio::test(start_paused = true)]
async fn a_producer_refuses_an_expiry_unless_the_topic_has_the_index_and_compaction() {
    for (key_index, cleanup) in [(false, Cleanup::Delete), (false, Cleanup::Compact), (true, Cleanup::Delete)] {
        let (_cluster, client) = start(key_index, cleanup).await;
        let producer = client.producer("t").build().await.expect("a producer");
        let by_header = session().header("busbar-key-expires-at", "7000000000000");
        for record in [session().key_expires_after(LIFETIME), by_header] {
            let refused = soon("the send ends", producer.send(record)).await.err();
            assert_eq!(refused, Some(SendError::NoKeyExpiry { topic: "t".to_owned() }));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_read_reports_the_expiry_and_a_watch_learns_of_the_end() {
    let (cluster, client) = start(true, Cleanup::Compact).await;
    // Otherwise the fake broker ends a key only when a call meets it.
    cluster.start_timeouts();
    let keys = client.keys("t");
    soon("the put ends", keys.publish_if([session().key_expires_after(LIFETIME)], [])).await.expect("it is stored");
    let found = soon("the get ends", keys.get("s-1")).await.expect("no error").expect("the key is present");
    let lifetime_ms = found.key_expires_at_ms().expect("it has an expiry") - found.timestamp_ms();
    assert!((9_000..11_000).contains(&lifetime_ms), "{lifetime_ms}");

    let mut watch = keys.watch("s-");
    while !matches!(soon("an event", watch.next()).await.expect("no error"), KeyEvent::Delete(_)) {}
    assert!(soon("the get ends", keys.get("s-1")).await.expect("no error").is_none());
}

#[tokio::test(start_paused = true)]
async fn a_timer_is_refused_if_its_key_expires_before_it_is_due() {
    let (_cluster, client) = start(true, Cleanup::Compact).await;
    let keys = client.keys("t");
    let schedule = |delay: Duration| keys.schedule("s-1", "remind", delay).key_expires_after(LIFETIME).into_future();
    let error = soon("the call ends", schedule(2 * LIFETIME)).await.expect_err("the timer would never be delivered");
    assert!(error.to_string().contains("its key expires before it is due"), "{error}");
    soon("the call ends", schedule(LIFETIME / 2)).await.expect("it is stored");
}
