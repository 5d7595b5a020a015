//! Publishes with an idempotency key under splits and shadows.

use std::time::Duration;

use busbar_client::{Client, Producer, Reason, Record, internal::publish_list_once};
use serde_json::{Value, json};

use super::{apply, build, edit, effects, lead, read, values};
use crate::{
    fake::{Cluster, PublishFault},
    soon, until,
};

const TOPICS: [&str; 3] = ["t", "eu", "v2"];

async fn start() -> (Cluster, Client) {
    let (cluster, client) = Cluster::with_topic(2).await;
    cluster.create("eu", 3);
    cluster.create("v2", 1);
    (cluster, client)
}

/// No split, and splits that divide [`orders`] in different ways.
fn splits() -> [Value; 5] {
    let eu = json!({"topic": "eu", "when": "region = 'eu'"});
    let share = |percent: u32| json!({"topic": "v2", "percent": percent});
    [json!([]), json!([eu]), json!([eu, share(30)]), json!([share(60)]), json!([share(100)])]
}

async fn split(cluster: &Cluster, entries: &Value) {
    if *entries == json!([]) {
        cluster.set_policies([]).await;
    } else {
        apply(cluster, json!({"split": entries})).await;
    }
}

fn order(number: usize, region: &'static str) -> Record {
    Record::new(number.to_string()).key(format!("order-{number}")).header("region", region)
}

fn orders() -> Vec<Record> {
    let mut orders: Vec<_> = (0..20).map(|number| order(number, if number % 3 == 0 { "eu" } else { "us" })).collect();
    orders.push(Record::new("keyless").header("region", "eu"));
    orders
}

fn stored(cluster: &Cluster) -> [usize; 3] {
    TOPICS.map(|topic| values(cluster, topic).len())
}

/// Each record's position, and whether it is a duplicate.
async fn publish(producer: &Producer, key: &str, list: &[Record]) -> Vec<((String, u32, u64), bool)> {
    let outcomes = soon("the outcomes", publish_list_once(producer, key.as_bytes(), key.as_bytes(), list)).await;
    let mut positions = Vec::new();
    for outcome in outcomes.expect("accepted") {
        let stored = outcome.expect("stored");
        assert!(!stored.differs, "{stored:?}");
        positions.push(((stored.topic().to_owned(), stored.partition, stored.offset), stored.duplicate));
    }
    positions
}

#[tokio::test(start_paused = true)]
async fn a_split_and_a_shadow_apply_to_the_first_call_only() -> anyhow::Result<()> {
    let (cluster, client) = start().await;
    apply(&cluster, json!({"split": splits()[1], "shadow": {"topic": "v2"}})).await;
    let producer = build(client.producer("t")).await;
    for is_repeated in [false, true] {
        for (record, topic) in [(order(1, "eu"), "eu"), (order(2, "us"), "t"), (order(3, "eu").partition(1), "t")] {
            let is_unsplit = record.partition.is_some() && !is_repeated;
            let stored = producer.publish_once("id", record).await?;
            assert_eq!((stored.topic(), stored.duplicate, stored.unsplit), (topic, is_repeated, is_unsplit));
        }
    }
    assert!(producer.publish_once("id", Record::new("other").key("order-1")).await?.differs);

    // The id was used for topic "t", so the target's own producers may use it too.
    assert!(!build(client.producer("eu")).await.publish_once("id", order(1, "eu")).await?.duplicate);
    producer.close().await?;
    assert_eq!(stored(&cluster), [2, 2, 3]);
    assert_eq!(read(&client, "v2", 1).await[0].header("busbar-shadow").expect("a mark"), "t");
    let mut counted = effects(&producer.policy_effects());
    counted.sort();
    assert_eq!(counted, ["p/1 shadow 3", "p/1 split 1", "p/1 unsplit 1"]);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_retry_across_any_change_of_the_split_finds_its_first_copy() {
    for before in splits() {
        let (cluster, client) = start().await;
        let producer = build(client.producer("t")).await;
        split(&cluster, &before).await;
        let mut lists: Vec<Vec<Record>> = orders().into_iter().map(|record| vec![record]).collect();
        lists.push(orders());
        let mut first = Vec::new();
        for (key, list) in lists.iter().enumerate() {
            first.push(publish(&producer, &key.to_string(), list).await);
        }

        for after in splits() {
            split(&cluster, &after).await;
            // Another process, which has never seen the earlier policy.
            let restarted = build(cluster.client().await.producer("t")).await;
            for (key, list) in lists.iter().enumerate() {
                let wanted: Vec<_> = first[key].iter().map(|(position, _)| (position.clone(), true)).collect();
                assert_eq!(publish(&restarted, &key.to_string(), list).await, wanted, "{key}: {before} to {after}");
            }
        }
        assert_eq!(stored(&cluster).iter().sum::<usize>(), 2 * orders().len());
    }
}

#[tokio::test(start_paused = true)]
async fn a_retry_with_other_headers_finds_its_first_copy() -> anyhow::Result<()> {
    let (cluster, client) = start().await;
    split(&cluster, &splits()[1]).await;
    let producer = build(client.producer("t")).await;
    for (first, again, topic) in [("eu", "us", "eu"), ("us", "eu", "t")] {
        producer.publish_once(first, order(1, first)).await?;
        let stored = producer.publish_once(first, order(1, again)).await?;
        assert_eq!((stored.topic(), stored.duplicate), (topic, true));
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_list_that_is_partly_stored_is_finished_as_it_was_begun() {
    for after in splits() {
        let (cluster, client) = start().await;
        split(&cluster, &splits()[1]).await;
        let producer = build(client.producer("t")).await;
        edit(&cluster, "eu", |partition| partition.publish_faults.extend([PublishFault::Deny; 10]));
        let outcomes = publish_list_once(&producer, b"id", b"id", &orders()).await.expect("accepted");
        assert_eq!(outcomes.iter().filter(|outcome| outcome.is_err()).count(), 8);

        edit(&cluster, "eu", |partition| partition.publish_faults.clear());
        split(&cluster, &after).await;
        let again = publish(&build(client.producer("t")).await, "id", &orders()).await;
        assert_eq!(again.iter().filter(|(_, is_duplicate)| !is_duplicate).count(), 8, "{after}");
        assert_eq!(stored(&cluster), [13, 8, 0], "{after}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_attempt_that_arrives_after_a_change_is_not_stored_beside_its_retry() -> anyhow::Result<()> {
    let (cluster, client) = start().await;
    let producer = build(client.producer("t")).await;
    edit(&cluster, "t", |partition| partition.publish_faults.push_back(PublishFault::Late(Duration::from_secs(5))));
    let retry = async {
        until("the first attempt is sent", || cluster.edit_all(|state| state.publishes) == 1).await;
        split(&cluster, &splits()[1]).await;
        build(cluster.client().await.producer("t")).await.publish_once("id", order(1, "eu")).await
    };

    let (late, retry) = tokio::join!(producer.publish_once("id", order(1, "eu")), retry);
    assert!(!retry?.duplicate);
    assert!(late?.duplicate);
    assert_eq!(stored(&cluster), [0, 1, 0]);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_client_that_has_missed_a_split_stores_nothing_until_it_learns_of_it() -> anyhow::Result<()> {
    let (cluster, client) = start().await;
    let producer = build(client.producer("t").delivery_timeout(Duration::from_secs(2))).await;
    cluster.edit_all(|state| state.policies.delayed_update = Some(state.policies.update()));
    split(&cluster, &splits()[1]).await;
    let refusal = producer.publish_once("id", order(1, "eu")).await.expect_err("outdated");
    assert_eq!((refusal.reason, stored(&cluster)), (Reason::Overloaded, [0, 0, 0]));

    cluster.edit_all(|state| state.policies.delayed_update = None);
    assert_eq!(producer.publish_once("id", order(1, "eu")).await?.topic(), "eu");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_former_target_is_needed_for_a_week_unless_it_is_forbidden() -> anyhow::Result<()> {
    let (cluster, client) = start().await;
    let builder = client.producer("t").delivery_timeout(Duration::from_secs(2));
    let producer = build(builder.clone()).await;
    split(&cluster, &splits()[4]).await;
    split(&cluster, &splits()[0]).await;

    edit(&cluster, "v2", |partition| partition.publish_faults.push_back(PublishFault::Deny));
    assert_eq!(build(builder).await.publish_once("forbidden", order(1, "eu")).await?.topic(), "t");

    lead(&cluster, "v2", 0);
    let refusal = producer.publish_once("down", order(1, "eu")).await.expect_err("the copy may be there");
    assert!(refusal.reason.has_no_side_effects(), "{refusal}");
    assert!(refusal.message.contains(r#"earlier copy in topic "v2""#), "{refusal}");

    cluster.edit_all(|state| state.policies.former_splits[0].ended_at_ms -= busbar_proto::once::KEPT_MS + 60_000);
    cluster.set_policies([]).await;
    assert_eq!(producer.publish_once("down", order(1, "eu")).await?.topic(), "t");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_missing_target_fails_only_its_records() -> anyhow::Result<()> {
    let (cluster, client) = Cluster::with_topic(1).await;
    split(&cluster, &splits()[1]).await;
    let producer = build(client.producer("t")).await;
    let refusal = producer.publish_once("id", order(1, "eu")).await.expect_err("no such topic");
    assert!(refusal.message.starts_with(r#"policy p version 1 splits the record to topic "eu""#), "{refusal}");
    assert_eq!(producer.publish_once("id", order(2, "us")).await?.topic(), "t");
    assert_eq!(values(&cluster, "t"), ["2"]);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_named_producer_and_a_cluster_in_an_upgrade_leave_the_record_unsplit() -> anyhow::Result<()> {
    let (cluster, client) = start().await;
    split(&cluster, &splits()[4]).await;
    lead(&cluster, "v2", 0);
    let named = build(client.producer("t").name("ledger")).await;
    let stored = named.publish_once("named", order(1, "eu")).await?;
    assert_eq!((stored.topic(), stored.unsplit), ("t", true));

    lead(&cluster, "v2", 1);
    cluster.edit_all(|state| state.policies.keeps_idempotency_keys_unsplit = true);
    let stored = build(cluster.client().await.producer("t")).await.publish_once("id", order(1, "eu")).await?;
    assert_eq!((stored.topic(), stored.unsplit), ("t", true));
    Ok(())
}
