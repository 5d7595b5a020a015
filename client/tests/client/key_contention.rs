//! Many updates of one key: the publishes that they share, the cached history, and the turns of several clients.

use std::{cell::Cell, pin::pin, time::Duration};

use busbar_client::{
    Cleanup, FromJob, HandlerError, Job, KeyError, Keys, Reason, Record, TopicOptions, UpdateError, Version,
};
use futures::{
    future::{join_all, try_join_all},
    poll,
};
use tokio::time::{Instant, timeout};

use crate::{
    fake::{Cluster, PublishFault},
    soon,
};

async fn start(cleanup: Cleanup) -> anyhow::Result<(Cluster, Keys)> {
    let cluster = Cluster::start(1);
    let client = cluster.client().await;
    client.admin().create_topic("t", TopicOptions { replicas: 1, cleanup, ..TopicOptions::store() }).await?;
    let keys = client.keys("t");
    keys.put("k", "0").await?;
    Ok((cluster, keys))
}

fn publishes(cluster: &Cluster) -> usize {
    cluster.edit_all(|state| state.access.calls.get("PublishIf").copied().unwrap_or_default())
}

thread_local! {
    static DECODED: Cell<usize> = const { Cell::new(0) };
}

/// A counter's value. Each test has a thread of its own, on which it counts the decoded records.
struct Count(u64);

impl FromJob for Count {
    fn from_job(job: &Job) -> Result<Self, HandlerError> {
        DECODED.set(DECODED.get() + 1);
        Ok(Self(std::str::from_utf8(job.value())?.parse()?))
    }
}

fn next(history: &[Count]) -> Result<([Record; 1], u64), UpdateError> {
    let count = history.last().map_or(0, |last| last.0) + 1;
    Ok(([Record::new(count.to_string())], count))
}

async fn increment(keys: &Keys) -> Result<u64, UpdateError> {
    keys.update("k").run_returning(next).await
}

async fn append(keys: &Keys, record: Record) -> Result<Option<Version>, UpdateError> {
    keys.update("k").run(|_: &[Job]| Ok([record.clone()])).await
}

fn counted_to(last: u64) -> Vec<String> {
    (0..=last).map(|count| count.to_string()).collect()
}

#[tokio::test(start_paused = true)]
async fn concurrent_updates_share_publishes_and_get_their_own_results() -> anyhow::Result<()> {
    for (cleanup, expected) in [(Cleanup::Delete, 1), (Cleanup::Compact, 4)] {
        let (cluster, keys) = start(cleanup).await?;
        let before = publishes(&cluster);
        let mut counts = try_join_all((0..64).map(|_| increment(&keys))).await?;
        counts.sort_unstable();
        assert_eq!(counts, (1..=64).collect::<Vec<_>>());
        assert_eq!(cluster.values(0), counted_to(64));
        assert_eq!(publishes(&cluster) - before, expected, "{cleanup:?}");

        let values = ["x", "y", "z"];
        let versions = try_join_all(values.map(|value| append(&keys, Record::new(value)))).await?;
        for (value, version) in values.into_iter().zip(versions) {
            assert_eq!(cluster.values(0)[version.expect("a version").offset() as usize], value);
        }
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_record_is_decoded_once_and_the_cache_sees_other_writers() -> anyhow::Result<()> {
    let (cluster, keys) = start(Cleanup::Delete).await?;
    for _ in 0..30 {
        increment(&keys).await?;
    }
    assert_eq!(DECODED.get(), 30);

    let other = cluster.client().await.keys("t");
    other.put("k", "100").await?;
    let read = |history: &[Count]| Ok::<_, UpdateError>((None, (history.len(), history.last().map(|last| last.0))));
    assert_eq!(keys.update("k").run_returning(read).await?, (32, Some(100)));

    // A trim can remove the start of a history without changing its end.
    cluster.edit(0, |partition| partition.log.start = 30);
    assert!(matches!(keys.update("k").run_returning(read).await, Err(UpdateError::Truncated { log_start: 30 })));
    assert_eq!(keys.update("k").accept_truncated_history().run_returning(read).await?, (2, Some(100)));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn an_erased_record_truncates_a_history_until_the_next_tombstone() -> anyhow::Result<()> {
    let read = |history: &[Job]| Ok::<_, UpdateError>((None, history.len()));
    // The gap is on the only page, and then on the first of two.
    for records in [5_u64, 1_005] {
        let (cluster, keys) = start(Cleanup::Delete).await?;
        keys.publish_if([Record::tombstone("k")], []).await?;
        for _ in 0..records {
            keys.put("k", "1").await?;
        }
        let erased = records - 1;
        cluster.edit(0, |partition| partition.erased.insert(erased));

        // The second round starts from the cached history.
        for _ in 0..2 {
            let refused = keys.update("k").run_returning(read).await;
            assert!(
                matches!(refused, Err(UpdateError::Truncated { log_start }) if log_start == erased + 1),
                "{refused:?}"
            );
            assert_eq!(keys.update("k").accept_truncated_history().run_returning(read).await? as u64, records - 1);
        }

        keys.publish_if([Record::tombstone("k")], []).await?;
        keys.put("k", "1").await?;
        assert_eq!(keys.update("k").run_returning(read).await?, 1);
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_cached_history_loses_a_record_that_is_erased_later() -> anyhow::Result<()> {
    let read = |history: &[Job]| Ok::<_, UpdateError>((None, history.len()));
    let (cluster, keys) = start(Cleanup::Delete).await?;
    for _ in 0..4 {
        keys.put("k", "1").await?;
    }
    assert_eq!(keys.update("k").run_returning(read).await?, 5);

    cluster.edit(0, |partition| partition.erased.insert(1));
    cluster.edit(0, |partition| partition.log.erasure_count += 1);
    let refused = keys.update("k").run_returning(read).await;
    assert!(matches!(refused, Err(UpdateError::Truncated { log_start: 2 })), "{refused:?}");
    assert_eq!(keys.update("k").accept_truncated_history().run_returning(read).await?, 4);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn an_error_is_not_returned_if_what_its_function_saw_is_never_stored() -> anyhow::Result<()> {
    let (cluster, keys) = start(Cleanup::Delete).await?;
    cluster.edit(0, |partition| partition.publish_faults.push_back(PublishFault::Deny));
    let mut seen = Vec::new();
    let require_zero = |history: &[Count]| {
        let count = history.last().map_or(0, |last| last.0);
        seen.push(count);
        anyhow::ensure!(count == 0, "the counter is {count}");
        Ok(None::<Record>)
    };

    let (denied, checked) = tokio::join!(increment(&keys), keys.update("k").run(require_zero));
    assert!(matches!(denied, Err(UpdateError::Key(KeyError::Failed(_)))), "{denied:?}");
    assert_eq!(checked?, None);
    assert_eq!(seen, [1, 0]);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn an_invalid_record_fails_only_its_own_update() -> anyhow::Result<()> {
    let oversized = Record::new("x".repeat(2 << 20));
    for invalid in [oversized, Record::new("0").partition(7), Record::new("0").send_before(std::time::UNIX_EPOCH)] {
        let (cluster, keys) = start(Cleanup::Delete).await?;
        let (first, refused, last) = tokio::join!(increment(&keys), append(&keys, invalid), increment(&keys));
        assert!(refused.is_err_and(|error| error.has_no_side_effects()));
        assert_eq!((first?, last?), (1, 2));
        assert_eq!(cluster.values(0), counted_to(2));
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_function_gets_only_true_offsets() -> anyhow::Result<()> {
    let (cluster, keys) = start(Cleanup::Delete).await?;
    keys.put("other", "-").await?;
    let refer = |history: &[Job]| {
        Ok::<_, UpdateError>(history.last().map(|last| Record::new(format!("after {}", last.offset()))))
    };
    try_join_all((0..3).map(|_| keys.update("k").run(refer))).await?;
    assert_eq!(cluster.values(0), ["0", "-", "after 0", "after 2", "after 3"]);

    let copy_last = |history: &[Job]| Ok::<_, UpdateError>((None, history.last().cloned()));
    let (version, last) = tokio::join!(append(&keys, Record::new("x")), keys.update("k").run_returning(copy_last));
    assert_eq!(last?.map(|last| last.offset()), version?.map(Version::offset));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_caller_that_is_dropped_or_not_polled_holds_up_no_other() -> anyhow::Result<()> {
    let (cluster, keys) = start(Cleanup::Delete).await?;
    let mut unpolled = pin!(increment(&keys));
    assert!(poll!(&mut unpolled).is_pending());
    assert_eq!(soon("a later call", increment(&keys)).await?, 1);
    assert_eq!(unpolled.await?, 2);

    // The first caller leaves while the publish that it shares is in flight.
    cluster.edit(0, |partition| partition.publish_faults.push_back(PublishFault::Slow(Duration::from_secs(2))));
    let (dropped, kept) = tokio::join!(timeout(Duration::from_secs(1), increment(&keys)), increment(&keys));
    assert!(dropped.is_err());
    assert_eq!(kept?, 4);
    assert_eq!(cluster.values(0), counted_to(4));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn an_outage_fails_the_queued_updates_together() -> anyhow::Result<()> {
    let (cluster, keys) = start(Cleanup::Compact).await?;
    cluster.edit(0, |partition| partition.key_read_faults.push_back(Reason::InvalidArgument));
    let results = join_all((0..40).map(|_| increment(&keys))).await;
    assert!(results.iter().all(Result::is_err), "{results:?}");
    assert_eq!(increment(&keys).await?, 1);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn three_busy_clients_take_turns() -> anyhow::Result<()> {
    let (cluster, _) = start(Cleanup::Compact).await?;
    let until = Instant::now() + Duration::from_millis(500);
    let compete = async |_| {
        let keys = cluster.client().await.keys("t");
        let repeat = async |_| {
            let mut calls = 0_u64;
            while Instant::now() < until {
                increment(&keys).await?;
                calls += 1;
            }
            anyhow::Ok(calls)
        };
        anyhow::Ok(try_join_all((0..4).map(repeat)).await?.into_iter().sum::<u64>())
    };

    let shares = try_join_all((0..3).map(compete)).await?;
    let total: u64 = shares.iter().sum();
    assert_eq!(cluster.values(0), counted_to(total));
    assert!(shares.iter().all(|share| share * 6 > total), "{shares:?}");
    Ok(())
}
