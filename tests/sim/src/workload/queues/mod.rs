//! A queue: a producer of jobs, workers that lease them, and a dead-letter topic. Jobs are leased many times and in any
//! order, so they have their own oracle, the [`Ledger`].
//!
//! Both topics acknowledge from disk and keep all records, so no fault may lose a job.

mod job;
mod ledger;
mod worker;

use std::{
    sync::atomic::Ordering::Relaxed,
    time::{Duration, SystemTime},
};

use busbar_broker::service::queues::settings;
use busbar_client::{Client, Compression, ConsumedRecord, Delivery, StartAt, TopicOptions};

use self::job::Job;
pub use self::ledger::Ledger;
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
/// The small windows fill up, so that delayed records leave memory and are read again.
const WINDOW_RECORDS: [u64; 3] = [12, 40, 2_000];
/// The jobs that are sent at once, so that they share batches, and the delay before the next ones.
const BURST_JOBS: std::ops::Range<u64> = 1..6;
const BURST_PAUSE_MS: std::ops::Range<u64> = 50..800;
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// The settings of the queue that differ between seeds.
#[derive(Clone, Copy, Debug, Default)]
pub struct QueueLoad {
    has_key_order: bool,
    lease: Duration,
    window: u64,
}

impl QueueLoad {
    /// Draws the settings.
    pub fn draw(rng: &mut SimRng) -> Self {
        let (has_key_order, lease) = (rng.percent(KEY_ORDER_PERCENT), Duration::from_millis(*rng.pick(&LEASE_MS)));
        Self { has_key_order, lease, window: *rng.pick(&WINDOW_RECORDS) }
    }
}

/// Creates the queue and its topics, and starts its clients.
pub(super) async fn start(workload: &Workload, client: &Client, load: QueueLoad) {
    let options = TopicOptions { partitions: 1, replicas: REPLICAS as u32, ..TopicOptions::default() };
    DEAD_LETTERS.created(&create(client, DEAD_LETTERS.name, options, 1).await.id);
    let changes = [
        (settings::KEY_ORDER, load.has_key_order.to_string()),
        (settings::LEASE, load.lease.as_millis().to_string()),
        (settings::WINDOW, load.window.to_string()),
        (settings::DELIVERIES, DELIVERIES_MAX.to_string()),
        (settings::DEAD_LETTER_TOPIC, DEAD_LETTERS.name.to_owned()),
    ];
    let changes = Vec::from(changes.map(|(name, value)| (name.to_owned(), Some(value))));
    while let Err(error) = client.queue(GROUP).configure(changes.clone()).await {
        tracing::debug!(%error, "the queue can't be configured yet");
        tokio::time::sleep(RETRY_DELAY).await;
    }
    // Last, so that a node which knows this topic knows the settings too.
    let options = TopicOptions { partitions: JOBS_PARTITIONS, ..options };
    JOBS.created(&create(client, JOBS.name, options, JOBS_PARTITIONS).await.id);
    tokio::spawn(produce(workload.clone()));
    for _ in 0..WORKERS {
        tokio::spawn(worker::run(workload.clone()));
    }
}

async fn produce(workload: Workload) {
    let (mut rng, client) = (workload.rng(), workload.client().await);
    let compression = *rng.pick(&[Compression::None, Compression::Lz4]);
    let producer = loop {
        match client.producer(JOBS.name).compression(compression).build().await {
            Ok(producer) => break producer,
            Err(_) => tokio::time::sleep(RETRY_DELAY).await,
        }
    };
    loop {
        tokio::time::sleep(rng.ms(BURST_PAUSE_MS)).await;
        drop(workload.open.subscribe().wait_for(|is_open| *is_open).await);
        workload.in_flight.fetch_add(1, Relaxed);
        for _ in 0..rng.within(BURST_JOBS) {
            let job = Job::draw(&mut rng, workload.queue.lock().next_id());
            let (id, record) = (job.id, job.record.clone());
            workload.queue.lock().add(job);
            if let Ok(delivery) = producer.send(record).await {
                workload.in_flight.fetch_add(1, Relaxed);
                tokio::spawn(note_outcome(workload.clone(), id, delivery));
            }
        }
        workload.in_flight.fetch_sub(1, Relaxed);
    }
}

async fn note_outcome(workload: Workload, id: usize, delivery: Delivery) {
    if let Ok(delivered) = delivery.await {
        workload.queue.lock().published(id, delivered.offset);
    }
    workload.in_flight.fetch_sub(1, Relaxed);
}

/// Waits until the workers have finished the queue, and checks each job's end. No job may be in flight.
pub async fn check_queue(workload: Workload) {
    let client = workload.client().await;
    loop {
        match read_dead_letters_at_end(&client).await {
            Ok(letters) => return workload.queue.lock().check_ends(&letters),
            Err(error) => workload.queue.lock().backlog = format!("{error:#}"),
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Fails until the queue's offsets have reached the ends of its partitions.
async fn read_dead_letters_at_end(client: &Client) -> anyhow::Result<Vec<ConsumedRecord>> {
    let topic = client.admin().describe_topic(JOBS.name).await?;
    let queue = client.queue(GROUP).describe().await?;
    for state in &topic.partitions {
        let (end, status) = (state.high_watermark, queue.partitions.iter().find(|it| it.partition == state.partition));
        anyhow::ensure!(status.map_or(0, |status| status.offset) == end, "the log ends at {end}: {status:?}");
    }
    let topic = client.admin().describe_topic(DEAD_LETTERS.name).await?;
    let mut consumer = client.consumer(DEAD_LETTERS.name).from(StartAt::Earliest).build().await?;
    let mut letters = Vec::new();
    for _ in 0..topic.partitions.first().map_or(0, |state| state.high_watermark) {
        letters.extend(consumer.next().await?);
    }
    Ok(letters)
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
