//! What a shard decides by itself, without a link.

use busbar_proto::{ProducerId, batch::Compression, filter::DigestNames};

use super::*;
use crate::{producer::batcher::Times, record::Record};

fn identity(epoch: i16) -> Identity {
    Identity { id: ProducerId::new(7), epoch: ProducerEpoch::new(epoch) }
}

/// One whose batches are full with two of its records, and whose window has room for one batch.
fn shard(now: Instant) -> Shard {
    let batching = BatcherOptions {
        batch_bytes: 1000,
        batch_bytes_max: 2000,
        compression: Compression::None,
        linger: Duration::ZERO,
        eager_batches: 1,
        delivery_timeout: Duration::from_secs(30),
        digest: DigestNames::default(),
        compacted: false,
    };
    let (in_flight_max, circuit_breaker, named, limit_changed) = (1, None, true, false);
    let options = ShardOptions { batching, in_flight_max, circuit_breaker, named, limit_changed, now };
    Shard::new("t".into(), PartitionId::new(0), options)
}

fn push(shard: &mut Shard, now: Instant) {
    let times = Times { timestamp_ms: 0, send_before: None };
    shard.batcher.push(&Record::new(vec![7; 400]), times, 400, || now).expect("room");
}

#[test]
fn a_full_batch_is_no_reason_to_look_at_a_window_without_room() {
    let now = Instant::now();
    let mut shard = shard(now);
    shard.window.identify(identity(0));
    push(&mut shard, now);
    assert!(shard.may_fill(now));
    shard.admit_oldest();
    for _ in 0..3 {
        push(&mut shard, now);
    }
    assert!(shard.batcher.is_ready(shard.window.len(), now), "one is full");
    assert!(!shard.may_fill(now));
}

#[test]
fn an_heir_is_waited_for_until_another_one_is_or_nothing_is_left() {
    let now = Instant::now();
    let mut shard = shard(now);
    push(&mut shard, now);
    shard.heir = Some(identity(5));
    assert!(shard.waits_for(identity(5)) && !shard.waits_for(identity(6)));
    shard.batcher.take().expect("the record's batch");
    assert!(!shard.waits_for(identity(5)), "for whom?");
}
