//! Transactions of the Rust client on real nodes: what readers see, acknowledgements, fencing and administration.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use busbar_client::{
    Client, DeadLetterFilter, ErrorCode, GroupConsumer, GroupProgress, MemoryOutbox, Reason, Received, StartAt,
    TopicOptions, Transaction, TransactionOutcome, TransactionalProducer,
    ops::{OffsetVisibility, TransactionState},
};
use busbar_proto::TopicId;
use busbar_tests::{
    process::ProcessCluster,
    wait::{eventually, within},
};

const LIMIT: Duration = Duration::from_secs(60);
const TOPICS: [&str; 2] = ["payments", "receipts"];

async fn next(consumer: &mut GroupConsumer) -> anyhow::Result<Received> {
    consumer.next().await?.context("closed")
}

/// An open transaction that has stored `value` in both topics.
async fn write<'a>(producer: &'a mut TransactionalProducer, value: &'static str) -> anyhow::Result<Transaction<'a>> {
    let mut transaction = producer.begin().await?;
    for topic in TOPICS {
        transaction.send(topic, value).await?.await?;
    }
    Ok(transaction)
}

async fn commit(transaction: Transaction<'_>) {
    let outcome = transaction.commit().await;
    assert!(outcome.is_committed(), "{outcome:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn readers_see_exactly_the_committed_transactions() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start(3).await?;
    let client = cluster.client().await?;
    for topic in TOPICS.into_iter().chain(["orders"]) {
        client.admin().create_topic(topic, TopicOptions::default()).await?;
    }
    within(LIMIT, "an open transaction", an_open_transaction_is_named_and_hides_its_records(&client)).await?;
    within(LIMIT, "acknowledgements", acknowledgements_follow_the_outcome(&client)).await?;
    within(LIMIT, "a takeover", a_new_instance_fences_the_old_one_and_resolves_its_transactions(&client)).await?;
    for topic in TOPICS {
        let mut consumer = client.consumer(topic).build().await?;
        for want in ["open", "billed", "old", "new"] {
            let record = within(LIMIT, want, async { consumer.next().await?.context("closed") }).await?;
            assert_eq!(record.value(), want);
        }
    }
    within(LIMIT, "the patterns", patterns_do_not_wait_for_an_open_transaction(&client)).await?;
    cluster.finish().await
}

async fn an_open_transaction_is_named_and_hides_its_records(client: &Client) -> anyhow::Result<()> {
    let admin = client.admin().transactions();
    let id = "caisse n°1";
    let mut producer = client.transactional_producer().id(id).build().await?;
    let transaction = write(&mut producer, "open").await?;
    let (described, stable) = admin.describe_stable("payments").await?;
    assert_eq!((described.partitions[0].high_watermark, stable[&0]), (1, 0));
    let topic_id = TopicId::from_slice(&described.id).context("a topic id")?;
    let held = admin.stable_offsets(topic_id, 0, Some(0)).await?;
    assert_eq!((held.visibility(), held.open[0].transactional_id.as_str()), (OffsetVisibility::Unstable, id));
    let description = admin.describe(id).await?;
    assert_eq!((description.state(), description.serial), (TransactionState::Open, held.open[0].serial));
    assert_eq!(description.topics.iter().map(|topic| topic.topic.as_str()).collect::<Vec<_>>(), TOPICS);
    assert_eq!(admin.list(true).await?.len(), 1);

    let mut late = client.group("late").topics(["payments"]).from(StartAt::Latest).build().await?;
    let start = eventually(LIMIT, "the group has a start offset", || async {
        let partition = client.admin().describe_group("late").await?.partitions.pop();
        partition.and_then(|partition| partition.committed).context("no offset")
    });
    assert_eq!(start.await?.offset, 0);
    assert!(late.try_next()?.is_none());
    commit(transaction).await;
    let record = next(&mut late).await?;
    assert_eq!(record.value(), "open", "the end was before the open transaction");
    record.ack()?;

    let transaction = write(&mut producer, "aborted by an operator").await?;
    assert!(admin.abort(id).await?);
    assert!(matches!(transaction.commit().await, TransactionOutcome::Aborted(_)));
    commit(producer.begin().await?).await;
    let no_lag = eventually(LIMIT, "the group has passed the markers and the aborted record", || async {
        let partition = client.admin().describe_group("late").await?.partitions.pop().context("no partition")?;
        ensure!((partition.high_watermark, GroupProgress::of(&partition).lag) == (Some(4), Some(0)), "{partition:?}");
        Ok(())
    });
    tokio::select! { passed = no_lag => passed?, record = late.next() => bail!("received {record:?}") }
    let refused = client.transactional_producer().timeout(Duration::MAX).build().await.err();
    assert_eq!(refused.and_then(|error| error.error_code()), Some(ErrorCode::InvalidTransactionTimeout));
    Ok(())
}

async fn acknowledgements_follow_the_outcome(client: &Client) -> anyhow::Result<()> {
    let orders = client.producer("orders").build().await?;
    orders.send("first").await?.await?;
    let member = || client.group("billing").topics(["orders"]).member_name("billing-1").commit_interval(LIMIT).build();
    let mut consumer = member().await?;
    let mut producer = client.transactional_producer().build().await?;
    write(&mut producer, "dropped").await?.ack(next(&mut consumer).await?)?;
    let mut transaction = write(&mut producer, "billed").await?;
    // A redelivery waits until its failure is committed.
    consumer.commit().await?;
    transaction.ack(next(&mut consumer).await?)?;
    commit(transaction).await;
    // Like a crash: only the transaction has committed the acknowledgement.
    drop(consumer);
    orders.send("second").await?.await?;
    assert_eq!(next(&mut member().await?).await?.value(), "second");
    Ok(())
}

async fn a_new_instance_fences_the_old_one_and_resolves_its_transactions(client: &Client) -> anyhow::Result<()> {
    let instance = || client.transactional_producer().id("relay").build();
    let mut old = instance().await?;
    let transaction = write(&mut old, "old").await?;
    let committed = transaction.token();
    commit(transaction).await;
    let left_open = write(&mut old, "fenced").await?;

    let mut new = instance().await?;
    assert!(new.resolve(committed).await?.is_committed());
    assert!(matches!(new.resolve(left_open.token()).await?, TransactionOutcome::Aborted(_)));
    let transaction = write(&mut new, "new").await?;
    assert!(matches!(left_open.commit().await, TransactionOutcome::Aborted(_)));
    assert_eq!(old.begin().await.err().and_then(|error| error.reason()), Some(Reason::ProducerFenced));
    commit(transaction).await;
    Ok(())
}

async fn patterns_do_not_wait_for_an_open_transaction(client: &Client) -> anyhow::Result<()> {
    let mut stranger = client.transactional_producer().timeout(2 * LIMIT).build().await?;
    let _open = write(&mut stranger, "never committed").await?;
    // The second relay finds its row behind the transaction, as after a crash.
    for sent in [1, 0] {
        let outbox = MemoryOutbox::new();
        outbox.push("payments", "row")?;
        let mut relay = client.outbox_relay("shop", outbox.clone()).build()?;
        let emptied = eventually(LIMIT, "an empty outbox", || async {
            ensure!(outbox.is_empty());
            Ok(())
        });
        tokio::select! { ended = relay.run() => ended?, emptied = emptied => emptied? }
        assert_eq!(relay.handle().stats().sent, sent);
    }
    // The last offset that this can read is a marker.
    let mut reader = client.dead_letters("receipts").read(DeadLetterFilter::all()).await?;
    assert!(reader.next().await?.is_none());
    assert_eq!(reader.non_dead_letters(), 4);
    Ok(())
}
