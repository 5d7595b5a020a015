//! Tests of a queue's timers through the handlers of one node.

use busbar_broker::service::queues::{Action, Exchange, Settlement};
use busbar_machine::catalog::{Cleanup, Topic};

use super::{
    key_expiry::{indexed, new_disk, publish_batch, put, start_with_topic, values},
    queues::request,
    *,
};

const DUE: [(&str, &str); 1] = [("busbar-deliver-at", "1000000000000")];

/// Leases one record, and gives it back if it is the first of the log. Returns its offset.
async fn lease_and_release_first(broker: &Broker) -> Option<Offset> {
    let (worker, exchange) = request(TOPIC, None);
    let (_, leased) = broker.queues.exchange(&CONTEXT, &worker, exchange).await.ok()?.leased.pop()?;
    let leased = leased.ok()?;
    let offset = leased.records[0].offset;
    if offset == Offset::ZERO {
        let action = Action::Release { after: Duration::ZERO, reason: None };
        let settlement = Settlement { offsets: offset..offset.advance(1), lease_id: Some(leased.lease_id), action };
        let (worker, exchange) = request(TOPIC, Some(settlement));
        let release =
            async || broker.queues.exchange(&CONTEXT, &worker, exchange.clone()).await.ok()?.settled.pop()?.ok();
        eventually("the record is released", release).await;
    }
    Some(offset)
}

#[tokio::test]
async fn a_job_that_was_read_before_its_topic_was_compacted_is_a_timer_too() {
    let node = start_with_topic(&new_disk(), indexed(Cleanup::Delete)).await;
    let broker: &Broker = node.broker();
    put(broker, "job", &DUE).await;
    assert_eq!(eventually("the job is leased", async || lease_and_release_first(broker).await).await, Offset::ZERO);

    let compact =
        |topic: &Topic| Ok((TopicConfig { cleanup: Cleanup::Compact, ..topic.config }, topic.properties.clone()));
    let is_dry_run = false;
    broker.topics.reconfigure(&CONTEXT, &TOPIC.to_string(), is_dry_run, Consent::Given, compact).await.unwrap();
    let replacement = put(broker, "job", &[]).await;

    // Nothing is acknowledged, so the queue's offset moves only if the replaced timer is dropped.
    let (worker, _) = request(TOPIC, None);
    let moved_offset = async || {
        lease_and_release_first(broker).await;
        let partition = broker.queue_admin.describe(&CONTEXT, &worker.group).await.ok()?.partitions.pop()?;
        Some(partition.offset.get()).filter(|offset| *offset > 0)
    };
    assert_eq!(eventually("the replaced timer is dropped", moved_offset).await, replacement);
    node.shutdown().await;
}

#[tokio::test]
async fn consecutive_jobs_with_one_delay_are_each_leased_once() {
    const BATCHES: u64 = 3;
    const JOBS_PER_BATCH: u64 = 50;

    let node = start_with_topic(&new_disk(), TopicConfig::default()).await;
    let broker: &Broker = node.broker();
    let due_ms = (broker.clock().unix_ms() + 2_000).to_string();
    let headers = [("busbar-deliver-at", due_ms.as_str())];
    for batch in 0..BATCHES {
        let keys: Vec<String> = (0..JOBS_PER_BATCH).map(|job| format!("{batch}-{job}")).collect();
        publish_batch(broker, values(keys.iter().map(|key| (key.as_str(), &headers[..])))).await.unwrap();
    }

    let (worker, exchange) = request(TOPIC, None);
    let exchange = Exchange { records_max: 1_000, ..exchange };
    let lease = async || broker.queues.exchange(&CONTEXT, &worker, exchange.clone()).await.ok()?.leased.pop()?.1.ok();
    let mut offsets = Vec::new();
    while (offsets.len() as u64) < BATCHES * JOBS_PER_BATCH {
        let leased = eventually("due jobs are leased", lease).await;
        offsets.extend(leased.records.iter().map(|record| record.offset.get()));
    }
    offsets.sort_unstable();
    assert_eq!(offsets, Vec::from_iter(0..BATCHES * JOBS_PER_BATCH));
    node.shutdown().await;
}
