//! A queue whose older jobs are only in the bucket.

use std::time::Duration;

use busbar_broker::service::queues::Exchange;
use busbar_machine::catalog::TopicConfig;
use busbar_proto::batch::{BatchBuilder, BatchOptions, Compression, NO_HEADERS};

use super::{TIERED, World, send_batch};
use crate::tests::{CONTEXT, TIMEOUT, TOPIC, queues::request};

/// Asks until jobs are leased, and returns the first offset.
async fn lease(world: &World, records_max: usize) -> u64 {
    let (worker, exchange) = request(TOPIC, None);
    let exchange = Exchange { wait: Duration::from_secs(1), records_max, bytes_max: 8 << 20, ..exchange };
    let attempts = async {
        loop {
            let mut response = world.node.broker().queues.exchange(&CONTEXT, &worker, exchange.clone()).await.unwrap();
            match response.leased.pop() {
                Some((_, Ok(leased))) => return leased.records[0].offset.get(),
                Some((_, Err(refusal))) => assert!(refusal.reason.is_retryable(), "{refusal}"),
                None => {}
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, attempts).await.expect("a lease")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_job_that_the_bucket_cannot_deliver_holds_up_no_local_job() {
    let world = World::start(1, TopicConfig::default(), 1 << 20).await;
    world.publish(0..1).await;
    // The queue does not cache a batch that is this large when decompressed, so the lease needs the bucket.
    let mut large = BatchBuilder::new(BatchOptions { compression: Compression::Zstd, max_bytes: 8 << 20 });
    large.push(1, None, Some(&vec![0; 5 << 20]), NO_HEADERS).unwrap();
    send_batch(&world.replicas()[0], large).await.await.unwrap().unwrap();
    assert_eq!(lease(&world, 1).await, 0);

    world.reconfigure(|config| config.remote = TIERED).await.unwrap();
    world.wait_until_only_remote().await;
    *world.bucket.is_down.lock() = true;

    world.publish(2..3).await;
    assert_eq!(lease(&world, 10).await, 2);

    *world.bucket.is_down.lock() = false;
    assert_eq!(lease(&world, 10).await, 1);
    world.node.shutdown().await;
}
