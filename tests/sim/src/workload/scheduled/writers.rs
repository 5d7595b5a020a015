//! The clients that schedule reminders, set and cancel timers, and trim the reminders.

use std::{
    ops::Range,
    sync::atomic::Ordering::Relaxed,
    time::{Duration, SystemTime},
};

use busbar_client::{Client, Compression, Producer, Record, StartAt, TransactionOutcome};
use futures::future::join_all;
use tokio::time::sleep;

use super::{FAR_MS, REMINDERS, RETRY_DELAY, TIMERS, ledger::Outcome};
use crate::{os, rng::SimRng, workload::Workload};

/// The records that are sent at once, so that they share batches, and the delay before the next ones.
const BURST_RECORDS: Range<u64> = 1..5;
const PAUSE_MS: Range<u64> = 100..1_200;
/// A record is due at a time from this range, less `PAST_MS`. So some are due before they are sent.
const DUE_MS: Range<u64> = 0..10_000;
const PAST_MS: i64 = 1_000;
const FAR_PERCENT: u64 = 10;
/// Records with one due time make the index's pages end within that time.
const ROUND_PERCENT: u64 = 30;
const FILLER_BYTES: Range<u64> = 0..400;
/// The share of writes that replace or cancel a timer, and how many of the latest keys they choose from.
const REWRITE_PERCENT: u64 = 40;
const RECENT_KEYS: u64 = 16;
/// Transactions stay open for so long that their records may be due before they are visible.
const OPEN_MS: Range<u64> = 0..3_000;
const TRANSACTION_TIMEOUT: Duration = Duration::from_secs(5);
const ABORT_PERCENT: u64 = 40;
/// The share of runs with trims, the delay between two, and the least age of what they delete.
const TRIM_PERCENT: u64 = 50;
const TRIM_PAUSE_MS: Range<u64> = 4_000..15_000;
const TRIM_AGE_MS: Range<u64> = 2_000..10_000;

pub(super) fn start(workload: &Workload) {
    tokio::spawn(send_reminders(workload.clone()));
    tokio::spawn(send_transactions(workload.clone()));
    tokio::spawn(send_timers(workload.clone()));
    if workload.rng().percent(TRIM_PERCENT) {
        tokio::spawn(trim(workload.clone()));
    }
}

/// Runs `work` after a pause, once the workload may write. The run waits for it before it verifies anything.
async fn in_turn(workload: &Workload, pause: Duration, work: impl Future<Output = ()>) {
    sleep(pause).await;
    drop(workload.open.subscribe().wait_for(|is_open| *is_open).await);
    workload.in_flight.fetch_add(1, Relaxed);
    work.await;
    workload.in_flight.fetch_sub(1, Relaxed);
}

async fn producer(workload: &Workload, client: &Client, topic: &str) -> Producer {
    let compression = *workload.rng().pick(&[Compression::None, Compression::Lz4]);
    loop {
        match client.producer(topic).compression(compression).build().await {
            Ok(producer) => return producer,
            Err(_) => sleep(RETRY_DELAY).await,
        }
    }
}

/// A reminder, or with a key a timer, and its id.
fn draw(workload: &Workload, rng: &mut SimRng, key: Option<u64>) -> (usize, Record) {
    let delay_ms = if rng.percent(FAR_PERCENT) { FAR_MS } else { rng.within(DUE_MS) as i64 - PAST_MS };
    let exact_ms = os::unix_ms() + delay_ms;
    let due_ms = if rng.percent(ROUND_PERCENT) { exact_ms - exact_ms % 4_000 } else { exact_ms };
    let id = workload.scheduled.lock().add(key, Some(due_ms));

    let record = Record::new(format!("{id} {}", ".".repeat(rng.within(FILLER_BYTES) as usize)));
    let record = record.deliver_at(SystemTime::UNIX_EPOCH + Duration::from_millis(due_ms as u64));
    match key {
        Some(key) => (id, record.key(key.to_string())),
        None => (id, record.partition(rng.within(0..workload.load.keyed_partitions().into()) as u32)),
    }
}

fn cancel(workload: &Workload, key: u64) -> (usize, Record) {
    (workload.scheduled.lock().add(Some(key), None), Record::tombstone(key.to_string()))
}

/// Returns whether the record is known to be stored.
async fn send(workload: &Workload, producer: &Producer, (id, record): (usize, Record)) -> bool {
    let Ok(delivery) = producer.send(record).await else { return false };
    let Ok(stored) = delivery.await else { return false };
    workload.scheduled.lock().ended(id, Outcome::Stored((stored.partition, stored.offset)));
    true
}

async fn send_reminders(workload: Workload) {
    let mut rng = workload.rng();
    let producer = producer(&workload, &workload.client().await, REMINDERS.name).await;
    loop {
        let pause = rng.ms(PAUSE_MS);
        let burst = async {
            let records: Vec<_> = (0..rng.within(BURST_RECORDS)).map(|_| draw(&workload, &mut rng, None)).collect();
            let sends: Vec<_> = records.into_iter().map(|record| send(&workload, &producer, record)).collect();
            join_all(sends).await;
        };
        in_turn(&workload, pause, burst).await;
    }
}

async fn send_timers(workload: Workload) {
    let mut rng = workload.rng();
    let producer = producer(&workload, &workload.client().await, TIMERS.name).await;
    let mut keys = 0_u64;
    loop {
        let pause = rng.ms(PAUSE_MS);
        let burst = async {
            let mut sends = Vec::new();
            for _ in 0..rng.within(BURST_RECORDS) {
                let is_rewrite = keys > 0 && rng.percent(REWRITE_PERCENT);
                let key = if is_rewrite { rng.within(keys.saturating_sub(RECENT_KEYS)..keys) } else { keys };
                keys = keys.max(key + 1);
                let is_cancel = is_rewrite && rng.percent(50);
                if is_rewrite {
                    workload.scheduled.lock().count(if is_cancel { "cancels" } else { "replacements" });
                }
                let record = if is_cancel { cancel(&workload, key) } else { draw(&workload, &mut rng, Some(key)) };
                sends.push(send(&workload, &producer, record));
            }
            join_all(sends).await;
        };
        in_turn(&workload, pause, burst).await;
    }
}

pub(super) async fn cancel_all(workload: &Workload, client: &Client, keys: Vec<u64>) {
    let producer = producer(workload, client, TIMERS.name).await;
    for key in keys {
        while !send(workload, &producer, cancel(workload, key)).await {
            sleep(RETRY_DELAY).await;
        }
    }
}

async fn send_transactions(workload: Workload) {
    let mut rng = workload.rng();
    let client = workload.client().await;
    loop {
        let pause = rng.ms(PAUSE_MS);
        let transaction = async {
            if let Err(error) = Box::pin(send_transaction(&workload, &client, &mut rng)).await {
                tracing::debug!("a transaction with reminders has failed: {error:#}");
            }
        };
        in_turn(&workload, pause, transaction).await;
    }
}

async fn send_transaction(workload: &Workload, client: &Client, rng: &mut SimRng) -> anyhow::Result<()> {
    let mut producer = client.transactional_producer().id("reminders").timeout(TRANSACTION_TIMEOUT).build().await?;
    let mut transaction = producer.begin().await?;
    let mut sent = Vec::new();
    for _ in 0..rng.within(BURST_RECORDS) {
        let (id, record) = draw(workload, rng, None);
        let stored = transaction.send(REMINDERS.name, record).await?.await?;
        sent.push((id, (stored.partition, stored.offset)));
    }
    sleep(rng.ms(OPEN_MS)).await;

    let is_committed = if rng.percent(ABORT_PERCENT) {
        transaction.abort().await;
        false
    } else {
        match transaction.commit().await {
            TransactionOutcome::Committed => true,
            TransactionOutcome::Aborted(_) => false,
            TransactionOutcome::Unknown { .. } => return Ok(()),
        }
    };

    let mut ledger = workload.scheduled.lock();
    ledger.count(if is_committed { "commits" } else { "aborts" });
    for (id, place) in sent {
        ledger.ended(id, if is_committed { Outcome::Stored(place) } else { Outcome::Aborted });
    }
    Ok(())
}

async fn trim(workload: Workload) {
    let mut rng = workload.rng();
    let admin = workload.client().await.admin();
    loop {
        let age = rng.ms(TRIM_AGE_MS);
        let trim = async {
            let planned = workload.scheduled.lock().plan_trim(os::elapsed().saturating_sub(age));
            let Some((partition, offset)) = planned else { return };
            let trimmed = admin.trim_topic(REMINDERS.name, StartAt::Offset(offset)).partition(partition).run().await;
            workload.scheduled.lock().count(if trimmed.is_ok() { "trims" } else { "failed-trims" });
        };
        in_turn(&workload, rng.ms(TRIM_PAUSE_MS), trim).await;
    }
}
