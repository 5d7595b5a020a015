//! The guides' examples of many topics, publishing once, the blocking API and Protobuf.

use anyhow::Context as _;
use busbar_client::{
    Client, HandlerError, Protobuf, Record, TopicOptions, blocking,
    testing::{TestBroker, TestRecord},
};

use super::{Shop, order_of, shop, stored};

#[tokio::test(start_paused = true)]
async fn one_producer_serves_all_topics() -> anyhow::Result<()> {
    let Shop { client, .. } = shop().await?;
    let order = order_of(1250);

    let producer = client.multi_topic_producer().build().await?;
    for topic in ["orders", "invoices"] {
        drop(producer.send(topic, Record::json(&order)?).await?);
    }
    producer.flush().await?;

    assert_eq!(stored(&client, "orders").await?, [1250]);
    assert_eq!(stored(&client, "invoices").await?, [1250]);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn an_order_is_published_once() -> anyhow::Result<()> {
    let Shop { client, orders, .. } = shop().await?;
    let order = order_of(1250);

    let first = orders.publish_once("order-1041", Record::json(&order)?).await?;
    let again = orders.publish_once("order-1041", Record::json(&order)?).await?;
    assert_eq!((again.offset, again.duplicate), (first.offset, true));

    assert_eq!(stored(&client, "orders").await?, [1250]);
    Ok(())
}

#[allow(dead_code, reason = "it needs a cluster")]
fn connect() -> anyhow::Result<Client> {
    let client = blocking::connect("127.0.0.1:7400")?;
    Ok(client)
}

#[test]
fn a_program_needs_no_runtime() -> anyhow::Result<()> {
    let client = blocking::block_on(TestBroker::start().client());
    blocking::block_on(client.ensure_topic("orders", TopicOptions::default()))?;

    let orders = blocking::Producer::new(client.producer("orders"))?;
    orders.send_and_wait("12.50")?;
    orders.close()?;

    for record in blocking::Consumer::new(client.consumer("orders"))?.take(1) {
        assert_eq!(record?.value(), "12.50");
    }
    Ok(())
}

#[derive(prost::Message)]
struct Refund {
    #[prost(uint64, tag = "1")]
    cents: u64,
}

async fn refund(Protobuf(refund): Protobuf<Refund>) -> Result<(), HandlerError> {
    println!("paying back {} cents", refund.cents);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_worker_decodes_protobuf() -> anyhow::Result<()> {
    let Shop { client, orders: refunds, .. } = shop().await?;

    refunds.send_and_wait(Record::protobuf(&Refund { cents: 1250 })).await?;

    let record = client.consumer("orders").build().await?.next().await?.context("closed")?;
    assert_eq!(record.protobuf::<Refund>()?.map(|refund| refund.cents), Some(1250));
    assert_eq!(record.header("content-type").context("no type")?, "application/protobuf");

    let worker = client.group("billing").topics(["orders"]).worker().build().await?;
    let billing = worker.handle();
    worker.run(refund, crate::until("the refund", || billing.stats().acked == 1)).await?;
    Ok(())
}

#[tokio::test]
async fn what_is_no_message_is_rejected() {
    for record in [Record::new(r#"{"cents": 1}"#), Record::tombstone("ada")] {
        let error = TestRecord::new(record).handle(refund).await.expect_err("no refund");
        assert!(error.is_reject(), "{error}");
    }

    // An empty value is a message with defaults, which differs from a deletion.
    for (record, cents) in [(Record::protobuf(&Refund::default()), Some(0)), (Record::tombstone("ada"), None)] {
        let check = async |refund: Option<Protobuf<Refund>>| {
            assert_eq!(refund.map(|refund| refund.cents), cents);
            Ok::<_, HandlerError>(())
        };
        assert_eq!(TestRecord::new(record).handle(check).await, Ok(()));
    }
}
