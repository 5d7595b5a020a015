//! Scheduled records, which a group and a queue both consume. *Reminders* are plain ones: some are in transactions, and
//! some are trimmed or leave the local disks while they wait. *Timers* are replaced and cancelled.
//!
//! No record may be early, aborted, or a timer that was cancelled a second before. Each other one must be delivered, also
//! in a cluster that is restored while the record waits. A cancelled timer must hold no offset back.

mod ledger;
mod readers;
mod writers;

use std::time::Duration;

use anyhow::ensure;
use busbar_broker::service::queues::settings;
use busbar_client::{Cleanup, Client, Retention, TopicOptions};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use self::ledger::Reader;
pub use self::ledger::ScheduleLedger;
use super::{
    REPLICAS, Workload, create,
    topics::{REMINDERS, TIMERS},
};
use crate::os;

const READERS_OF_EACH_KIND: usize = 2;
const LEASE: Duration = Duration::from_secs(3);
/// A record with this delay stays waiting until the end of a run.
const FAR_MS: i64 = 24 * 3_600_000;
/// With a limit, the audit of the bucket accepts trims. No record gets that old.
const RETENTION_MS: u64 = 30 * FAR_MS as u64;
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Creates the topics and the queue, and starts the clients.
pub(super) async fn start(workload: &Workload, client: &Client) {
    // Without a limit on deliveries, no record ends as a dead letter.
    let changes = [(settings::LEASE, LEASE.as_millis().to_string()), (settings::DELIVERIES, "0".to_owned())];
    let changes = Vec::from(changes.map(|(name, value)| (name.to_owned(), Some(value))));
    while let Err(error) = client.queue(Reader::Queue.name()).configure(changes.clone()).await {
        tracing::debug!(%error, "the queue can't be configured yet");
        sleep(RETRY_DELAY).await;
    }

    let partitions = workload.load.keyed_partitions();
    let options = TopicOptions { partitions, replicas: REPLICAS as u32, ..TopicOptions::default() };
    let reminders = TopicOptions { retention_ms: Retention::Limit(RETENTION_MS), ..options.clone() };
    REMINDERS.created(&create(client, REMINDERS.name, reminders, 1).await.id);
    let timers = TopicOptions { key_index: true, cleanup: Cleanup::Compact, ..options };
    TIMERS.created(&create(client, TIMERS.name, timers, 1).await.id);

    writers::start(workload);
    start_readers(workload, &[REMINDERS.name, TIMERS.name], &workload.scheduled_end);
}

fn start_readers(workload: &Workload, topics: &'static [&'static str], end: &CancellationToken) {
    for reader in Reader::ALL {
        for _ in 0..READERS_OF_EACH_KIND {
            tokio::spawn(end.clone().run_until_cancelled_owned(readers::run(workload.clone(), reader, topics)));
        }
    }
}

/// Cancels the far timers, and waits until all near records are delivered and the timers' offsets are at their ends. The
/// readers then stop. No record may be in flight.
pub async fn check_scheduled(workload: Workload) {
    let client = workload.client().await;
    let near_ms = os::unix_ms() + FAR_MS / 2;
    let far_keys = workload.scheduled.lock().keys_due_after(near_ms);
    writers::cancel_all(&workload, &client, far_keys).await;

    wait_for_deliveries(&workload, near_ms).await;
    while let Err(error) = require_finished_timers(&client).await {
        workload.scheduled.lock().backlog = format!("{error:#}");
        sleep(RETRY_DELAY).await;
    }
    workload.scheduled_end.cancel();
}

/// Lets the far reminders become due in a restored cluster, and waits until they are delivered.
pub async fn check_restored_scheduled(workload: Workload) {
    let end = CancellationToken::new();
    start_readers(&workload, &[REMINDERS.name], &end);
    // The readers pass over the records first, so that they need the index.
    sleep(2 * LEASE).await;
    os::skip_days(2);

    wait_for_deliveries(&workload, os::unix_ms()).await;
    workload.scheduled.lock().count("restores");
    end.cancel();
}

async fn wait_for_deliveries(workload: &Workload, due_by_ms: i64) {
    loop {
        let Some(missing) = workload.scheduled.lock().first_missing(due_by_ms) else { return };
        workload.scheduled.lock().backlog = missing;
        sleep(RETRY_DELAY).await;
    }
}

async fn require_finished_timers(client: &Client) -> anyhow::Result<()> {
    let topic = client.admin().describe_topic(TIMERS.name).await?;
    for reader in Reader::ALL {
        let described = client.admin().describe_group(reader.name()).await?;
        for state in &topic.partitions {
            let mut partitions = described.partitions.iter();
            let progress = partitions.find(|it| it.topic == TIMERS.name && it.partition == state.partition);
            let offset = progress.and_then(|it| it.committed.as_ref()).map_or(0, |committed| committed.offset);
            let end = state.high_watermark;
            ensure!(offset == end, "the timers end at {end}, and the {reader:?} has {progress:?}");
        }
    }
    Ok(())
}
