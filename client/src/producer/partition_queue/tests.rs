//! Decisions that a partition queue makes without a stream.

use busbar_proto::{ProducerId, batch::Compression, filter::DigestNames};

use super::*;
use crate::{
    producer::batcher::Times,
    record::Record,
    resilience::broker_health::{BrokerHealth, HealthPolicy},
};

fn identity(epoch: i16) -> Identity {
    Identity { id: ProducerId::new(7), epoch: ProducerEpoch::new(epoch) }
}

/// A queue whose batches hold two records and whose window holds one batch.
fn queue(now: Instant) -> PartitionQueue {
    let batching = BatcherOptions {
        batch_bytes: 1000,
        batch_bytes_max: 2000,
        compression: Compression::None,
        compresses_to_fit: false,
        linger: Duration::ZERO,
        eager_batches: 1,
        delivery_timeout: Duration::from_secs(30),
        digest: DigestNames::default(),
        compacted: false,
    };
    let broker_health = Arc::new(BrokerHealth::new(HealthPolicy { retry_budget: None, circuit_breaker: None }));
    let settings = Arc::new(Settings::new(batching.delivery_timeout, broker_health));
    let in_flight_max = 1;
    let claimed = None;
    let limit_changed = false;
    let options = QueueOptions { batching, in_flight_max, settings, claimed, transactional: false, limit_changed, now };
    PartitionQueue::new("t".into(), PartitionId::new(0), options)
}

fn push(queue: &mut PartitionQueue, now: Instant) {
    let times = Times { timestamp_ms: 0, send_before: None };
    queue.batcher.push(&Record::new(vec![7; 400]), times, 400, || now).expect("fits");
}

#[test]
fn a_full_batch_does_not_enter_a_full_window() {
    let now = Instant::now();
    let mut queue = queue(now);
    queue.window.identify(identity(0));
    push(&mut queue, now);
    assert!(queue.may_fill(|| now));
    queue.admit_oldest(None);
    for _ in 0..3 {
        push(&mut queue, now);
    }
    assert!(queue.batcher.is_ready(queue.window.len(), || now), "one is full");
    assert!(!queue.may_fill(|| now));
}

#[test]
fn an_epoch_bump_is_awaited_until_it_is_replaced_or_the_queue_is_empty() {
    let now = Instant::now();
    let mut queue = queue(now);
    push(&mut queue, now);
    queue.next_identity = Some(identity(5));
    assert!(queue.waits_for(identity(5)));
    assert!(!queue.waits_for(identity(6)));
    queue.batcher.take().expect("the record's batch");
    assert!(!queue.waits_for(identity(5)), "no batch needs the identity");
}
