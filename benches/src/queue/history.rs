//! The Rust workers of `make queue-chaos`. `tests/chaos/queues/history.py` describes the records and the output.
//!
//! Half of them pull and settle, and so know when a request began and when a settlement was confirmed. The others use a
//! [`GroupConsumer`](busbar_client::GroupConsumer), as most applications do.

use std::time::{Duration, SystemTime};

use anyhow::Context as _;
use busbar_client::{Client, ConsumedRecord, PullOptions, Settle, Settled};
use futures::future::try_join_all;
use serde::Serialize;
use tokio::time::sleep;

use super::Options;

const RETRY_DELAY: Duration = Duration::from_millis(100);
const REASON: &str = "as the record says";

#[derive(Clone, Copy, Serialize)]
#[serde(rename_all = "lowercase")]
enum Action {
    Ack,
    Nack,
    Reject,
}

#[derive(Serialize)]
struct Delivery {
    protocol: &'static str,
    worker: usize,
    offset: u64,
    asked: Option<f64>,
    received: f64,
    finished: f64,
    action: Action,
    confirmed: Option<f64>,
    refused: bool,
}

impl Delivery {
    fn print(&self) -> anyhow::Result<()> {
        crate::show(&(serde_json::to_string(self)? + "\n"))
    }
}

pub(super) async fn run(clients: &[Client], options: &Options) -> anyhow::Result<()> {
    let workers = clients.iter().enumerate().map(|(worker, client)| async move {
        if worker % 2 == 0 { pull(worker, client, options).await } else { consume(worker, client, options).await }
    });
    try_join_all(workers).await.map(drop)
}

async fn pull(worker: usize, client: &Client, options: &Options) -> anyhow::Result<()> {
    let queue = client.queue(options.group.as_str());
    loop {
        let asked = now();
        let mut one = PullOptions::default();
        one.max_records = 1;
        one.wait = Duration::from_secs(1);
        let records = match queue.pull(&[options.topic.as_str()], one).await {
            Ok(records) => records,
            Err(error) => {
                eprintln!("pull: {error}");
                sleep(RETRY_DELAY).await;
                continue;
            }
        };
        for leased in records {
            let mut delivery = process("rust-pull", worker, Some(asked), &leased.record, leased.attempt).await?;
            let settle = match delivery.action {
                Action::Ack => Settle::Ack,
                Action::Nack => Settle::Nack { after: None, reason: REASON.into() },
                Action::Reject => Settle::Reject { reason: REASON.into() },
            };
            match queue.settle(vec![(leased.receipt, settle)]).await.pop().context("no result for a settlement")? {
                Ok(Settled::NotHeld) => delivery.refused = true,
                Ok(_) => delivery.confirmed = Some(now()),
                Err(error) => eprintln!("settle: {error}"),
            }
            delivery.print()?;
        }
    }
}

async fn consume(worker: usize, client: &Client, options: &Options) -> anyhow::Result<()> {
    let mut consumer = super::join(client, options).await?;
    loop {
        let received = consumer.next().await?.context("the consumer ended")?;
        let mut delivery = process("rust-consumer", worker, None, received.record(), received.attempt()).await?;
        let settled = match delivery.action {
            Action::Ack => received.ack(),
            Action::Nack => received.nack(None),
            Action::Reject => received.reject(REASON),
        };
        if settled.is_err() {
            delivery.refused = true;
            delivery.print()?;
        }
    }
}

/// Takes the time that the record names, and prints the delivery before it is settled.
async fn process(
    protocol: &'static str,
    worker: usize,
    asked: Option<f64>,
    record: &ConsumedRecord,
    attempt: u32,
) -> anyhow::Result<Delivery> {
    let received = now();
    let value = String::from_utf8_lossy(record.value()).into_owned();
    let (millis, order) = value.split_once(' ').context("a record without instructions")?;
    sleep(Duration::from_millis(millis.parse()?)).await;
    let action = match order {
        "reject" => Action::Reject,
        "retry" if attempt == 1 => Action::Nack,
        _ => Action::Ack,
    };
    let offset = record.offset();
    let finished = now();
    let delivery =
        Delivery { protocol, worker, offset, asked, received, finished, action, confirmed: None, refused: false };
    delivery.print()?;
    Ok(delivery)
}

fn now() -> f64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs_f64()
}
