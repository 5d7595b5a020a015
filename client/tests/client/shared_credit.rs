//! The limit on the fetched bytes of all matched topics, and how the topics share it.

use std::{collections::BTreeMap, time::Duration};

use busbar_client::{GroupBuilder, GroupConsumer};
use busbar_proto::batch::{BatchBuilder, BatchOptions, ProducerState};

use crate::{fake::Cluster, groups::next, soon};

const CREDIT_BYTES: usize = 512 << 10;
const VALUE_BYTES: usize = 100_000;
/// How many values fit into the limit, which is twice the credit.
const VALUES_MAX: usize = 2 * CREDIT_BYTES / VALUE_BYTES;
const TOPICS: usize = 40;

/// Topics "t.0" and so on, whose batches have one large value and then a small one.
fn with_backlogs(batches: usize) -> Cluster {
    let cluster = Cluster::start(2);
    for number in 0..TOPICS {
        let topic = format!("t.{number}");
        cluster.create(&topic, 1);
        append(&cluster, &topic, batches);
    }
    cluster
}

fn append(cluster: &Cluster, topic: &str, batches: usize) {
    cluster.edit_all(|state| {
        let log = &mut state.topics.get_mut(topic).expect("the topic exists").partitions[0].log;
        for _ in 0..batches {
            log.append_records([(0, "x".repeat(VALUE_BYTES)), (0, String::new())]);
        }
    });
}

async fn group(cluster: &Cluster) -> GroupBuilder {
    cluster.client().await.group("g").topics(["t.*"]).credit_bytes(CREDIT_BYTES)
}

async fn stall() {
    tokio::time::sleep(Duration::from_secs(3)).await;
}

/// The next offset of each topic.
#[derive(Default)]
struct Progress(BTreeMap<String, u64>);

impl Progress {
    fn note(&mut self, topic: &str, offset: u64) {
        let next = self.0.entry(topic.to_owned()).or_default();
        assert_eq!(offset, *next, "in {topic}");
        *next += 1;
    }

    fn records(&self) -> usize {
        self.0.values().sum::<u64>() as usize
    }

    async fn ack_next(&mut self, member: &mut GroupConsumer) {
        let record = next(member).await;
        self.note(record.topic(), record.offset());
        record.ack().expect("the record is acknowledged");
    }
}

#[tokio::test(start_paused = true)]
async fn a_stalled_reader_holds_at_most_twice_its_credit_and_loses_nothing() {
    let cluster = with_backlogs(3);
    let mut reader = cluster.client().await.multi_consumer(["t.*"]).credit_bytes(CREDIT_BYTES).build().await.unwrap();
    stall().await;

    // Nothing arrives without an await, so these are the records that the reader holds.
    let mut progress = Progress::default();
    while let Some(record) = reader.try_next().unwrap() {
        progress.note(record.topic(), record.offset());
    }
    assert_eq!(progress.records(), 2 * VALUES_MAX);

    while progress.records() < TOPICS * 6 {
        let record = soon("a record", reader.next()).await.unwrap().unwrap();
        progress.note(record.topic(), record.offset());
    }
    assert_eq!(cluster.edit_all(|state| state.access.calls["Subscribe"]), 1, "one node leads all topics");
}

#[tokio::test(start_paused = true)]
async fn a_stalled_member_holds_at_most_twice_its_credit_and_loses_nothing() {
    let cluster = with_backlogs(3);
    let mut member = group(&cluster).await.build().await.unwrap();
    stall().await;

    let mut progress = Progress::default();
    while let Some(record) = member.try_next().unwrap() {
        progress.note(record.topic(), record.offset());
        record.ack().unwrap();
    }
    assert_eq!(progress.records(), 2 * VALUES_MAX);

    while progress.records() < TOPICS * 6 {
        progress.ack_next(&mut member).await;
    }
    assert_eq!(cluster.edit_all(|state| state.access.calls["Subscribe"]), 1, "one node leads all topics");
}

#[tokio::test(start_paused = true)]
async fn busy_topics_take_turns_and_starve_no_quiet_one() {
    let cluster = with_backlogs(10);
    cluster.create("t.quiet", 1);
    let mut member = group(&cluster).await.build().await.unwrap();
    stall().await;

    append(&cluster, "t.quiet", 1);
    let mut progress = Progress::default();
    while progress.0.len() <= TOPICS {
        progress.ack_next(&mut member).await;
    }
    assert!(progress.0.values().all(|&records| records <= 8), "{:?}", progress.0);
}

#[tokio::test(start_paused = true)]
async fn a_busy_topic_among_idle_ones_gets_half_of_the_credit() {
    let cluster = with_backlogs(0);
    append(&cluster, "t.0", 60);
    let mut reader = cluster.client().await.multi_consumer(["t.*"]).build().await.unwrap();
    for _ in 0..3 {
        soon("a record", reader.next()).await.unwrap().unwrap();
    }

    stall().await;
    let sent = cluster.edit_all(|state| state.topics["t.0"].partitions[0].sent_bytes);
    assert!((4 << 20..5 << 20).contains(&sent), "{sent} bytes");
}

#[tokio::test(start_paused = true)]
async fn partitions_that_cannot_deliver_make_room_and_go_on_later() {
    let cluster = with_backlogs(1);
    let builder = group(&cluster).await.window_records(1).lease(Duration::from_secs(60));
    let mut member = builder.build().await.unwrap();

    // Each record that is held fills its partition's window, and the rest of its batch waits.
    let mut progress = Progress::default();
    let mut held = Vec::new();
    while held.len() < TOPICS {
        let record = next(&mut member).await;
        progress.note(record.topic(), record.offset());
        held.push(record);
    }
    assert_eq!(progress.0.len(), TOPICS);

    for record in held {
        record.ack().unwrap();
    }
    while progress.records() < TOPICS * 2 {
        progress.ack_next(&mut member).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_batch_above_the_limit_is_read_alone() {
    let cluster = with_backlogs(1);
    let value = vec![0_u8; 3 * CREDIT_BYTES];
    let mut builder = BatchBuilder::new(BatchOptions { max_bytes: 4 * CREDIT_BYTES, ..BatchOptions::default() });
    builder.push::<&str, &[u8]>(0, None, Some(&value[..]), &[]).unwrap();
    let large = builder.build(ProducerState::NONE);
    cluster.edit_all(|state| state.topics.get_mut("t.0").unwrap().partitions[0].log.push_built(&large));
    let mut member = group(&cluster).await.build().await.unwrap();

    let mut progress = Progress::default();
    while progress.records() <= TOPICS * 2 {
        progress.ack_next(&mut member).await;
    }
    assert_eq!(progress.0["t.0"], 3);
}
