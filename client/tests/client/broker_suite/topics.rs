//! Topics, producers and plain consumers.

use std::{fmt, time::Duration};

use anyhow::{Context as _, ensure};
use busbar_client::{
    Client, DeliveryError, Reason, Record, RequestError, Retention, StartAt, TopicChanges, TopicOptions,
    partition_of_key,
};

use super::{LIMIT, next, options, text, topic_with, until};

pub(super) async fn topics_are_checked_and_described(client: &Client, name: &str) -> anyhow::Result<()> {
    let admin = client.admin();
    let limited = TopicOptions { max_batch_bytes: Some(4096), retention_ms: Retention::Limit(3_600_000), ..options(3) };
    let created = admin.create_topic(name, limited).await?;
    for (topic, partitions, reason) in [(name, 1, Reason::TopicExists), ("no spaces", 1, Reason::InvalidName)] {
        let refused = admin.create_topic(topic, options(partitions)).await.err();
        ensure!(refused.as_ref().and_then(|error| error.reason()) == Some(reason), "{refused:?}");
    }
    let described = admin.describe_topic(name).await?;
    let config = described.config.context("no configuration")?;
    ensure!((described.id, described.partitions.len()) == (created.id, 3));
    ensure!((config.max_batch_bytes, config.retention_ms, config.replicas) == (4096, 3_600_000, 1), "{config:?}");
    let cluster = admin.describe_cluster().await?;
    ensure!(matches!(&cluster.nodes[..], [node] if node.answered && node.replicas >= 3), "{:?}", cluster.nodes);
    ensure!(cluster.partitions.iter().filter(|partition| partition.topic == name).count() == 3);
    ensure!(client.producer(name).build().await?.send(vec![0; 5000]).await.is_err(), "it exceeds the batch limit");
    let missing = client.producer("missing").build().await.err();
    ensure!(missing.and_then(|error| error.reason()) == Some(Reason::UnknownTopic));
    Ok(())
}

pub(super) async fn a_new_topic_inherits_nothing(client: &Client, name: &str) -> anyhow::Result<()> {
    let mut ids = Vec::new();
    for value in ["old", "new"] {
        topic_with(client, name, [value]).await?;
        ids.push(client.admin().describe_topic(name).await?.id);
        let mut member = client.group(name).topics([name]).build().await?;
        let record = next(&mut member).await?;
        ensure!((record.offset(), text(&record)) == (0, value.to_owned()), "{record:?}");
        record.ack()?;
        member.close().await?;
        client.admin().delete_topic(name).await?;
    }
    ensure!(ids[0] != ids[1]);
    Ok(())
}

pub(super) async fn records_keep_their_parts(client: &Client, name: &str) -> anyhow::Result<()> {
    client.admin().create_topic(name, options(4)).await?;
    let producer = client.producer(name).build().await?;
    let record = |value: &'static str| Record::new(value).key("ada").header("currency", "EUR");
    let first = producer.send(record("first")).await?.await?;
    ensure!((first.partition, first.offset) == (partition_of_key(b"ada", 4), 0), "{first:?}");
    let from_start = client.consumer(name).from(StartAt::Earliest).build().await?;
    let from_end = client.consumer(name).from(StartAt::Latest).build().await?;
    producer.send(record("second")).await?.await?;
    for (mut consumer, values) in [(from_start, &["first", "second"][..]), (from_end, &["second"])] {
        for value in values {
            let found = consumer.next().await?.context("the consumer has ended")?;
            ensure!(text(&found) == *value, "wrong value: {found:?}");
            ensure!(found.key().is_some_and(|key| key == "ada"), "the key is not \"ada\": {found:?}");
            ensure!(found.header("currency").is_some_and(|currency| currency == "EUR"), "{found:?}");
        }
    }
    Ok(())
}

pub(super) async fn a_named_producer_fences_the_last(client: &Client, name: &str) -> anyhow::Result<()> {
    topic_with(client, name, ["by another"]).await?;
    let old = client.producer(name).name(name).build().await?;
    old.send("in time").await?.await?;
    let new = client.producer(name).name(name).build().await?;
    ensure!(new.last_stored(0).await?.map(|last| last.offset) == Some(1));
    let late = old.send("too late").await?.await;
    ensure!(matches!(late, Err(DeliveryError::Fenced { .. })), "{late:?}");
    Ok(())
}

pub(super) async fn an_id_is_published_once(client: &Client, name: &str) -> anyhow::Result<()> {
    client.admin().create_topic(name, options(1)).await?;
    let calls = [
        ("a", Record::new("1"), (0, false, false)),
        ("a", Record::new("1"), (0, true, false)),
        ("b", Record::new("1"), (1, false, false)),
        ("a", Record::new("2"), (0, true, true)),
        ("a", Record::new("2").key("k"), (2, false, false)),
        ("a", Record::tombstone("k"), (2, true, true)),
    ];
    for (id, record, want) in calls {
        let stored = client.producer(name).build().await?.publish_once(id, record.clone()).await?;
        ensure!((stored.offset, stored.duplicate, stored.differs) == want, "{id}, {record:?}: {stored:?}");
    }

    // Only a list that shares no record key with an earlier call is new.
    let producer = client.producer(name).build().await?;
    for (keys, want) in [("xy", (3, false)), ("yx", (3, true)), ("wxy", (3, true)), ("x", (3, true)), ("jk", (2, true))]
    {
        let records: Vec<Record> = keys.chars().map(|key| Record::new("v").key(key.to_string())).collect();
        let stored = busbar_client::internal::publish_list_once(&producer, b"a", b"a", &records).await?.remove(0)?;
        ensure!((stored.offset, stored.differs) == want, "{keys}: {stored:?}");
    }
    Ok(())
}

pub(super) async fn a_record_that_could_never_be_delivered_is_refused(
    client: &Client,
    name: &str,
) -> anyhow::Result<()> {
    let hour = Duration::from_secs(3600);
    client.admin().create_topic(name, TopicOptions { retention_ms: Retention::Limit(7_200_000), ..options(1) }).await?;
    let producer = client.producer(name).build().await?;
    let mut transactional = client.transactional_producer().build().await?;

    let late = Record::new("x").deliver_after(3 * hour);
    for (record, cause) in [
        (late.clone(), "beyond the topic's retention"),
        (Record::new("x").deliver_after(hour).ttl(hour), "expires before it is due"),
        (Record::new("x").header("busbar-expires-at", "9000000000"), "Unix seconds"),
        (Record::new("x").header("busbar-deliver-at", "1900000000"), "Unix seconds"),
        (Record::new("x").deliver_at(std::time::UNIX_EPOCH + Duration::from_millis(1_900_000_000)), "Unix seconds"),
        (Record::new("x").header("busbar-deliver-at", "3600"), "a delay"),
        (Record::new("x").header("busbar-expires-at", "0"), "a delay"),
        (Record::new("x").header("busbar-expires-at", "1900000000000000"), "microseconds"),
        (Record::new("x").header("busbar-deliver-at", "2040-01-01T00:00:00Z"), "no whole number"),
    ] {
        let mut transaction = transactional.begin().await?;
        let errors = [
            producer.send(record.clone()).await.err().map(|error| error.to_string()),
            producer.try_send(record.clone()).err().map(|error| error.to_string()),
            producer.publish_once("id", record.clone()).await.err().map(|error| error.to_string()),
            transaction.send(name, record).await.err().map(|error| error.to_string()),
        ];
        ensure!(errors.iter().all(|error| error.as_ref().is_some_and(|it| it.contains(cause))), "{errors:?}");
        transaction.abort().await;
    }

    client.admin().alter_topic(name, TopicChanges { retention_ms: Some(0), ..TopicChanges::default() }).await?;
    ensure!(producer.send_and_wait(late).await?.offset == 0);
    Ok(())
}

pub(super) async fn a_request_gets_its_reply(client: &Client, name: &str) -> anyhow::Result<()> {
    client.admin().create_topic(name, options(1)).await?;
    let mut responder = client.responder(name).build().await?;
    let requester = client.requester(name).build().await?;
    let respond = async {
        let request = responder.next().await?.context("the responder has ended")?;
        anyhow::Ok(request.reply("pong").await?.await?)
    };
    let (reply, _) = tokio::try_join!(async { Ok(requester.request("ping", LIMIT).await?) }, respond)?;
    ensure!(text(&reply) == "pong");
    Ok(())
}

#[derive(Debug, PartialEq, serde::Serialize, serde::Deserialize)]
struct OutOfStock {
    left: u32,
}

impl fmt::Display for OutOfStock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "only {} are left", self.left)
    }
}

pub(super) async fn a_request_fails_without_a_responder(client: &Client, name: &str) -> anyhow::Result<()> {
    topic_with(client, name, ["no request"]).await?;
    let requester = client.requester(name).responder_group(name).build().await?;
    // A request is sent in doubt, as while the shards elect their leaders.
    until(async || {
        let error = requester.request("lost", LIMIT).await.err().context("a reply")?;
        ensure!(matches!(error, RequestError::NoResponder { .. }), "{error}");
        Ok(error.has_no_side_effects())
    })
    .await?;

    let mut responder = client.responder(name).group(name).build().await?;
    let respond = async {
        let request = responder.next().await?.context("the responder has ended")?;
        request.reply(Record::failure(&OutOfStock { left: 3 })?).await?.await?;
        anyhow::Ok(())
    };
    let (reply, responded) = tokio::join!(requester.request("tea", LIMIT), respond);
    responded?;
    let error = reply.err().context("no failure")?;
    ensure!(error.to_string() == "the responder failed: only 3 are left", "{error}");
    ensure!(error.failure::<OutOfStock>() == Some(OutOfStock { left: 3 }));

    let leave_without_a_reply = async {
        drop(responder.next().await?);
        anyhow::Ok(responder.close().await?)
    };
    let (reply, left) = tokio::join!(requester.request("coffee", LIMIT), leave_without_a_reply);
    left?;
    ensure!(matches!(reply, Err(RequestError::NoResponder { was_sent: true, .. })), "{reply:?}");
    Ok(())
}
