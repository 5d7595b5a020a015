//! The work that a linger causes on a wide topic.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use busbar_client::env::{Entropy, Env, SeededEntropy};

use crate::{
    fake::{Cluster, record},
    soon,
};

const PARTITIONS: u32 = 1000;
const BATCHES: u32 = 40;

/// A producer draws a random number for each partition that it checks, so this counts the checks.
struct CountingEntropy {
    source: SeededEntropy,
    draws: AtomicU32,
}

impl Entropy for CountingEntropy {
    fn next_u64(&self) -> u64 {
        self.draws.fetch_add(1, Ordering::Relaxed);
        self.source.next_u64()
    }
}

#[tokio::test(start_paused = true)]
async fn the_end_of_a_linger_does_not_sweep_all_partitions() {
    let cluster = Cluster::start(2);
    cluster.create("t", PARTITIONS);
    let entropy = Arc::new(CountingEntropy { source: SeededEntropy::new(0), draws: AtomicU32::new(0) });
    let clock = cluster.edit_all(|state| state.clock);
    let env = Env::new(Arc::new(clock), entropy.clone()).with_dialer(cluster.network.clone());
    let client = cluster.builder().env(env).build().await.expect("a client");
    let producer = client.producer("t").name("wide").linger(Duration::from_millis(5));
    let producer = producer.build().await.expect("a producer");
    tokio::time::sleep(Duration::from_secs(1)).await;
    let first_checks = entropy.draws.swap(0, Ordering::Relaxed);
    assert!(first_checks >= PARTITIONS, "the count must show the sweep at the start, or it proves nothing");

    for partition in 0..BATCHES {
        let send = |number| producer.try_send(record(number).partition(partition)).expect("room");
        soon("deliveries", futures::future::try_join_all([send(0), send(1)])).await.expect("stored");
    }
    assert_eq!(producer.stats().batches, u64::from(BATCHES), "each batch lingered for its second record");
    // The search for silent leaders may cause a few.
    let sweeps = entropy.draws.load(Ordering::Relaxed) / PARTITIONS;
    assert!(sweeps < BATCHES / 4, "{sweeps} sweeps for {BATCHES} batches");
}
