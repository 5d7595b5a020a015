//! Retention by size that meets a transaction, with and without a bucket.

use super::*;

#[tokio::test]
async fn retention_by_size_waits_for_a_transaction_and_its_readers_and_then_resumes() {
    tokio::join!(hold_and_resume(RemoteConfig::default()), hold_and_resume(TIERED));
}

async fn hold_and_resume(remote: RemoteConfig) {
    let topic = TopicConfig { remote, retention_bytes: Some(1), ..TopicConfig::default() };
    let mut world = World::start(2, topic, 1 << 10).await;
    {
        let brokers = [&**world.node.broker()];
        let mut writer = Writer::init(&brokers, "a").await;
        writer.send(&brokers, TOPIC, 0).await.unwrap();
        assert_eq!(start_after_a_pass(&world).await, Offset::ZERO);
        writer.end(&brokers, Outcome::Commit).await;
    }
    if remote.is_enabled {
        world.wait_until_only_remote().await;
    }
    assert_eq!(start_after_a_pass(&world).await, Offset::ZERO);
    assert_eq!(read(&world.replicas()[0], 0, Isolation::Committed).await.unwrap()[0].1, "in a transaction");

    world.config.retention.after_transaction_ms = Millis::new(300);
    let world = world.restart(|_| {}).await;
    until("retention resumes without a new record", || world.replicas()[0].bounds().0 > Offset::ZERO).await;
    world.node.shutdown().await;
}

/// The log start of the transaction's partition, once retention has removed new records from the other.
async fn start_after_a_pass(world: &World) -> Offset {
    let replicas = world.replicas();
    let (_, end) = replicas[1].bounds();
    world.publish(0..10).await;
    until("retention has made a pass", || replicas[1].bounds().0 > end).await;
    replicas[0].bounds().0
}
