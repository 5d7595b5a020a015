//! A queue under a rate limit, and the stored state of feature level 10.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use busbar_client::{Client, PullOptions, Queue, Record, Settle, StartAt, TopicOptions};
use busbar_tests::{
    cli::Busbar,
    process::ProcessCluster,
    wait::{eventually, within},
};
use futures::future::try_join_all;

use crate::released::{LIMIT, start_single_node_with, unpack};

/// Finishes one job, and returns the number of its deliveries.
async fn work(queue: &Queue) -> anyhow::Result<u32> {
    let mut options = PullOptions::default();
    options.max_records = 1;
    options.wait = Duration::from_secs(10);
    loop {
        if let Some(leased) = queue.pull(&["t"], options.clone()).await?.pop() {
            ensure!(!leased.lease.is_zero(), "the lease has ended before it arrived");
            queue.settle(vec![(leased.receipt, Settle::Ack)]).await.remove(0)?;
            return Ok(leased.deliveries);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn workers_wait_for_a_rate_limit_before_their_leases_begin() -> anyhow::Result<()> {
    const WORKERS: usize = 30;
    let cluster = ProcessCluster::start_with(1, &[]).await?;
    let client = cluster.client().await?;
    client.admin().create_topic("t", TopicOptions { replicas: 1, ..TopicOptions::default() }).await?;
    let producer = client.producer("t").build().await?;
    for _ in 0..WORKERS {
        producer.send(Record::new("job")).await?.await?;
    }
    let queue = client.queue("q");
    // The lease outlasts a stall, but not the 5 s for which the last workers wait.
    let lease = vec![("share.record.lock.duration.ms".to_owned(), Some("4000".to_owned()))];
    eventually(LIMIT, "the cluster has queues", || async { Ok(queue.configure(lease.clone()).await?) }).await?;
    let policy = r#"{"name": "slow", "topics": ["t"], "rate_limit": {"consume_records_per_second": 5}}"#;
    client.admin().policies().apply(policy).await?;

    let deliveries = within(LIMIT, "all jobs are done", try_join_all((0..WORKERS).map(|_| work(&queue)))).await?;
    assert_eq!(deliveries, [1; WORKERS]);
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn a_job_that_is_handed_back_uses_no_rate_limit() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_with(1, &[]).await?;
    let client = cluster.client().await?;
    client.admin().create_topic("t", TopicOptions { replicas: 1, ..TopicOptions::default() }).await?;
    // Compression can't make this job much smaller.
    let job: Vec<u8> = (0..50_000_u32).flat_map(|number| number.wrapping_mul(0x9E37_79B9).to_le_bytes()).collect();
    client.producer("t").build().await?.send(Record::new(job)).await?.await?;
    let queue = client.queue("q");
    eventually(LIMIT, "the cluster has queues", || async { Ok(queue.start(&["t"], StartAt::Earliest).await?) }).await?;
    // One delivery takes the limit of more than a minute.
    let policy = r#"{"name": "slow", "topics": ["t"], "rate_limit": {"consume_bytes_per_second": 1024}}"#;
    client.admin().policies().apply(policy).await?;

    let mut options = PullOptions::default();
    options.wait = Duration::from_secs(30);
    let release = Settle::Release { after: Duration::ZERO };
    let nack = Settle::Nack { after: Some(Duration::ZERO), reason: "failed".to_owned() };
    for settle in [release.clone(), release, nack] {
        let leased = queue.pull(&["t"], options.clone()).await?.pop().context("a released job was charged")?;
        queue.settle(vec![(leased.receipt, settle)]).await.remove(0)?;
    }

    options.wait = Duration::from_millis(500);
    assert!(queue.pull(&["t"], options).await?.is_empty(), "a failed job was not charged");

    eventually(LIMIT, "why names the rate limit", || async {
        let delivery = client.admin().why("t", 0, 0).group("q").run().await?.groups.remove(0);
        ensure!(delivery.detail.contains("rate limit"), "{delivery:?}");
        ensure!(delivery.policy.as_ref().is_some_and(|policy| &*policy.name == "slow"), "{delivery:?}");
        Ok(())
    })
    .await?;
    cluster.finish().await
}

/// `level-10.sh` says what this fixture holds.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs xz"]
async fn level_10_opens_whole_and_its_queue_goes_on_without_a_worker() -> anyhow::Result<()> {
    let dir = unpack("level-10.tar.xz").await?;
    let _node = start_single_node_with(dir.path(), 27620, "").await?;
    let busbar = Busbar::new("127.0.0.1:27620".to_owned());
    busbar.text(&["topic", "create", "failed", "--replicas", "1"]).await?;
    assert_eq!(busbar.text(&["sub", "failed", "--count", "1"]).await?, "rejected\n");

    let queue = Client::connect("127.0.0.1:27620").await?.queue("resize");
    let mut jobs = Vec::new();
    let mut options = PullOptions::default();
    options.max_records = 10;
    options.wait = Duration::from_secs(30);
    while jobs.len() < 3 {
        let pulled = within(LIMIT, "jobs", async { Ok(queue.pull(&["jobs"], options.clone()).await?) }).await?;
        ensure!(!pulled.is_empty(), "{jobs:?}");
        jobs.extend(pulled.iter().map(|it| format!("{} {}", String::from_utf8_lossy(it.record.value()), it.attempt)));
        // The leases are short, so a later pull could get these jobs again.
        for settled in queue.settle(pulled.into_iter().map(|it| (it.receipt, Settle::Ack)).collect()).await {
            settled?;
        }
    }
    jobs.sort();
    assert_eq!(jobs, ["leased 2", "nacked 2", "new 1"]);
    Ok(())
}
