//! The application under test. It books each transfer as a debit and a credit, and keeps no state of its own.

use std::time::Duration;

use anyhow::Context as _;
use busbar_client::{Client, DeadLetterPolicy, Record};
use tokio::io::AsyncReadExt as _;

use super::{CREDITS, DEBITS, TRANSFERS, Transfer};

const TRANSFERS_MAX: usize = 8;
/// Keeps transactions open, so that many kills hit one.
const WORK: Duration = Duration::from_millis(20);

/// Runs a teller until its standard input closes, so that it can't outlive the run.
pub async fn run_teller(name: &str, servers: &str) {
    let working = async {
        while let Err(error) = book(name, servers).await {
            eprintln!("{name} starts again: {error:#}");
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    };
    let mut input = tokio::io::stdin();
    tokio::select! {
        () = working => {}
        _ = input.read_u8() => {}
    }
}

async fn book(name: &str, servers: &str) -> anyhow::Result<()> {
    let client = Client::builder().servers(servers).build().await?;
    let mut producer = client.transactional_producer().id(name).build().await?;
    // After repeated kills, the records of the window come one at a time.
    let group = client.group("tellers").topics([TRANSFERS]).member_name(name).window_records(TRANSFERS_MAX);
    let mut consumer = group.max_deliveries(0).dead_letter(DeadLetterPolicy::Off).build().await?;
    loop {
        let mut received = vec![consumer.next().await?.context("the consumer was closed")?];
        received.extend(std::iter::from_fn(|| consumer.try_next().ok().flatten()).take(TRANSFERS_MAX - 1));
        let mut transaction = producer.begin().await?;
        for record in received {
            let transfer: Transfer = serde_json::from_slice(record.value())?;
            for (topic, account) in [(DEBITS, transfer.from), (CREDITS, transfer.to)] {
                drop(transaction.send(topic, Record::new(record.value().to_vec()).key(account.to_string())).await?);
            }
            transaction.ack(record)?;
        }
        tokio::time::sleep(WORK).await;
        // The transfers come again unless it has committed.
        drop(transaction.commit().await);
    }
}
