//! The members of the group and the workers of the queue. They are slow, fail, and are replaced, so that records are
//! leased ahead, released and repeated.

use std::{ops::Range, time::Duration};

use busbar_client::{DeadLetterPolicy, GroupBuilder, GroupConsumer, Received, StartAt};
use tokio::time::sleep;

use super::{LEASE, ledger::Reader};
use crate::{rng::SimRng, workload::Workload};

const SESSION: Duration = Duration::from_secs(2);
/// The windows are small, so that most records wait in the log.
const WINDOW_RECORDS: [usize; 3] = [4, 16, 1_000];
const LIFETIME_RECORDS: Range<u64> = 20..200;
const STALL_PERCENT: u64 = 4;
const STALL_MS: Range<u64> = 1_000..2_500;
const NACK_PERCENT: u64 = 15;
const NACK_MS: Range<u64> = 0..3_000;
const RESTART_MS: Range<u64> = 50..500;

/// Runs one consumer after another.
pub(super) async fn run(workload: Workload, reader: Reader, topics: &'static [&'static str]) {
    let mut rng = workload.rng();
    loop {
        let group = workload.client().await.group(reader.name()).topics(topics.iter().copied()).from(StartAt::Earliest);
        let builder: GroupBuilder = match reader {
            Reader::Queue => group.queue().into(),
            Reader::Group => {
                let group = group.session_timeout(SESSION).lease(LEASE).window_records(*rng.pick(&WINDOW_RECORDS));
                group.max_deliveries(0).dead_letter(DeadLetterPolicy::Off)
            }
        };

        if let Ok(mut consumer) = builder.build().await {
            work(&workload, reader, &mut consumer, &mut rng).await;
            // Otherwise the consumer crashes.
            if rng.percent(50) {
                drop(consumer.close().await);
            }
        }
        sleep(rng.ms(RESTART_MS)).await;
    }
}

async fn work(workload: &Workload, reader: Reader, consumer: &mut GroupConsumer, rng: &mut SimRng) {
    for _ in 0..rng.within(LIFETIME_RECORDS) {
        let Ok(Some(record)) = consumer.next().await else { return };
        let Some(id) = id_of(&record) else {
            // This is a cancel.
            drop(record.ack());
            continue;
        };
        workload.scheduled.lock().delivered(reader, id, record.offset());

        if rng.percent(STALL_PERCENT) {
            sleep(rng.ms(STALL_MS)).await;
        }
        if rng.percent(NACK_PERCENT) {
            drop(record.nack(rng.ms(NACK_MS)));
        } else {
            workload.scheduled.lock().finished(reader, id);
            drop(record.ack());
        }
    }
}

fn id_of(record: &Received) -> Option<usize> {
    std::str::from_utf8(record.value()).ok()?.split(' ').next()?.parse().ok()
}
