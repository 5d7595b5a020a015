//! Tests of a queue's timers through the handlers of one node.

use busbar_broker::service::queues::{Action, Settlement};
use busbar_machine::catalog::{Cleanup, Topic};

use super::{
    key_expiry::{indexed, new_disk, put, start_with_topic},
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
