//! Locks: exclusion, takeovers, outages, lost responses, cancellation and drop. Times are exact, because time is paused.

use std::{cell::RefCell, time::Duration};

use busbar_client::{Cleanup, KeyError, Keys, Lock, LockError, Reason, Record, TopicOptions, testing::TestBroker};
use futures::{FutureExt as _, future::try_join_all};
use tokio::time::{Instant, sleep, timeout};

use crate::within;

const SECOND: Duration = Duration::from_secs(1);
const LEASE: Duration = Duration::from_secs(15);
const HOUR: Duration = Duration::from_secs(3600);

async fn locks() -> anyhow::Result<(TestBroker, Keys)> {
    let broker = TestBroker::start();
    let client = broker.client().await;
    let options = TopicOptions { key_index: true, cleanup: Cleanup::Compact, ..TopicOptions::default() };
    client.ensure_topic("locks", options).await?;
    Ok((broker, client.keys("locks")))
}

async fn acquire(keys: &Keys) -> Result<Lock, LockError> {
    within(HOUR, "the lock", keys.lock("l").acquire()).await
}

#[tokio::test(start_paused = true)]
async fn holders_never_overlap_and_their_tokens_rise() -> anyhow::Result<()> {
    let (broker, _keys) = locks().await?;
    let tokens = RefCell::new(Vec::new());
    let take_turn = async |_| {
        let lock = acquire(&broker.client().await.keys("locks")).await?;
        tokens.borrow_mut().push(lock.token());
        sleep(2 * LEASE).await;
        assert_eq!(tokens.borrow().last(), Some(&lock.token()));
        assert!(lock.is_held());
        lock.release().await
    };

    let start = Instant::now();
    try_join_all((0..4).map(take_turn)).await?;
    assert!(tokens.borrow().is_sorted_by(|a, b| a < b), "{tokens:?}");
    assert!(start.elapsed() < 9 * LEASE, "a release spares the next holder the lease");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn held_is_reported_after_a_renewal_even_under_a_long_lease() -> anyhow::Result<()> {
    let (_broker, keys) = locks().await?;
    let _lock = keys.lock("l").lease(HOUR).try_acquire().await?.expect("the lock is free");
    let before = keys.version("l").await?;

    assert!(within(4 * SECOND, "the result", keys.lock("l").try_acquire()).await?.is_none());
    assert_ne!(keys.version("l").await?, before);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn held_is_reported_if_the_holder_releases_before_its_next_renewal() -> anyhow::Result<()> {
    let (_broker, keys) = locks().await?;
    let lock = acquire(&keys).await?;
    let second = tokio::spawn(keys.lock("l").try_acquire());
    sleep(2 * SECOND).await;
    lock.release().await?;

    assert!(within(HOUR, "the result", second).await??.is_none());
    assert_eq!(keys.version("l").await?, None);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn of_simultaneous_tries_only_one_gets_the_lock_even_if_it_releases_at_once() -> anyhow::Result<()> {
    let (_broker, keys) = locks().await?;
    let try_once = async |_| {
        let Some(lock) = keys.lock("l").try_acquire().await? else { return Ok(0) };
        lock.release().await.map(|()| 1)
    };

    let runs: Vec<u32> = try_join_all((0..4).map(try_once)).await?;
    assert_eq!(runs.iter().sum::<u32>(), 1);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_dead_holder_is_replaced_after_its_own_lease() -> anyhow::Result<()> {
    let (_broker, keys) = locks().await?;
    let dead = keys.publish_if([Record::new("lease_ms=60000 token=0-0000000000000001").key("l")], []).await?;
    sleep(HOUR).await;

    let start = Instant::now();
    let lock = keys.lock("l").lease(SECOND).try_acquire().await?.expect("nobody has renewed the lock");
    assert_eq!(start.elapsed().as_secs(), 60);
    assert!(lock.token() > dead.offset());
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_holder_learns_of_its_loss_well_before_the_takeover() -> anyhow::Result<()> {
    let faults: [fn(&TestBroker); 3] = [
        TestBroker::disconnect,
        |broker| broker.refuse_publishes("locks", Reason::Overloaded),
        |broker| broker.lose_acknowledgements("locks"),
    ];
    for fault in faults {
        let (broker, keys) = locks().await?;
        let contender = broker.client().await.keys("locks");
        let start = Instant::now();
        let first = acquire(&keys).await?;
        let second = tokio::spawn(contender.lock("l").acquire());
        sleep(SECOND).await;

        fault(&broker);
        within(HOUR, "the loss", first.lost()).await;
        assert_eq!(start.elapsed().as_secs(), 12);
        broker.recover();

        let second = within(HOUR, "the takeover", second).await??;
        assert!(start.elapsed() >= LEASE);
        assert!(second.token() > first.token());
        assert!(!first.is_held());
        assert!(matches!(first.release().await, Err(LockError::Timeout { .. })));

        sleep(LEASE).await;
        second.release().await?;
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_frozen_holder_knows_at_once_and_stays_without_the_lock() -> anyhow::Result<()> {
    let (_broker, keys) = locks().await?;
    let lock = acquire(&keys).await?;

    // The first poll moves the clock, and no other task runs before the check.
    let _ = tokio::time::advance(LEASE).now_or_never();
    assert!(!lock.is_held());
    sleep(LEASE).await;
    assert!(!lock.is_held());
    assert_eq!(lock.lost().now_or_never(), Some(()));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_holder_recognises_a_renewal_whose_response_was_lost() -> anyhow::Result<()> {
    let (broker, keys) = locks().await?;
    let lock = keys.lock("l").lease(150 * SECOND).acquire().await?;

    // The fault outlasts the client's retries, so a renewal ends as unknown.
    broker.lose_acknowledgements("locks");
    sleep(60 * SECOND).await;
    broker.recover();
    assert!(timeout(150 * SECOND, lock.lost()).await.is_err());

    broker.lose_acknowledgements("locks");
    sleep(4 * SECOND).await;
    broker.recover();
    lock.release().await?;
    assert_eq!(keys.version("l").await?, None);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_claim_with_an_unknown_outcome_does_not_block_the_lock_for_its_lease() -> anyhow::Result<()> {
    let (broker, keys) = locks().await?;
    broker.lose_acknowledgements("locks");
    let failed = keys.lock("l").lease(HOUR).try_acquire().await;
    assert!(matches!(failed, Err(LockError::Key(KeyError::Unknown(_)))), "{failed:?}");
    assert!(keys.version("l").await?.is_some());

    broker.recover();
    within(LEASE, "the lock", keys.lock("l").acquire()).await?.release().await?;
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_drop_or_a_cancellation_at_any_point_frees_the_lock() -> anyhow::Result<()> {
    let (_broker, keys) = locks().await?;
    for turns in 0.. {
        let acquiring = tokio::spawn(keys.lock("l").lease(HOUR).acquire());
        for _ in 0..turns {
            tokio::task::yield_now().await;
        }
        acquiring.abort();
        let was_acquired = acquiring.await.is_ok();

        sleep(SECOND).await;
        within(2 * SECOND, "the next holder", keys.lock("l").acquire()).await?.release().await?;
        if was_acquired {
            break;
        }
        assert!(turns < 500, "the lock is never acquired");
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn the_next_holder_of_a_deleted_lock_waits_for_the_release() -> anyhow::Result<()> {
    let broker = TestBroker::start();
    let client = broker.client().await;
    client.ensure_topic("locks", TopicOptions { partitions: 7, ..TopicOptions::store() }).await?;
    let keys = client.keys("locks");
    for awaits_loss in [true, false] {
        let first = acquire(&keys).await?;
        keys.delete("l").await?;
        let second = tokio::spawn(keys.lock("l").acquire());

        if awaits_loss {
            within(4 * SECOND, "the loss", first.lost()).await;
        }
        sleep(SECOND).await;
        assert!(!second.is_finished(), "two holders overlap");
        assert!(matches!(first.release().await, Err(LockError::Taken)));
        within(SECOND, "the next holder", second).await??.release().await?;
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_deleted_lock_is_taken_over_after_its_holders_lease() -> anyhow::Result<()> {
    let (_broker, keys) = locks().await?;
    let first = keys.lock("l").lease(60 * SECOND).acquire().await?;
    keys.delete("l").await?;

    let start = Instant::now();
    let second = acquire(&keys).await?;
    assert_eq!(start.elapsed().as_secs(), 60);
    assert!(matches!(first.release().await, Err(LockError::Taken)));

    // The late release has left the second holder's shadow alone.
    keys.delete("l").await?;
    assert!(timeout(LEASE / 2, keys.lock("l").acquire()).await.is_err());
    assert!(!second.is_held());
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn deleting_the_shadow_too_frees_a_lock_at_once() -> anyhow::Result<()> {
    let broker = TestBroker::start();
    let client = broker.client().await;
    client.ensure_topic("locks", TopicOptions { partitions: 1, ..TopicOptions::store() }).await?;
    let keys = client.keys("locks");
    let first = keys.lock("l").lease(HOUR).acquire().await?;
    assert_eq!(first.token(), 0, "the shadow has taken the claim's offset");
    keys.delete("l").await?;
    keys.delete("busbar-lock-shadow/0/l").await?;

    within(SECOND, "the next holder", keys.lock("l").acquire()).await?.release().await?;
    assert_eq!(keys.version("busbar-lock-shadow/0/l").await?, None);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn other_data_a_bad_lease_and_a_missing_topic_are_errors() -> anyhow::Result<()> {
    let (broker, keys) = locks().await?;
    let version = keys.publish_if([Record::new("12.50").key("l")], []).await?;
    assert!(matches!(acquire(&keys).await, Err(LockError::Key(KeyError::Decode { .. }))));
    assert_eq!(keys.version("l").await?, Some(version));

    for lease in [Duration::ZERO, Duration::MAX] {
        let error = keys.lock("other").lease(lease).acquire().await.unwrap_err();
        assert!(error.to_string().contains("from 1 s to 24 h"), "{error}");
    }

    let error = acquire(&broker.client().await.keys("missing")).await.unwrap_err();
    assert!(!error.is_retryable(), "{error}");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn others_read_and_watch_the_value_of_each_holder() -> anyhow::Result<()> {
    let (_broker, keys) = locks().await?;
    let mut watch = keys.lock("l").watch();
    assert_eq!(keys.lock("l").holder().await?, None);
    assert_eq!(watch.next().await?, None);

    for value in ["web 1 token=x", ""] {
        let lock = keys.lock("l").value(value).acquire().await?;
        let holder = within(SECOND, "the holder", watch.next()).await?.expect("the lock is held");
        assert_eq!((holder.value.as_str(), holder.token, holder.lease), (value, lock.token(), LEASE));

        assert!(timeout(2 * LEASE, watch.next()).await.is_err(), "a renewal is no change");
        assert_eq!(keys.lock("l").holder().await?, Some(holder));
        lock.release().await?;
        assert_eq!(within(SECOND, "the release", watch.next()).await?, None);
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_watch_reports_a_dead_holder_as_gone_after_its_lease() -> anyhow::Result<()> {
    let (_broker, keys) = locks().await?;
    keys.publish_if([Record::new("lease_ms=60000 token=3-0000000000000001").key("l")], []).await?;
    let mut watch = keys.lock("l").watch();
    let start = Instant::now();
    assert_eq!(watch.next().await?.map(|holder| holder.token), Some(3));
    assert_eq!(within(HOUR, "the end of the lease", watch.next()).await?, None);
    assert_eq!(start.elapsed().as_secs(), 60);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_claim_names_no_holder_and_other_data_and_a_long_value_are_errors() -> anyhow::Result<()> {
    let (_broker, keys) = locks().await?;
    keys.publish_if([Record::new("lease_ms=1000").key("l")], []).await?;
    assert_eq!(keys.lock("l").holder().await?, None);

    keys.publish_if([Record::new("12.50").key("l")], []).await?;
    assert!(matches!(keys.lock("l").holder().await, Err(KeyError::Decode { .. })));
    assert!(matches!(keys.lock("l").watch().next().await, Err(KeyError::Decode { .. })));

    let error = keys.lock("other").value("v".repeat(Lock::VALUE_BYTES_MAX + 1)).acquire().await.unwrap_err();
    assert!(error.to_string().contains("at most 1024 bytes"), "{error}");
    Ok(())
}
