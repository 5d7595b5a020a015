//! Tests of delayed and expiring records, with member clocks that are correct or an hour off.

use std::time::Duration;

use busbar_client::{Client, DeadLetterPolicy, Expired, MemoryOutbox, Record, TrySendError};
use tokio::time::Instant;

use crate::{
    fake::Cluster,
    groups::{committed, joined, member, next, until, work},
    soon,
};

const HOUR_MS: i64 = 3_600_000;
const SHORT: Duration = Duration::from_millis(400);

async fn client_ahead(cluster: &Cluster, ms: i64) -> Client {
    cluster.builder_ahead(ms).build().await.expect("a client")
}

pub(crate) async fn publish(client: &Client, records: impl IntoIterator<Item = Record>) {
    let producer = client.producer("t").build().await.expect("a producer");
    for record in records {
        drop(producer.send(record).await.expect("accepted"));
    }
    soon("close", producer.close()).await.expect("stored");
}

fn plain(value: &'static str) -> Record {
    Record::new(value)
}

async fn value(consumer: &mut busbar_client::GroupConsumer) -> String {
    let record = next(consumer).await;
    let value = String::from_utf8_lossy(record.value()).into_owned();
    record.ack().expect("the delivery is current");
    value
}

#[tokio::test(start_paused = true)]
async fn a_delayed_record_blocks_no_others_and_survives_a_restart() {
    let (cluster, client) = Cluster::with_topic(1).await;
    let sent = Instant::now();
    let late = SHORT * 2;
    let malformed = plain("c").header("busbar-deliver-at", "soon").header("busbar-expires-at", "-1");
    publish(&client, [plain("a").deliver_after(late), plain("b")]).await;
    // A producer refuses such a record, but a relay stores it.
    let outbox = MemoryOutbox::new();
    outbox.push("t", malformed).expect("room");
    crate::outbox::finish(&client, outbox.clone(), &outbox).await;
    publish(&client, [plain("d").deliver_at(cluster.now())]).await;
    let mut first = joined(member(&client)).await;
    assert_eq!([value(&mut first).await, value(&mut first).await, value(&mut first).await], ["b", "c", "d"]);
    assert!(sent.elapsed() < late, "the others waited for the delayed record");
    assert_eq!(first.stats().malformed, 2);
    soon("close", first.close()).await.expect("committed");
    assert_eq!(committed(&cluster, 0), Some(0));
    let mut second = joined(member(&client)).await;
    assert_eq!(value(&mut second).await, "a");
    assert!(sent.elapsed() >= late, "{:?}", sent.elapsed());
    let stats = second.stats();
    assert_eq!((stats.delivered, stats.redelivered, stats.tried), (1, 0, 0), "{stats:?}");
    soon("commit", second.commit()).await.expect("committed");
    assert_eq!(committed(&cluster, 0), Some(4));
}

#[tokio::test(start_paused = true)]
async fn an_expired_record_is_neither_delivered_nor_redelivered() {
    let (cluster, client) = Cluster::with_topic(1).await;
    publish(&client, [plain("a").ttl(Duration::ZERO), plain("b").ttl(SHORT), plain("c")]).await;
    let mut consumer = joined(member(&client)).await;
    let record = next(&mut consumer).await;
    assert_eq!(record.value().as_ref(), b"b");
    record.nack(SHORT).expect("the delivery is current");
    assert_eq!(value(&mut consumer).await, "c");
    let all_done = async {
        while committed(&cluster, 0) != Some(3) {
            let _ = tokio::time::timeout(Duration::from_millis(20), consumer.next()).await;
        }
    };
    soon("expiry", all_done).await;
    let stats = consumer.stats();
    assert_eq!((stats.delivered, stats.expired_records, stats.expired), (2, 2, 0), "{stats:?}");
    // Without a group, records are delivered as soon as they are stored.
    let mut plain = client.consumer("t").build().await.expect("a consumer");
    let first = soon("next", plain.next()).await.expect("no error").expect("not closed");
    assert_eq!((first.value().as_ref(), first.deliver_at_ms()), (&b"a"[..], None));
    assert!(first.expires_at_ms().is_some_and(|at| at <= first.timestamp_ms() + 1), "{first:?}");
}

#[tokio::test(start_paused = true)]
async fn an_expired_record_can_become_a_dead_letter_that_does_not_expire() {
    let (cluster, client) = Cluster::with_topic(1).await;
    publish(&client, [plain("a").ttl(Duration::ZERO), plain("b")]).await;
    let builder = member(&client).expired(Expired::DeadLetter).dead_letter(DeadLetterPolicy::Default);
    let mut consumer = joined(builder).await;
    assert_eq!(value(&mut consumer).await, "b");
    until("commit", &cluster, |cluster| committed(cluster, 0) == Some(2)).await;
    let stats = consumer.stats();
    assert_eq!((stats.expired_records, stats.dead_lettered), (1, 1), "{stats:?}");
    let builder = client.group("rejected").topics(["t.dlq"]).dead_letter(DeadLetterPolicy::Off);
    let letter = next(&mut joined(builder).await).await;
    assert_eq!((letter.value().as_ref(), letter.expires_at_ms()), (&b"a"[..], None));
    let header = |name: &str| letter.header(name).map(|value| String::from_utf8_lossy(value).into_owned());
    assert_eq!(header("busbar-dlq-reason").as_deref(), Some("it has expired"));
    assert!(header("busbar-dlq-expires-at").is_some());
}

#[tokio::test(start_paused = true)]
async fn a_member_whose_clock_is_an_hour_off_delivers_nothing_early_or_late_and_expires_nothing() {
    for ahead_ms in [HOUR_MS, -HOUR_MS] {
        let (cluster, right) = Cluster::with_topic(1).await;
        let wrong = client_ahead(&cluster, ahead_ms).await;
        let sent = Instant::now();
        let minute = Duration::from_secs(60);
        publish(
            &right,
            [
                plain("late").deliver_after(SHORT),
                plain("lasts").ttl(minute),
                plain("is over").ttl(Duration::from_millis(1)),
                plain("plain"),
            ],
        )
        .await;
        tokio::time::sleep(Duration::from_millis(20)).await;
        let mut consumer = joined(member(&wrong)).await;
        assert_eq!([value(&mut consumer).await, value(&mut consumer).await], ["lasts", "plain"], "{ahead_ms}");
        assert_eq!(value(&mut consumer).await, "late");
        let took = sent.elapsed();
        assert!((SHORT - Duration::from_millis(20)..SHORT * 2).contains(&took), "{ahead_ms}: {took:?}");
        assert_eq!(consumer.stats().expired_records, 1, "{ahead_ms}");
        assert!((consumer.clock_ahead_ms() - ahead_ms).abs() < 100, "{}", consumer.clock_ahead_ms());
    }
}

#[tokio::test(start_paused = true)]
async fn a_member_follows_a_change_of_the_brokers_clock() {
    let (cluster, client) = Cluster::with_topic(1).await;
    publish(&client, [plain("late").deliver_after(Duration::from_secs(1800)), plain("plain")]).await;
    let mut consumer = joined(member(&client)).await;
    assert_eq!(work(&mut consumer, 1).await, [(0, 1)]);
    assert_eq!(consumer.clock_ahead_ms(), 0);
    cluster.edit_all(|state| state.clock_ahead_ms = HOUR_MS);
    assert_eq!(value(&mut consumer).await, "late", "with the next heartbeat");
}

#[tokio::test(start_paused = true)]
async fn a_producer_whose_clock_is_an_hour_off_writes_correct_times() {
    for ahead_ms in [HOUR_MS, -HOUR_MS] {
        let (cluster, right) = Cluster::with_topic(1).await;
        let wrong = client_ahead(&cluster, ahead_ms).await;
        let sent = Instant::now();
        publish(&wrong, [plain("late").deliver_after(SHORT), plain("lasts").ttl(Duration::from_secs(60))]).await;
        let mut consumer = joined(member(&right)).await;
        assert_eq!([value(&mut consumer).await, value(&mut consumer).await], ["lasts", "late"], "{ahead_ms}");
        let took = sent.elapsed();
        assert!((SHORT - Duration::from_millis(20)..SHORT * 2).contains(&took), "{ahead_ms}: {took:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_record_returned_by_a_full_buffer_keeps_its_original_times() {
    let (cluster, client) = Cluster::with_topic(1).await;
    cluster.edit_all(|state| state.held = true);
    let producer = client.producer("t").buffer_bytes(64 << 10).build().await.expect("a producer");
    let record = Record::new(vec![0; 8 << 10]).header("a", "b").deliver_after(SHORT).ttl(2 * SHORT);
    let given_back = loop {
        match producer.try_send(record.clone()) {
            Ok(delivery) => drop(delivery),
            Err(TrySendError::Full(given_back)) => break *given_back,
            Err(error) => panic!("{error}"),
        }
    };
    assert_eq!(given_back, record);
}
