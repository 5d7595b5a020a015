//! Tests what the sequencer does with the tombstones of expired keys while other records are in flight.

use std::time::Duration;

use busbar_delivery::times::KEY_EXPIRES_AT;
use busbar_machine::catalog::{Cleanup, TopicConfig};
use busbar_proto::{
    Offset, PartitionId, Reason,
    batch::{BatchBuilder, BatchOptions, ProducerState},
    partition_of_key,
};
use bytes::Bytes;

use super::{
    World,
    records::{keyed, send},
};

/// A batch in which each key has expired.
fn expired(keys: &[String]) -> Bytes {
    let mut builder = BatchBuilder::new(BatchOptions::default());
    for key in keys {
        builder.push(1, Some(key.as_bytes()), Some(&b"x"[..]), &[(KEY_EXPIRES_AT, "1000000000000")]).unwrap();
    }
    builder.build(ProducerState::NONE)
}

async fn versions(world: &World, keys: &[String]) -> Vec<Option<u64>> {
    let keys: Vec<Bytes> = keys.iter().cloned().map(Bytes::from).collect();
    loop {
        match world.replica.locate_unexpired(&keys).await {
            Ok((_, found)) => return found.into_iter().map(|record| Some(record?.offset.get())).collect(),
            Err(refusal) => assert_eq!(refusal.reason, Reason::KeyIndexUnavailable, "{refusal}"),
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

test_both_layouts!(a_renewal_in_flight_saves_its_key_and_each_other_gets_one_tombstone);

async fn a_renewal_in_flight_saves_its_key_and_each_other_gets_one_tombstone(partitions: u32) {
    let config = TopicConfig { key_index: true, cleanup: Cleanup::Compact, ..TopicConfig::default() };
    let world = World::with_partitions(config, 64 << 10, partitions).await;
    let is_own = |key: &String| partition_of_key(key.as_bytes(), partitions) == PartitionId::new(0);
    let keys: Vec<String> = (0..100).map(|number| format!("key {number}")).filter(is_own).take(3).collect();
    send(&world, expired(&keys)).await.unwrap();
    // A lookup without keys waits for the index.
    world.driven(versions(&world, &[])).await;

    // The log is not driven, so the reads find the old version, and the renewal is ahead of their tombstones.
    let renewal = world.publish_batch(keyed(&[(1, &keys[1])], b"y", ProducerState::NONE)).await;
    let reads = async { tokio::join!(versions(&world, &keys), versions(&world, &keys)) };
    let mut reads = Box::pin(reads);
    assert!(tokio::time::timeout(Duration::from_millis(20), &mut reads).await.is_err());

    let (first, second) = world.driven(reads).await;
    assert_eq!(first, [None, Some(3), None]);
    assert_eq!(second, first);
    assert_eq!(renewal.await.unwrap().unwrap().base_offset, Offset::new(3));
    assert_eq!(world.replica.bounds().1, Offset::new(6));
    world.stop().await;
}
