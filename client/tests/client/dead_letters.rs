//! Tests of oversized dead letters, and of replays that fail halfway or find no target topic. One dead letter never
//! blocks or displaces another.

use std::time::Duration;

use busbar_client::{
    Client, DeadLetterError, DeadLetterFilter, DeadLetterPolicy, GroupReplay, Reason, Record, ReplayReport,
    TopicChanges, TopicId, ops, partition_of_key,
};
use rand::{RngExt as _, SeedableRng as _};

use crate::{
    fake::{Cluster, PublishFault, START_MS, numbers},
    groups::{committed, joined, member, next, until, work},
    soon,
};

const LETTERS: usize = 40;

/// Publishes a dead letter for each number, with partition 0 of `topic(number)` as its origin.
async fn publish_dead_letters(client: &Client, topic: impl Fn(usize) -> &'static str) {
    let producer = client.producer("t.dlq").build().await.expect("a producer");
    for number in 0..LETTERS {
        let topic = topic(number);
        let number = number.to_string();
        let letter = Record::new(number.clone()).key(number.clone()).header("busbar-dlq-group", "billing");
        let letter = letter.header("busbar-dlq-topic", topic).header("busbar-dlq-partition", "0");
        drop(producer.send(letter.header("busbar-dlq-offset", number)).await.expect("accepted"));
    }
    soon("close", producer.close()).await.expect("stored");
}

/// The report of a replay that must have failed for leaving dead letters out.
pub(crate) fn incomplete(result: Result<ReplayReport, DeadLetterError>) -> ReplayReport {
    match result {
        Err(DeadLetterError::Incomplete(report)) => *report,
        other => panic!("not an incomplete replay: {other:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn a_replay_to_the_group_takes_over_what_an_interrupted_one_has_not_published_to_the_topic() {
    let (cluster, client) = Cluster::with_topic(1).await;
    cluster.create("t.dlq", 1);
    cluster.edit_all(|state| state.topics.get_mut("t").expect("topic t").compacted = true);
    publish_dead_letters(&client, |_| "t").await;
    let _member = joined(client.group("billing").topics(["t"])).await;
    // A compacted topic's batches hold 16 records. The second batch is refused permanently.
    let faults = [PublishFault::None, PublishFault::Refuse(Reason::BatchTooLarge)];
    cluster.edit(0, |partition| partition.publish_faults.extend(faults));
    let dead = client.dead_letters("t.dlq");
    soon("the failure", dead.republish(DeadLetterFilter::pending())).await.expect_err("refused");

    for replayed in [24, 0] {
        let report = soon("the replay", dead.replay(DeadLetterFilter::pending(), None)).await.expect("replayed");
        assert_eq!(report.replayed(), replayed);
    }
    assert_eq!(cluster.values(0), numbers(16));
    assert_eq!(cluster.values_by_partition("t.for-group.billing.replay").concat(), numbers(LETTERS)[16..]);
}

#[tokio::test(start_paused = true)]
async fn dead_letters_are_selected_by_their_topic_and_a_deleted_topic_holds_up_no_other() {
    let (cluster, client) = Cluster::with_topic(1).await;
    for topic in ["t.dlq", "u"] {
        cluster.create(topic, 1);
    }
    publish_dead_letters(&client, |number| ["gone", "t", "u", "u"][number % 4]).await;
    let _member = joined(client.group("billing").topics(["t", "u"])).await;
    let dead = client.dead_letters("t.dlq");
    let replay = |filter| soon("the replay", dead.replay(filter, None));

    let report = replay(DeadLetterFilter::pending().of_topic("u")).await.expect("replayed");
    assert_eq!(Vec::from_iter(report.to), [("u.for-group.billing.replay".to_owned(), 20)]);
    let report = replay(DeadLetterFilter::pending()).await.expect("replayed");
    assert_eq!((report.homeless, report.replayed()), (10, 10));
    assert_eq!(incomplete(replay(DeadLetterFilter::pending()).await).homeless, 10);
}

#[tokio::test(start_paused = true)]
async fn the_ends_of_a_dry_run_leave_out_later_dead_letters() {
    let (cluster, client) = Cluster::with_topic(1).await;
    cluster.create("t.dlq", 1);
    publish_dead_letters(&client, |_| "t").await;
    let dead = client.dead_letters("t.dlq");

    let planned = soon("the plan", dead.plan_discard(DeadLetterFilter::pending())).await.expect("a plan");
    publish_dead_letters(&client, |_| "t").await;
    let again = dead.plan_discard(DeadLetterFilter::pending().before(planned.ends));
    assert_eq!(soon("the second plan", again).await.expect("a plan").discarded, LETTERS as u64);

    let planned = soon("the plan", dead.plan_republish(DeadLetterFilter::pending())).await.expect("a plan");
    publish_dead_letters(&client, |_| "t").await;
    let replay = dead.republish(DeadLetterFilter::pending().before(planned.ends));
    assert_eq!(soon("the replay", replay).await.expect("replayed").replayed(), 2 * LETTERS as u64);
}

#[tokio::test(start_paused = true)]
async fn a_replay_into_a_compacted_topic_skips_no_dead_letter() {
    let (cluster, client) = Cluster::with_topic(1).await;
    cluster.create("t.dlq", 1);
    cluster.edit_all(|state| state.topics.get_mut("t").expect("topic t").compacted = true);
    publish_dead_letters(&client, |_| "t").await;
    // A compacted topic's batches hold 16 records. The second batch is refused permanently.
    let faults = [PublishFault::None, PublishFault::Refuse(Reason::BatchTooLarge)];
    cluster.edit(0, |partition| partition.publish_faults.extend(faults));
    let dead = client.dead_letters("t.dlq");
    let error = soon("the failure", dead.republish(DeadLetterFilter::pending())).await.expect_err("refused");
    assert!(matches!(&error, DeadLetterError::Undelivered { letter, .. } if letter == "t.dlq/0/16"), "{error}");
    let report = soon("the rest", dead.republish(DeadLetterFilter::pending())).await.expect("replayed");
    assert_eq!((report.taken_up, report.replayed()), (24, 24));
    assert_eq!(cluster.values(0), numbers(LETTERS));
}

#[tokio::test(start_paused = true)]
async fn an_interrupted_replay_to_a_group_never_loses_its_correction() {
    let (cluster, client) = Cluster::with_topic(1).await;
    cluster.create("t.dlq", 1);
    publish_dead_letters(&client, |_| "t").await;
    let mut consumer = joined(client.group("billing").topics(["t"])).await;
    let dead = client.dead_letters("t.dlq");
    let replay = |offset, options| dead.replay_to_group(DeadLetterFilter::pending().at_offset(offset), options);
    let refuse_next = || {
        cluster.edit_all(|state| {
            let topic = state.topics.get_mut("t.for-group.billing.replay").expect("the replay topic");
            topic.partitions[0].publish_faults.push_back(PublishFault::Refuse(Reason::BatchTooLarge));
        });
    };

    soon("the first replay", replay(0, GroupReplay::default())).await.expect("replayed");
    refuse_next();
    soon("the failure", replay(1, GroupReplay::default())).await.expect_err("refused");
    // The interrupted replay is finished with its own value.
    let report = soon("the next replay", replay(2, GroupReplay::default().value("two"))).await.expect("replayed");
    assert_eq!((report.taken_up, report.replayed()), (1, 2));

    refuse_next();
    soon("the failure", replay(3, GroupReplay::default().value("lost"))).await.expect_err("refused");
    let report = soon("the repetition", replay(3, GroupReplay::default().value("three"))).await.expect("replayed");
    assert_eq!((report.taken_up, report.replayed()), (0, 1));

    for value in ["0", "1", "two", "three"] {
        let record = next(&mut consumer).await;
        assert_eq!(record.value(), value);
        record.finish(Ok(()));
    }
}

#[tokio::test(start_paused = true)]
async fn dead_letters_that_cannot_be_replayed_do_not_block_the_others() {
    let (cluster, client) = Cluster::with_topic(1).await;
    for topic in ["t.dlq", "small"] {
        cluster.create(topic, 1);
    }
    // The limit is smaller than a replayed record.
    cluster.edit_all(|state| state.topics.get_mut("small").expect("the topic").max_batch_bytes = 128);
    publish_dead_letters(&client, |number| ["gone", "small", "t", "t"][number % 4]).await;
    let dead = client.dead_letters("t.dlq");
    let report = incomplete(soon("the replay", dead.republish(DeadLetterFilter::pending())).await);
    assert_eq!((report.homeless, report.left_out, report.replayed()), (10, 10, 20));
    let kept = numbers(LETTERS).into_iter().enumerate().filter(|(number, _)| number % 4 > 1);
    assert_eq!(cluster.values(0), kept.map(|(_, value)| value).collect::<Vec<_>>());
    // The remaining dead letters stay pending until a replay names another topic.
    let to = Some("t".to_owned());
    let report = soon("the rest", dead.replay(DeadLetterFilter::pending(), to)).await.expect("replayed");
    assert_eq!((report.homeless, report.left_out, report.replayed()), (0, 0, 20));
}

#[tokio::test(start_paused = true)]
async fn a_record_waits_until_its_dead_letter_fits_whole() {
    let (cluster, client) = Cluster::with_topic(1).await;
    cluster.create("t.dlq", 1);
    cluster.edit_all(|state| state.topics.get_mut("t.dlq").expect("the topic").max_batch_bytes = 4096);
    let producer = client.producer("t").build().await.expect("a producer");
    // Compression must not make it fit.
    let mut random = rand::rngs::StdRng::seed_from_u64(1);
    let mut noise = || Vec::from_iter((0..5000).map(|_| random.random::<u8>()));
    let value = noise();
    let record = Record::new(value.clone()).key(noise()).header("h", noise());
    soon("delivery", producer.send(record).await.expect("accepted")).await.expect("stored");
    let mut consumer = joined(member(&client).dead_letter(DeadLetterPolicy::Default)).await;
    next(&mut consumer).await.reject("no use").expect("the delivery is current");
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(committed(&cluster, 0).unwrap_or(0), 0);

    let changes = TopicChanges { max_batch_bytes: Some(2 << 20), ..TopicChanges::default() };
    soon("the change", client.admin().alter_topic("t", changes)).await.expect("changed");
    until("commit", &cluster, |cluster| committed(cluster, 0) == Some(1)).await;
    let mut letters = client.dead_letters("t.dlq").read(DeadLetterFilter::pending()).await.expect("letters");
    let letter = soon("the letter", letters.next()).await.expect("readable").expect("there is one");
    assert_eq!(letter.value()[..], value[..]);
    assert_eq!(letter.key().map(|key| key.len()), Some(5000));
    assert_eq!(letter.header("h").map(|header| header.len()), Some(5000));
}

#[tokio::test(start_paused = true)]
async fn oversized_dead_letters_hold_up_no_other() {
    const OVERSIZED: usize = 300;
    let (cluster, client) = Cluster::with_topic(1).await;
    cluster.create("t.dlq", 1);
    cluster.edit_all(|state| state.topics.get_mut("t.dlq").expect("the topic").max_batch_bytes = 1024);
    let producer = client.producer("t").build().await.expect("a producer");
    let mut random = rand::rngs::StdRng::seed_from_u64(1);
    for _ in 0..OVERSIZED {
        let noise = Vec::from_iter((0..2000).map(|_| random.random::<u8>()));
        drop(producer.send(Record::new(noise)).await.expect("accepted"));
    }
    soon("delivery", producer.send("small").await.expect("accepted")).await.expect("stored");

    let mut consumer = joined(member(&client).dead_letter(DeadLetterPolicy::Default)).await;
    for _ in 0..=OVERSIZED {
        next(&mut consumer).await.reject("no use").expect("the delivery is current");
    }
    until("the dead letter", &cluster, |cluster| cluster.values_by_partition("t.dlq").concat() == ["small"]).await;
}

#[tokio::test(start_paused = true)]
async fn a_replay_for_stopped_kafka_workers_is_refused() {
    let (cluster, client) = Cluster::with_topic(1).await;
    cluster.create("t.dlq", 1);
    soon("close", joined(client.group("billing").topics(["t"])).await.close()).await.expect("closed");
    let letter = Record::new("x").header("busbar-dlq-group", "billing").header("busbar-dlq-topic", "t");
    let letter = letter.header("busbar-dlq-partition", "0").header("busbar-dlq-offset", "0");
    let producer = client.producer("t.dlq").build().await.expect("a producer");
    soon("delivery", producer.send_and_wait(letter.header("busbar-dlq-kafka-workers", "true"))).await.expect("stored");

    let dead = client.dead_letters("t.dlq");
    let report = incomplete(soon("the replay", dead.replay(DeadLetterFilter::pending(), None)).await);
    assert!(report.omissions("").concat().contains("Kafka's share consumers"), "{report:?}");
}

#[tokio::test(start_paused = true)]
async fn a_keyless_record_is_dead_lettered_to_a_compacted_topic_and_replayed_keyless() {
    dead_letter_and_replay_keyless(false).await;
}

#[tokio::test(start_paused = true)]
async fn a_keyless_record_is_dead_lettered_to_an_indexed_topic_and_replayed_keyless() {
    dead_letter_and_replay_keyless(true).await;
}

/// Both kinds of topic refuse keyless records, so without a generated key the dead letter would be retried forever.
async fn dead_letter_and_replay_keyless(key_index: bool) {
    let (cluster, client) = Cluster::with_topic(1).await;
    cluster.create("t.dlq", 1);
    cluster.edit_all(|state| {
        let topic = state.topics.get_mut("t.dlq").expect("the topic");
        topic.compacted = !key_index;
        topic.key_index = key_index;
    });
    let producer = client.producer("t").build().await.expect("a producer");
    let mut consumer = joined(member(&client).dead_letter(DeadLetterPolicy::Default)).await;
    for (offset, value) in [(0, "a"), (1, "b")] {
        soon("delivery", producer.send(value).await.expect("accepted")).await.expect("stored");
        next(&mut consumer).await.reject("no use").expect("the delivery is current");
        until("commit", &cluster, |cluster| committed(cluster, 0) == Some(offset + 1)).await;
    }
    let dead = client.dead_letters("t.dlq");
    let mut letters = dead.read(DeadLetterFilter::pending()).await.expect("letters");
    for (key, value) in [("t/0/0", "a"), ("t/0/1", "b")] {
        let letter = soon("the letter", letters.next()).await.expect("readable").expect("there is one");
        assert_eq!((&letter.key().expect("a key")[..], &letter.value()[..]), (key.as_bytes(), value.as_bytes()));
    }
    let report = soon("the replay", dead.republish(DeadLetterFilter::pending())).await.expect("replayed");
    assert_eq!(report.replayed(), 2);
    for value in ["a", "b"] {
        let again = next(&mut consumer).await;
        assert_eq!((again.key(), &again.value()[..]), (None, value.as_bytes()));
        again.ack().expect("the delivery is current");
    }
}

/// The dead letters must not count as replayed, because no consumer received them.
#[tokio::test(start_paused = true)]
async fn an_interrupted_replay_is_pending_again_when_its_topic_is_deleted() {
    let (cluster, client) = Cluster::with_topic(1).await;
    ["t.dlq", "other"].iter().for_each(|topic| cluster.create(topic, 1));
    publish_dead_letters(&client, |_| "t").await;
    // The request timeout is also the grace period for an unknown topic.
    let hasty = cluster.builder().request_timeout(Duration::from_secs(2));
    let hasty = hasty.build().await.expect("a client");
    let dead = hasty.dead_letters("t.dlq");
    cluster.edit(0, |partition| partition.publish_faults.extend([PublishFault::Refuse(Reason::BatchTooLarge)]));
    soon("the failure", dead.republish(DeadLetterFilter::pending())).await.expect_err("refused");
    cluster.delete();
    let to = Some("other".to_owned());
    let report = soon("the replay", dead.replay(DeadLetterFilter::pending(), to)).await.expect("replayed");
    assert_eq!((report.taken_up, report.replayed()), (0, LETTERS as u64));
}

/// These must not count as replayed either.
#[tokio::test(start_paused = true)]
async fn an_interrupted_replay_is_pending_again_when_its_topics_limit_shrinks() {
    let (cluster, client) = Cluster::with_topic(1).await;
    cluster.create("t.dlq", 1);
    let limit = |bytes| cluster.edit_all(|state| state.topics.get_mut("t").expect("topic t").max_batch_bytes = bytes);
    publish_dead_letters(&client, |_| "t").await;
    let dead = client.dead_letters("t.dlq");
    cluster.edit(0, |partition| partition.publish_faults.extend([PublishFault::Refuse(Reason::BatchTooLarge)]));
    soon("the failure", dead.republish(DeadLetterFilter::pending())).await.expect_err("refused");
    for (bytes, left_out, replayed) in [(100, LETTERS, 0), (1 << 20, 0, LETTERS), (1 << 20, 0, 0)] {
        limit(bytes);
        let result = soon("the replay", dead.republish(DeadLetterFilter::pending())).await;
        let report = if left_out > 0 { incomplete(result) } else { result.expect("replayed") };
        assert_eq!((report.left_out, report.replayed()), (left_out as u64, replayed as u64), "{bytes}");
    }
    assert_eq!(cluster.values(0), numbers(LETTERS));
}

#[tokio::test(start_paused = true)]
async fn dead_letters_return_to_a_topic_with_a_key_index_by_key() {
    let (cluster, client) = Cluster::with_topic(2).await;
    cluster.create("t.dlq", 1);
    cluster.edit_all(|state| state.topics.get_mut("t").expect("topic t").key_index = true);
    publish_dead_letters(&client, |_| "t").await;

    let dead = client.dead_letters("t.dlq");
    soon("the replay", dead.republish(DeadLetterFilter::pending())).await.expect("replayed");
    let mut want = vec![Vec::new(); 2];
    for key in (0..LETTERS).map(|number| number.to_string()) {
        want[partition_of_key(key.as_bytes(), 2) as usize].push(key.clone());
    }
    assert_eq!(cluster.values_by_partition("t"), want);
}

/// Appends the metadata of a dead letter from partition 0 of `topic`.
fn given_up(record: Record, topic: &'static str, id: Option<TopicId>, offset: u64) -> Record {
    let mut letter = record.header("busbar-dlq-group", "billing").header("busbar-dlq-topic", topic);
    if let Some(id) = id {
        letter = letter.header("busbar-dlq-topic-id", id.to_string());
    }
    letter.header("busbar-dlq-partition", "0").header("busbar-dlq-offset", offset.to_string())
}

async fn store_letters(client: &Client, letters: impl IntoIterator<Item = Record>) {
    let producer = client.producer("t.dlq").build().await.expect("a producer");
    for letter in letters {
        soon("delivery", producer.send_and_wait(letter)).await.expect("stored");
    }
}

const EARLIER: TopicId = TopicId::from_bytes([0xee; 16]);

#[tokio::test(start_paused = true)]
async fn a_dead_letter_reaches_a_topic_with_another_id_only_if_that_was_restored_from_its_own() {
    let (cluster, client) = Cluster::with_topic(1).await;
    cluster.create("t.dlq", 1);
    // An older client has given up a dead letter, so the id in the record's own headers is not that of its topic.
    let nested = given_up(given_up(Record::new("by name"), "u", Some(EARLIER), 0), "t", None, 0);
    store_letters(&client, [given_up(Record::new("by id"), "former", Some(EARLIER), 0), nested]).await;
    let dead = client.dead_letters("t.dlq");

    let report = soon("the replay", dead.republish(DeadLetterFilter::pending())).await.expect("replayed");
    assert_eq!((report.replayed(), report.homeless), (1, 1));

    let mut ancestor = ops::TopicAncestor::default();
    ancestor.topic_id = EARLIER.as_bytes().to_vec().into();
    cluster.edit_all(|state| state.ancestors.push(ancestor));
    soon("the replay", dead.republish(DeadLetterFilter::pending().of_topic("t"))).await.expect("replayed");
    assert_eq!(cluster.values(0), ["by name", "by id"]);
}

#[tokio::test(start_paused = true)]
async fn a_value_that_compaction_has_removed_is_not_replayed_but_a_tombstone_is() {
    let (cluster, client) = Cluster::with_topic(1).await;
    cluster.create("t.dlq", 1);
    cluster.fill(0, 3, 1);
    cluster.edit(0, |partition| partition.log.compacted.extend([0, 1]));
    cluster.edit_all(|state| state.topics.get_mut("t").expect("topic t").compacted = true);
    let letters = [(Record::new("deleted since").key("a"), 0), (Record::tombstone("b"), 1)];
    store_letters(&client, letters.map(|(record, offset)| given_up(record, "t", None, offset))).await;

    let dead = client.dead_letters("t.dlq");
    for (offset, want) in [(0, (0, 1)), (1, (1, 0))] {
        let plan = dead.plan_republish(DeadLetterFilter::pending().at_offset(offset));
        let report = soon("the plan", plan).await.expect("a plan");
        assert_eq!((report.replayed(), report.superseded), want, "{offset}");
    }
}

/// Makes "t" compacted, and gives it a record for each key. Returns their dead letters, which are not stored yet.
fn give_up_keys(cluster: &Cluster, keys: &[&str]) -> Vec<Record> {
    cluster.edit_all(|state| state.topics.get_mut("t").expect("topic t").compacted = true);
    let mut letters = Vec::new();
    for (offset, key) in (0..).zip(keys) {
        cluster.edit(0, |partition| partition.log.append_keyed(key, "old"));
        let letter = given_up(Record::new("old").key((*key).to_owned()), "t", None, offset);
        letters.push(letter.header("busbar-dlq-timestamp", (START_MS - 1).to_string()));
    }
    letters
}

#[tokio::test(start_paused = true)]
async fn a_later_record_that_arrives_during_a_republish_stays_the_value_of_its_key() {
    let (cluster, client) = Cluster::with_topic(1).await;
    let report = overtaken_republish(&cluster, &client).await.expect("replayed");

    assert_eq!((report.replayed(), report.superseded), (1, 1));
    assert_eq!(cluster.values(0), ["old", "old", "new", "new", "old", "new"]);
    assert!(report.warnings.concat().contains("t/0/2 arrived during the replay"), "{report:?}");
}

#[tokio::test(start_paused = true)]
async fn a_replay_fails_if_it_cannot_put_a_record_back_and_the_next_one_does_that() {
    let (cluster, client) = Cluster::with_topic(1).await;
    let faults = [PublishFault::None, PublishFault::Refuse(Reason::BatchTooLarge)];
    cluster.edit(0, |partition| partition.publish_faults.extend(faults));
    let error = overtaken_republish(&cluster, &client).await.expect_err("the copy is refused");
    assert!(matches!(&error, DeadLetterError::Overwritten { records, .. } if records == &["t/0/2"]), "{error:?}");

    let dead = client.dead_letters("t.dlq");
    for _ in 0..2 {
        let report = soon("the replay", dead.republish(DeadLetterFilter::pending())).await.expect("replayed");
        assert_eq!(report.replayed(), 0);
        assert_eq!(cluster.values(0), ["old", "old", "new", "new", "old", "new"]);
    }
}

/// Republishes the keys "a" and "b", which both get a new value just before "a" is published.
async fn overtaken_republish(cluster: &Cluster, client: &Client) -> Result<ReplayReport, DeadLetterError> {
    cluster.create("t.dlq", 2);
    // Each partition's dead letters get a journal entry of their own.
    let letters = (0..).zip(give_up_keys(cluster, &["a", "b"]));
    store_letters(client, letters.map(|(partition, letter)| letter.partition(partition))).await;

    let has_entry =
        || cluster.edit_all(|state| state.topics.get("t.dlq.replays").is_some_and(|it| it.partitions[0].log.end() > 0));
    let overtake = async {
        while !has_entry() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        for key in ["a", "b"] {
            cluster.edit(0, |partition| partition.log.append_keyed(key, "new"));
        }
    };
    let dead = client.dead_letters("t.dlq");
    let both = async { tokio::join!(dead.republish(DeadLetterFilter::pending()), overtake) };
    soon("the replay", both).await.0
}

#[tokio::test(start_paused = true)]
async fn a_waiting_replay_is_dropped_if_its_key_was_compacted_away_or_has_a_record_in_a_new_partition() {
    let (cluster, client) = Cluster::with_topic(1).await;
    cluster.create("t.dlq", 1);
    let moved = numbers(100).into_iter().find(|key| partition_of_key(key.as_bytes(), 2) == 1).expect("a key");
    let letters = give_up_keys(&cluster, &["deleted", moved.as_str(), "kept"]);
    store_letters(&client, letters).await;
    let mut consumer = joined(client.group("billing").topics(["t"])).await;
    work(&mut consumer, 3).await;
    soon("close", consumer.close()).await.expect("closed");
    let dead = client.dead_letters("t.dlq");
    let report = soon("the replay", dead.replay(DeadLetterFilter::pending(), None)).await.expect("replayed");
    assert_eq!(report.replayed(), 3);

    cluster.edit(0, |partition| {
        partition.log.append_keyed("deleted", "");
        partition.log.compacted.extend([0, 3]);
    });
    cluster.grow("t", 2);
    cluster.edit(1, |partition| partition.log.append_keyed(&moved, "new"));

    let mut consumer = joined(client.group("billing").topics(["t"])).await;
    let mut record = next(&mut consumer).await;
    while !record.is_replay() {
        record.ack().expect("the delivery is current");
        record = next(&mut consumer).await;
    }
    assert_eq!(record.key().expect("a key"), "kept");
}
