//! An order service: orders -> billing (a group) -> payments -> ledger (transactions) -> mails (a queue).
//!
//! ```text
//! busbar dev up --detach
//! cargo run -p busbar-client --features serde --example orders -- 127.0.0.1:7400 first
//! busbar pub orders -k ada '{"id":1,"customer":"ada","cents":1250}' nonsense
//! busbar dlq list
//! ```
//! Start a second instance under another name to see partitions move. SIGTERM and Ctrl-C stop it gracefully.

use std::time::Duration;

use busbar_client::{
    Client, GroupConsumer, GroupError, HandlerError, Json, Producer, Received, Record, TopicOptions, TransactionError,
    TransactionalProducer, stop_signal,
};
use serde::{Deserialize, Serialize};

#[derive(Debug, Serialize, Deserialize)]
struct Order {
    id: u64,
    customer: String,
    cents: u64,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let servers = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:7400".to_owned());
    let instance = std::env::args().nth(2).unwrap_or_else(|| "first".to_owned());
    let client = Client::builder().servers(servers).wait_for_cluster(Duration::from_secs(60)).build().await?;
    serve(&client, &instance, stop_signal()?).await
}

async fn serve(client: &Client, instance: &str, stop: impl Future + Send) -> anyhow::Result<()> {
    for topic in ["orders", "payments", "ledger", "mails"] {
        client.ensure_topic(topic, TopicOptions { partitions: 4, ..TopicOptions::default() }).await?;
    }

    let payments = client.producer("payments").build().await?;
    let billing = client.group("billing").topics(["orders"]).worker().concurrency(16).build().await?;
    let mailer = client.group("mailer").topics(["mails"]).queue().worker().concurrency(4).build().await?;
    let ledger = client.group("ledger").topics(["payments"]).build().await?;
    let booker = client.transactional_producer().id(format!("ledger-{instance}")).build().await?;
    let others = [mailer.handle(), ledger.handle()];
    let stop = async {
        stop.await;
        others.iter().for_each(|handle| handle.stop());
    };
    tokio::try_join!(
        billing.run_with_state(payments, bill, stop),
        mailer.run(mail, std::future::pending::<()>()),
        keep_ledger(ledger, booker),
    )?;
    Ok(())
}

/// One customer's orders are billed in order, because the customer is their key.
async fn bill(payments: Producer, Json(order): Json<Order>) -> anyhow::Result<()> {
    charge(&order).await?;
    payments.send_and_wait(Record::json(&order)?.key_from(&order.customer)).await?;
    Ok(())
}

/// Stands for a bank that takes the order's id as an idempotency key, since a crash repeats the call.
async fn charge(order: &Order) -> Result<(), HandlerError> {
    if order.cents == 0 {
        return Err(HandlerError::reject("there is nothing to pay"));
    }
    println!("charging {} {}", order.customer, order.id);
    tokio::time::sleep(Duration::from_millis(100)).await;
    println!("charged {} {}", order.customer, order.id);
    Ok(())
}

async fn mail(Json(order): Json<Order>) -> Result<(), HandlerError> {
    println!("mailed {} {}", order.customer, order.id);
    Ok(())
}

async fn keep_ledger(mut payments: GroupConsumer, mut producer: TransactionalProducer) -> Result<(), GroupError> {
    while let Some(payment) = payments.next().await? {
        if let Err(error) = book(&mut producer, payment).await {
            tracing::warn!(%error, "a payment is delivered again, unless it is booked");
        }
    }
    producer.close().await;
    payments.close().await
}

/// Books a payment and orders its mail, exactly once.
async fn book(producer: &mut TransactionalProducer, payment: Received) -> Result<(), TransactionError> {
    let mut transaction = producer.begin().await?;
    for topic in ["ledger", "mails"] {
        drop(transaction.send(topic, Record::new(payment.value().clone())).await?);
    }
    transaction.ack(payment)?;
    transaction.try_commit().await
}

#[cfg(test)]
mod tests {
    use busbar_client::{
        DeadLetterFilter,
        testing::{TestBroker, TestRecord},
    };

    use super::*;

    #[tokio::test]
    async fn an_empty_order_and_a_malformed_one_are_rejected() {
        for value in [r#"{"id":1,"customer":"ada","cents":0}"#, "nonsense"] {
            let result = TestRecord::new(value).handle(async |Json(order)| charge(&order).await).await;
            assert!(result.is_err_and(|error| error.is_reject()), "{value}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_order_is_booked_and_mailed_and_nonsense_is_a_dead_letter() -> anyhow::Result<()> {
        let client = TestBroker::start().client().await;
        client.ensure_topic("orders", TopicOptions::default()).await?;
        let order = r#"{"id":1,"customer":"ada","cents":1250}"#;
        let orders = client.producer("orders").build().await?;
        for value in [order, "nonsense"] {
            orders.send_and_wait(Record::new(value).key("ada")).await?;
        }

        // Paused time passes only while the service has nothing to do.
        serve(&client, "test", tokio::time::sleep(Duration::from_secs(5))).await?;

        let mut ledger = client.consumer("ledger").build().await?;
        let booked = ledger.next_batch(10, Duration::from_secs(1)).await?;
        assert_eq!(Vec::from_iter(booked.iter().map(|entry| entry.value())), [order]);
        // The mail, and the marker of its transaction.
        let mails = client.queue("mailer").describe().await?.partitions;
        assert_eq!(mails.iter().map(|it| it.offset - it.dead_letters).sum::<u64>(), 2);
        let mut letters = client.dead_letters("orders.dlq").read(DeadLetterFilter::all()).await?;
        assert!(letters.next().await?.is_some_and(|letter| letter.value() == "nonsense"));
        assert!(letters.next().await?.is_none());
        Ok(())
    }
}
