//! Exactly-once processing: each order becomes one payment and one receipt, even if this program or a broker is killed.
//!
//! ```text
//! busbar dev up &
//! for topic in orders payments receipts; do busbar topic create $topic; done
//! busbar pub orders -k customer-7 12.50 9.99 3.00
//! cargo run --release -p busbar-client --example transactions
//! busbar sub payments -n 3
//! ```

use busbar_client::{Client, Received, Record, Transaction, TransactionError, TransactionOutcome};

/// A commit waits for several disk syncs, so a backlog is processed in larger transactions.
const ORDERS_MAX: usize = 100;

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let servers = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:7400".to_owned());
    let client = Client::connect(servers).await?;
    // With these names, a restart takes over at once. Give each running instance its own.
    let mut producer = client.transactional_producer().id("billing-1").build().await?;
    let mut consumer = client.group("billing").topics(["orders"]).member_name("billing-1").build().await?;
    while let Some(first) = consumer.next().await? {
        let mut orders = vec![first];
        while orders.len() < ORDERS_MAX
            && let Some(order) = consumer.try_next()?
        {
            orders.push(order);
        }
        let count = orders.len();
        match bill(producer.begin().await?, orders).await.unwrap_or_else(TransactionOutcome::Aborted) {
            TransactionOutcome::Committed => println!("billed {count} orders"),
            TransactionOutcome::Aborted(error) => eprintln!("{count} orders will be delivered again: {error}"),
            TransactionOutcome::Unknown { cause, .. } => eprintln!("{count} orders are billed or will be: {cause}"),
        }
    }
    Ok(())
}

/// An early return drops the transaction, which aborts it.
async fn bill(mut transaction: Transaction<'_>, orders: Vec<Received>) -> Result<TransactionOutcome, TransactionError> {
    for order in orders {
        let payment = Record::new(order.value().clone()).key(order.key().cloned().unwrap_or_default());
        let receipt = Record::new(format!("order {}/{} is paid", order.partition(), order.offset()));
        // The commit waits for the deliveries.
        drop(transaction.send("payments", payment).await?);
        drop(transaction.send("receipts", receipt).await?);
        transaction.ack(order)?;
    }
    Ok(transaction.commit().await)
}
