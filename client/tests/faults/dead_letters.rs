//! Dead letters that don't fit, and replays that fail half way or find no origin: no letter is held up or left out for another.

use std::time::Duration;

use busbar_client::{Client, DeadLetterError, DeadLetterFilter, DeadLetterPolicy, Reason, Record};

use crate::{
    fake::{Cluster, PublishFault, numbers},
    groups::{committed, joined, member, next, until},
    soon,
};

const LETTERS: usize = 40;

/// Publishes dead letters of records of partition 0 of a topic for each number.
async fn die(client: &Client, topic: impl Fn(usize) -> &'static str) {
    let producer = client.producer("t.dlq").build().await.expect("a producer");
    for number in 0..LETTERS {
        let (topic, number) = (topic(number), number.to_string());
        let letter = Record::new(number.clone()).key(number.clone()).header("busbar-dlq-group", "billing");
        let letter = letter.header("busbar-dlq-topic", topic).header("busbar-dlq-partition", "0");
        drop(producer.send(letter.header("busbar-dlq-offset", number)).await.expect("taken"));
    }
    soon("close", producer.close()).await.expect("stored");
}

#[tokio::test]
async fn a_replay_into_a_compacted_topic_leaves_no_letter_out() {
    let (cluster, client) = Cluster::with_topic(1).await;
    cluster.create("t.dlq", 1);
    cluster.edit_all(|state| state.topics.get_mut("t").expect("topic t").compacted = true);
    die(&client, |_| "t").await;
    // Batches of such a topic have 16 records. The second one is refused for good.
    let faults = [PublishFault::None, PublishFault::Refuse(Reason::BatchTooLarge)];
    cluster.edit(0, |partition| partition.publish_faults.extend(faults));
    let dead = client.dead_letters("t.dlq");
    let error = soon("the failure", dead.replay(DeadLetterFilter::waiting(), None)).await.expect_err("refused");
    assert!(matches!(&error, DeadLetterError::Undelivered { letter, .. } if letter == "t.dlq/0/16"), "{error}");
    let report = soon("the rest", dead.replay(DeadLetterFilter::waiting(), None)).await.expect("replayed");
    assert_eq!((report.taken_up, report.replayed()), (24, 24));
    assert_eq!(cluster.values(0), numbers(LETTERS));
}

#[tokio::test]
async fn letters_whose_origin_is_gone_or_too_small_do_not_hold_up_the_others() {
    let (cluster, client) = Cluster::with_topic(1).await;
    for topic in ["t.dlq", "small"] {
        cluster.create(topic, 1);
    }
    // Less than a replayed letter takes.
    cluster.edit_all(|state| state.topics.get_mut("small").expect("the topic").max_batch_bytes = 128);
    die(&client, |number| ["gone", "small", "t", "t"][number % 4]).await;
    let dead = client.dead_letters("t.dlq");
    let report = soon("the replay", dead.replay(DeadLetterFilter::waiting(), None)).await.expect("replayed");
    assert_eq!((report.homeless, report.left_out, report.replayed()), (10, 10, 20));
    let kept = numbers(LETTERS).into_iter().enumerate().filter(|(number, _)| number % 4 > 1);
    assert_eq!(cluster.values(0), kept.map(|(_, value)| value).collect::<Vec<_>>());
    // They wait for a topic to go to.
    let to = Some("t".to_owned());
    let report = soon("the rest", dead.replay(DeadLetterFilter::waiting(), to)).await.expect("replayed");
    assert_eq!((report.homeless, report.left_out, report.replayed()), (0, 0, 20));
}

#[tokio::test]
async fn a_record_is_buried_without_what_its_dead_letter_has_no_room_for() {
    let (cluster, client) = Cluster::with_topic(1).await;
    cluster.create("t.dlq", 1);
    cluster.edit_all(|state| state.topics.get_mut("t.dlq").expect("the topic").max_batch_bytes = 4096);
    let producer = client.producer("t").build().await.expect("a producer");
    let record = Record::new("").key(vec![b'k'; 5000]).header("h", vec![b'h'; 5000]);
    soon("delivery", producer.send(record).await.expect("taken")).await.expect("stored");
    let mut consumer = joined(member(&client).dead_letter(DeadLetterPolicy::Default)).await;
    next(&mut consumer).await.reject("no use").expect("it is ours");
    until("commit", &cluster, |cluster| committed(cluster, 0) == Some(1)).await;
    let mut letters = client.dead_letters("t.dlq").read(DeadLetterFilter::waiting()).await.expect("letters");
    let letter = soon("the letter", letters.next()).await.expect("readable").expect("there is one");
    let told = |name: &str| {
        let bytes = letter.header(&format!("busbar-dlq-{name}-bytes")).expect("told");
        String::from_utf8_lossy(bytes).parse::<usize>().expect("a number")
    };
    assert_eq!((letter.key(), letter.header("h"), &*letter.story().reason), (None, None, "no use"));
    assert_eq!((told("value"), told("key")), (0, 5000));
    assert!(told("headers") > 5000 && letter.story().left_out_bytes.is_some(), "it can't be replayed");
}

/// It was tried for ever.
#[tokio::test]
async fn a_record_without_a_key_is_buried_in_a_compacted_topic_and_comes_back_without_one() {
    let (cluster, client) = Cluster::with_topic(1).await;
    cluster.create("t.dlq", 1);
    cluster.edit_all(|state| state.topics.get_mut("t.dlq").expect("the topic").compacted = true);
    let producer = client.producer("t").build().await.expect("a producer");
    let mut consumer = joined(member(&client).dead_letter(DeadLetterPolicy::Default)).await;
    for (offset, value) in [(0, "a"), (1, "b")] {
        soon("delivery", producer.send(value).await.expect("taken")).await.expect("stored");
        next(&mut consumer).await.reject("no use").expect("it is ours");
        until("commit", &cluster, |cluster| committed(cluster, 0) == Some(offset + 1)).await;
    }
    let dead = client.dead_letters("t.dlq");
    let mut letters = dead.read(DeadLetterFilter::waiting()).await.expect("letters");
    for (key, value) in [("t/0/0", "a"), ("t/0/1", "b")] {
        let letter = soon("the letter", letters.next()).await.expect("readable").expect("there is one");
        assert_eq!((&letter.key().expect("a key")[..], &letter.value()[..]), (key.as_bytes(), value.as_bytes()));
    }
    let report = soon("the replay", dead.replay(DeadLetterFilter::waiting(), None)).await.expect("replayed");
    assert_eq!(report.replayed(), 2);
    for value in ["a", "b"] {
        let again = next(&mut consumer).await;
        assert_eq!((again.key(), &again.value()[..]), (None, value.as_bytes()));
        again.ack().expect("it is ours");
    }
}

/// They counted as replayed, and nobody had got them.
#[tokio::test]
async fn letters_of_a_replay_that_was_cut_short_wait_again_when_their_topic_is_gone() {
    let (cluster, client) = Cluster::with_topic(1).await;
    ["t.dlq", "other"].iter().for_each(|topic| cluster.create(topic, 1));
    die(&client, |_| "t").await;
    // How long a node is not believed that does not know a topic.
    let hasty = Client::builder().servers(cluster.servers()).request_timeout(Duration::from_secs(2));
    let hasty = hasty.build().await.expect("a client");
    let dead = hasty.dead_letters("t.dlq");
    cluster.edit(0, |partition| partition.publish_faults.extend([PublishFault::Refuse(Reason::BatchTooLarge)]));
    soon("the failure", dead.replay(DeadLetterFilter::waiting(), None)).await.expect_err("refused");
    cluster.delete();
    let to = Some("other".to_owned());
    let report = soon("the replay", dead.replay(DeadLetterFilter::waiting(), to)).await.expect("replayed");
    assert_eq!((report.taken_up, report.replayed()), (0, LETTERS as u64));
}

/// They counted as replayed, too.
#[tokio::test]
async fn letters_of_a_replay_that_was_cut_short_wait_again_when_their_topic_takes_less() {
    let (cluster, client) = Cluster::with_topic(1).await;
    cluster.create("t.dlq", 1);
    let limit = |bytes| cluster.edit_all(|state| state.topics.get_mut("t").expect("topic t").max_batch_bytes = bytes);
    die(&client, |_| "t").await;
    let dead = client.dead_letters("t.dlq");
    cluster.edit(0, |partition| partition.publish_faults.extend([PublishFault::Refuse(Reason::BatchTooLarge)]));
    soon("the failure", dead.replay(DeadLetterFilter::waiting(), None)).await.expect_err("refused");
    for (bytes, left_out, replayed) in [(100, LETTERS, 0), (1 << 20, 0, LETTERS), (1 << 20, 0, 0)] {
        limit(bytes);
        let report = soon("the replay", dead.replay(DeadLetterFilter::waiting(), None)).await.expect("a report");
        assert_eq!((report.left_out, report.replayed()), (left_out as u64, replayed as u64), "{bytes}");
    }
    assert_eq!(cluster.values(0), numbers(LETTERS));
}
