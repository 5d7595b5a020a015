//! A queue: a producer of jobs, workers that lease them, and a dead-letter topic. Jobs are leased many times and in any
//! order, so they have their own oracle, the [`Ledger`].
//!
//! Both topics acknowledge from disk, so no fault may lose a job. Only retention may, and the queue must report that.
//!
//! The queue must finish within four minutes of the last job. While all workers are stopped, leases must end, dead
//! letters be stored and partitions with jobs be open. A dead letter must have been rejected, or nacked or lost alone at
//! its last attempt.

mod final_check;
mod job;
mod ledger;
mod operator;
mod worker;

use std::{
    sync::atomic::Ordering::Relaxed,
    time::{Duration, SystemTime},
};

use busbar_broker::service::queues::settings;
use busbar_client::{Client, Compression, Producer, StartAt, TopicOptions};

use self::job::Job;
pub use self::{
    final_check::{check_idle_queue, check_queue, wait_for_open_partitions},
    ledger::Ledger,
};
use super::{
    REPLICAS, Workload, create,
    topics::{DEAD_LETTERS, JOBS, JOBS_PARTITIONS},
};
use crate::{os, rng::SimRng};

const GROUP: &str = "workers";
const WORKERS: u32 = 4;
const DELIVERIES_MAX: u32 = 3;
const KEY_ORDER_PERCENT: u64 = 60;
/// Some leases end during an election, and some outlast it.
const LEASE_MS: [u64; 3] = [1_000, 2_500, 5_000];
/// The small windows fill up. Without one, no job may wait for another key's.
const WINDOW_RECORDS: [Option<u64>; 4] = [Some(12), Some(40), None, None];
const POLICY_PERCENT: u64 = 40;
const IDLE_PERCENT: u64 = 30;
const RETENTION_PERCENT: u64 = 20;
const RETENTION: Duration = Duration::from_secs(4);
/// The jobs that are sent at once, so that they share batches, and the delay before the next ones.
const BURST_JOBS: std::ops::Range<u64> = 1..6;
const BURST_PAUSE_MS: std::ops::Range<u64> = 50..800;
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// The settings of the queue that differ between seeds.
#[derive(Clone, Copy, Debug, Default)]
pub struct QueueLoad {
    has_key_order: bool,
    lease: Duration,
    window: Option<u64>,
    has_policy: bool,
    has_idle_periods: bool,
    retention: Option<Duration>,
}

impl QueueLoad {
    /// Draws the settings.
    pub fn draw(rng: &mut SimRng) -> Self {
        Self {
            has_key_order: rng.percent(KEY_ORDER_PERCENT),
            lease: Duration::from_millis(*rng.pick(&LEASE_MS)),
            window: *rng.pick(&WINDOW_RECORDS),
            has_policy: rng.percent(POLICY_PERCENT),
            has_idle_periods: rng.percent(IDLE_PERCENT),
            retention: rng.percent(RETENTION_PERCENT).then_some(RETENTION),
        }
    }
}

/// Creates the queue and its topics, and starts its clients.
pub(super) async fn start(workload: &Workload, client: &Client, load: QueueLoad) {
    let options = TopicOptions { partitions: 1, replicas: REPLICAS as u32, ..TopicOptions::default() };
    DEAD_LETTERS.created(&create(client, DEAD_LETTERS.name, options.clone(), 1).await.id);
    let changes = [
        (settings::KEY_ORDER, load.has_key_order.to_string()),
        (settings::LEASE, load.lease.as_millis().to_string()),
        (settings::DELIVERIES, DELIVERIES_MAX.to_string()),
        (settings::DEAD_LETTER_TOPIC, DEAD_LETTERS.name.to_owned()),
    ];
    let mut changes = Vec::from(changes.map(|(name, value)| (name.to_owned(), Some(value))));
    changes.push((settings::WINDOW.to_owned(), load.window.map(|records| records.to_string())));
    while let Err(error) = client.queue(GROUP).configure(changes.clone()).await {
        tracing::debug!(%error, "the queue can't be configured yet");
        tokio::time::sleep(RETRY_DELAY).await;
    }
    // Last, so that a node which knows this topic knows the settings too.
    // The audit of the bucket expects all jobs.
    let retention_ms = load.retention.filter(|_| workload.bucket.is_none()).map(|time| time.as_millis() as u64);
    let options = TopicOptions { partitions: JOBS_PARTITIONS, retention_ms: super::retention(retention_ms), ..options };
    JOBS.created(&create(client, JOBS.name, options, JOBS_PARTITIONS).await.id);
    // Otherwise retention could remove jobs before the queue begins.
    while client.queue(GROUP).start(&[JOBS.name], StartAt::Earliest).await.is_err() {
        tokio::time::sleep(RETRY_DELAY).await;
    }
    tokio::spawn(produce(workload.clone()));
    tokio::spawn(operator::run(workload.clone(), load));
    for _ in 0..WORKERS {
        tokio::spawn(worker::run(workload.clone()));
    }
}

async fn producer(workload: &Workload, client: &Client) -> Producer {
    let compression = *workload.rng().pick(&[Compression::None, Compression::Lz4]);
    loop {
        match client.producer(JOBS.name).compression(compression).build().await {
            Ok(producer) => return producer,
            Err(_) => tokio::time::sleep(RETRY_DELAY).await,
        }
    }
}

async fn produce(workload: Workload) {
    let mut rng = workload.rng();
    let producer = producer(&workload, &workload.client().await).await;
    loop {
        tokio::time::sleep(rng.ms(BURST_PAUSE_MS)).await;
        drop(workload.open.subscribe().wait_for(|is_open| *is_open).await);
        workload.in_flight.fetch_add(1, Relaxed);
        for _ in 0..rng.within(BURST_JOBS) {
            let job = Job::draw(&mut rng, workload.queue.lock().next_id());
            if let Some(outcome) = send(&workload, &producer, job).await {
                tokio::spawn(outcome);
            }
        }
        workload.in_flight.fetch_sub(1, Relaxed);
    }
}

/// Sends a job. The returned future records its outcome.
async fn send(workload: &Workload, producer: &Producer, job: Job) -> Option<impl Future<Output = ()> + use<>> {
    let id = job.id;
    let record = job.record.clone();
    workload.queue.lock().add(job);
    let delivery = producer.send(record).await.ok()?;
    workload.in_flight.fetch_add(1, Relaxed);
    let workload = workload.clone();
    Some(async move {
        if let Ok(delivered) = delivery.await {
            workload.queue.lock().published(id, delivered.offset);
        }
        workload.in_flight.fetch_sub(1, Relaxed);
    })
}

/// A moment of the simulation, by its monotonic clock and by the true wall clock.
#[derive(Clone, Copy, Debug)]
struct Moment {
    at: Duration,
    unix_ms: i64,
}

impl Moment {
    fn now() -> Self {
        let unix = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        Self { at: os::elapsed(), unix_ms: unix.as_millis() as i64 }
    }
}
