//! An idempotent producer that sends numbers to partitions of its choice, several at a time. Now and then it is replaced
//! by a new one, as when a service restarts.

use std::sync::{Arc, atomic::Ordering};

use busbar_checker::{Kind, Op};
use busbar_client::{Delivery, Producer, Record};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::{Bench, TOPIC};
use crate::dice::Dice;

/// Records of one producer before the next one takes its place.
const LIFETIME_RECORDS: std::ops::Range<u64> = 50..500;
/// Bytes of filler in a record, below; and in some, which make logs grow.
const FILLER_BYTES: u64 = 600;
const LARGE_FILLER_BYTES: u64 = 16 << 10;
const LARGE_PERCENT: u64 = 15;
/// Bytes that a producer has under way: what gathers in an outage has to fit into the small journal files here.
const WINDOW_BYTES: usize = 48 << 10;

pub(super) async fn run(bench: Bench) {
    let mut dice = bench.dice();
    let (client, window) = (bench.client().await, Arc::new(Semaphore::new(WINDOW_BYTES)));
    while !bench.stop.is_cancelled() {
        match client.producer(TOPIC).build().await {
            Ok(producer) => live(&bench, &mut dice, &producer, &window).await,
            Err(_) => tokio::time::sleep(dice.ms(50..500)).await,
        }
    }
}

async fn live(bench: &Bench, dice: &mut Dice, producer: &Producer, window: &Arc<Semaphore>) {
    let process = bench.next_process();
    for _ in 0..dice.within(LIFETIME_RECORDS) {
        let pause = dice.ms(bench.load.pause_ms.0..bench.load.pause_ms.1);
        let filler_max = if dice.percent(LARGE_PERCENT) { LARGE_FILLER_BYTES } else { FILLER_BYTES };
        let filler_bytes = dice.within(0..filler_max);
        let ready = async {
            tokio::time::sleep(pause).await;
            let room = window.clone().acquire_many_owned(filler_bytes as u32).await;
            drop(bench.open.subscribe().wait_for(|is_open| *is_open).await);
            room
        };
        let Some(Ok(room)) = bench.stop.run_until_cancelled(ready).await else { return };
        let partition = dice.within(0..bench.load.partitions.into()) as u32;
        let value = bench.progress.next_value();
        let record = Record::new(format!("{value} {}", ".".repeat(filler_bytes as usize))).partition(partition);
        let told =
            |kind, offset| bench.history.note(process, kind, Op::Send { key: Bench::key(partition), value, offset });
        told(Kind::Invoke, None);
        bench.unanswered.fetch_add(1, Ordering::Relaxed);
        match producer.send(record).await {
            Ok(delivery) => {
                drop(tokio::spawn(settle(bench.clone(), process, partition, value, delivery, room)));
            }
            Err(error) => {
                tracing::debug!(%error, "a record was not taken");
                told(Kind::Fail, None);
                bench.unanswered.fetch_sub(1, Ordering::Relaxed);
            }
        }
    }
    if dice.percent(50) {
        drop(producer.close().await);
    }
}

async fn settle(
    bench: Bench,
    process: u32,
    partition: u32,
    value: u64,
    delivery: Delivery,
    room: OwnedSemaphorePermit,
) {
    let (kind, offset) = match delivery.await {
        Ok(delivered) => {
            bench.progress.acknowledge(partition, value);
            (Kind::Ok, Some(delivered.offset))
        }
        Err(error) if error.has_no_side_effects() => (Kind::Fail, None),
        Err(_) => (Kind::Info, None),
    };
    drop(room);
    bench.history.note(process, kind, Op::Send { key: Bench::key(partition), value, offset });
    bench.unanswered.fetch_sub(1, Ordering::Relaxed);
}
