//! Checks the queue after the faults: first without workers, if they are stopped, and then until it has finished.

use std::{sync::Arc, time::Duration};

use busbar_broker::service::{Broker, ClientProtocol, RequestContext};
use busbar_client::{Client, Producer, StartAt};
use busbar_machine::group::queue::PartitionStatus;
use tokio::time::sleep;

use super::{
    DEAD_LETTERS, GROUP, JOBS, JOBS_PARTITIONS, QueueLoad, RETRY_DELAY, Workload,
    job::{Job, Poison},
    ledger::End,
    operator::POLICY,
    producer, send,
};

/// All leases, backoffs and delays from the time of the faults end within this time, and a coordinator has asked twice.
const SETTLE_TIME: Duration = Duration::from_secs(30);
/// Longer than a partition without jobs stays open.
const IDLE_TIME: Duration = Duration::from_secs(65);
const COUNT_TIME: Duration = Duration::from_secs(12);

/// Ends the policy, and checks the queue if its workers are stopped. Returns whether they are. No job may be in flight.
pub async fn check_idle_queue(workload: Workload, load: QueueLoad) -> bool {
    let client = workload.client().await;
    while load.has_policy && client.admin().policies().delete(POLICY).await.is_err_and(|error| error.is_retryable()) {
        sleep(RETRY_DELAY).await;
    }
    workload.queue.lock().begin_calm();
    let is_idle = workload.queue.lock().is_idle;
    if is_idle {
        check_without_workers(&workload, &client, load).await;
    }
    is_idle
}

/// Waits until each partition with waiting jobs is open on its leader. It runs on a node: clients get the same counts
/// for a closed partition, so they would notice only the rare lease that an election has left behind.
pub async fn wait_for_open_partitions(broker: Arc<Broker>) -> anyhow::Result<()> {
    let context = RequestContext::anonymous(ClientProtocol::Grpc);
    let group = GROUP.parse()?;
    let is_served = |it: &PartitionStatus| it.leader.as_ref().is_some_and(|leader| leader.is_open || it.waiting() == 0);
    while !broker.queue_admin.describe(&context, &group).await.is_ok_and(|it| it.partitions.iter().all(is_served)) {
        sleep(RETRY_DELAY).await;
    }
    Ok(())
}

/// Starts the workers again, and checks how each job has ended.
pub async fn check_queue(workload: Workload) {
    let client = workload.client().await;
    let producer = producer(&workload, &client).await;
    workload.queue.lock().is_idle = false;
    for poison in [Some(Poison::BacksOff), None] {
        send_to_each(&workload, &producer, poison, None).await;
        sleep(Duration::from_secs(1)).await;
    }
    loop {
        match read_end(&client).await {
            Ok(end) => return workload.queue.lock().check(&end),
            Err(error) => workload.queue.lock().backlog = format!("{error:#}"),
        }
        sleep(RETRY_DELAY).await;
    }
}

async fn send_to_each(workload: &Workload, producer: &Producer, poison: Option<Poison>, delay: Option<Duration>) {
    for partition in 0..JOBS_PARTITIONS {
        let job = Job::plain(workload.queue.lock().next_id(), partition, poison, delay);
        if let Some(outcome) = send(workload, producer, job).await {
            outcome.await;
        }
    }
}

/// Leases end, dead letters are stored, and a delayed job counts as delayed until it is due.
async fn check_without_workers(workload: &Workload, client: &Client, load: QueueLoad) {
    let producer = producer(workload, client).await;
    workload.queue.lock().count("idle-periods");
    sleep(SETTLE_TIME).await;
    send_to_each(workload, &producer, None, Some(IDLE_TIME - SETTLE_TIME)).await;
    for (pause, delayed) in [(COUNT_TIME, 1), (IDLE_TIME - SETTLE_TIME, 0)] {
        sleep(pause).await;
        let Ok(queue) = client.queue(GROUP).describe().await else { continue };
        for backlog in queue.partitions.into_iter().filter_map(|partition| partition.backlog) {
            // A window may be full before that job is read, and retention may remove it.
            let is_known = load.window.is_none() && load.retention.is_none();
            if backlog.leased + backlog.given_up > 0 || (is_known && backlog.delayed != delayed) {
                workload.queue.lock().report(&format!("without workers, with {delayed} delayed: {backlog:?}"), []);
            }
        }
    }
}

/// Fails until the queue's offsets have reached the ends of its partitions.
async fn read_end(client: &Client) -> anyhow::Result<End> {
    let topic = client.admin().describe_topic(JOBS.name).await?;
    let queue = client.queue(GROUP).describe().await?;
    for state in &topic.partitions {
        let end = state.high_watermark;
        let status = queue.partitions.iter().find(|it| it.partition == state.partition);
        anyhow::ensure!(status.map_or(0, |status| status.offset) == end, "the log ends at {end}: {status:?}");
    }
    // Asked again, because the queue may have reached those ends by a later removal.
    let topic = client.admin().describe_topic(JOBS.name).await?;
    let log_starts = topic.partitions.iter().map(|state| (state.partition, state.log_start)).collect();
    let dropped = queue.partitions.iter().map(|status| status.dropped).sum();
    let topic = client.admin().describe_topic(DEAD_LETTERS.name).await?;
    let mut consumer = client.consumer(DEAD_LETTERS.name).from(StartAt::Earliest).build().await?;
    let mut letters = Vec::new();
    for _ in 0..topic.partitions.first().map_or(0, |state| state.high_watermark) {
        letters.extend(consumer.next().await?);
    }
    Ok(End { letters, log_starts, dropped })
}
