//! Tests of calls by key under faults. The suite of both brokers has the rules themselves.

use std::time::Duration;

use anyhow::Context as _;
use busbar_client::{
    Client, Condition, KeyError, Keys, Reason, Record, Version, internal::publish_if_once, partition_of_key,
};
use futures::future::{join_all, try_join_all};
use tokio::time::{Instant, sleep, timeout};

use crate::fake::{Cluster, PublishFault};

const SECOND: Duration = Duration::from_secs(1);
/// A request that takes this long arrives after the client has sent it again, and before the call's timeout.
const LATE: PublishFault = PublishFault::Late(Duration::from_secs(10));

fn create(cluster: &Cluster, partitions: u32) {
    cluster.create("t", partitions);
    cluster.edit_all(|state| state.topics.get_mut("t").expect("the topic").key_index = true);
}

async fn start(partitions: u32) -> (Cluster, Keys) {
    let cluster = Cluster::start(2);
    create(&cluster, partitions);
    let keys = cluster.client().await.keys("t");
    (cluster, keys)
}

fn script(cluster: &Cluster, faults: impl IntoIterator<Item = PublishFault>) {
    cluster.edit(0, |partition| partition.publish_faults.extend(faults));
}

fn calls(cluster: &Cluster, rpc: &str) -> usize {
    cluster.edit_all(|state| state.access.calls.get(rpc).copied().unwrap_or_default())
}

fn record(key: &str, value: &str) -> Record {
    Record::new(value.to_owned()).key_from(key)
}

async fn put(keys: &Keys, key: &str, value: &str) -> Result<Version, KeyError> {
    keys.publish_if([record(key, value)], []).await
}

async fn insert(keys: &Keys, key: &str, value: &str) -> Result<Version, KeyError> {
    keys.publish_if([record(key, value)], [Condition::absent(key.to_owned())]).await
}

#[tokio::test(start_paused = true)]
async fn a_retry_returns_the_first_result() -> anyhow::Result<()> {
    let (cluster, keys) = start(1).await;
    let lost = |stored| {
        use PublishFault::{Disconnect, Drop, Hang, Unknown};
        [Unknown { stored }, Drop { stored }, Disconnect { stored }, Hang { stored }]
    };
    let refused = [
        PublishFault::NotLeader,
        PublishFault::NotLeaderNoHint,
        PublishFault::Refuse(Reason::KeyIndexUnavailable),
        PublishFault::Refuse(Reason::Overloaded),
    ];
    for (offset, fault) in (0..).zip([lost(true), lost(false), refused].concat()) {
        script(&cluster, [fault]);
        let version = insert(&keys, &format!("k{offset}"), "v").await.with_context(|| format!("{fault:?}"))?;
        assert_eq!(version.offset(), offset, "{fault:?}");
    }
    assert_eq!(cluster.values(0).len(), 12);
    assert_eq!(cluster.edit(0, |partition| (partition.log.producers(), partition.log.fences)), (1, 0));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_late_copy_of_a_mismatched_write_is_never_stored() -> anyhow::Result<()> {
    let (cluster, keys) = start(1).await;
    put(&keys, "k", "first").await?;
    script(&cluster, [LATE]);
    let result = insert(&keys, "k", "late").await;
    assert!(matches!(result, Err(KeyError::Mismatch { .. })), "{result:?}");

    // The copy arrives when its condition holds again.
    cluster.client().await.keys("t").publish_if([Record::tombstone("k")], []).await?;
    sleep(20 * SECOND).await;
    assert_eq!(insert(&keys, "k", "next").await?.offset(), 2);
    assert_eq!(cluster.values(0), ["first", "", "next"]);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_copy_that_is_stored_before_the_fence_is_a_success() -> anyhow::Result<()> {
    let (cluster, keys) = start(1).await;
    put(&keys, "k", "first").await?;
    let other = cluster.client().await.keys("t");
    put(&other, "other", "open").await?;

    // The retry gets a mismatch. The fence is then delayed until the first copy has been stored.
    script(&cluster, [LATE]);
    let interfere = async {
        sleep(SECOND).await;
        cluster.edit_all(|state| state.fences_held = true);
        sleep(8 * SECOND).await;
        other.publish_if([Record::tombstone("k")], []).await?;
        sleep(2 * SECOND).await;
        cluster.edit_all(|state| state.fences_held = false);
        anyhow::Ok(())
    };
    let (version, interfered) = tokio::join!(insert(&keys, "k", "late"), interfere);
    interfered?;
    assert_eq!(Some(version?), keys.version("k").await?);
    assert_eq!(put(&keys, "k", "next").await?.offset(), 4);
    assert_eq!(cluster.values(0), ["first", "open", "", "late", "next"]);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_mismatch_without_a_fence_is_an_unknown_outcome() -> anyhow::Result<()> {
    let (cluster, keys) = start(1).await;
    put(&keys, "k", "first").await?;
    cluster.edit_all(|state| state.fences_held = true);
    script(&cluster, [PublishFault::Drop { stored: false }]);
    let result = insert(&keys, "k", "v").await;
    assert!(matches!(result, Err(KeyError::Unknown(_))), "{result:?}");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_dropped_call_does_not_swallow_the_next_write() -> anyhow::Result<()> {
    let (cluster, keys) = start(1).await;
    put(&keys, "k", "0").await?;
    for fault in [PublishFault::Hang { stored: true }, PublishFault::Slow(2 * SECOND), LATE] {
        script(&cluster, [fault]);
        assert!(timeout(SECOND, put(&keys, "k", "dropped")).await.is_err());
        // This call is dropped while it waits behind the first, and is never sent.
        assert!(timeout(SECOND / 2, put(&keys, "k", "unsent")).await.is_err());
        let version = put(&keys, "k", "next").await?;
        sleep(20 * SECOND).await;
        assert_eq!(keys.get("k").await?.map(|last| last.version()), Some(version), "{fault:?}");
    }
    assert_eq!(cluster.values(0), ["0", "dropped", "next", "dropped", "next", "next"]);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_timeout_tells_whether_the_write_may_be_stored() -> anyhow::Result<()> {
    let (cluster, keys) = start(1).await;
    let fail = |fault| cluster.edit_all(|state| state.topics.get_mut("t").expect("the topic").publish_fault = fault);
    fail(Some(PublishFault::Refuse(Reason::KeyIndexUnavailable)));
    let begun = Instant::now();
    let error = insert(&keys, "k", "refused").await.expect_err("refused");
    assert_eq!((error.reason(), error.has_no_side_effects()), (Some(Reason::KeyIndexUnavailable), true));
    assert_eq!(begun.elapsed().as_secs(), 15);

    fail(Some(PublishFault::Unknown { stored: true }));
    let error = insert(&keys, "k", "unknown").await.expect_err("no response");
    assert_eq!((error.reason(), error.has_no_side_effects()), (Some(Reason::OutcomeUnknown), false));

    fail(None);
    assert_eq!(put(&keys, "k", "next").await?.offset(), 1);
    assert_eq!(cluster.values(0), ["unknown", "next"]);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_forgotten_producer_and_a_fast_clock_fail_no_write() -> anyhow::Result<()> {
    let (cluster, keys) = start(1).await;
    put(&keys, "k", "0").await?;
    cluster.edit(0, |partition| partition.log.forget_producers());
    put(&keys, "k", "1").await?;
    cluster.edit_all(|state| state.clock_ahead_ms = 3_600_000);
    put(&keys, "k", "2").await?;
    assert_eq!(cluster.values(0), ["0", "1", "2"]);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_lost_response_and_a_forgotten_producer_are_an_unknown_outcome() -> anyhow::Result<()> {
    for conditions in [vec![], vec![Condition::absent("new")]] {
        let (cluster, keys) = start(1).await;
        put(&keys, "k", "0").await?;
        script(&cluster, [PublishFault::Hang { stored: true }]);
        let forget = async {
            sleep(SECOND).await;
            cluster.edit(0, |partition| partition.log.forget_producers());
        };
        let (result, ()) = tokio::join!(keys.publish_if([record("new", "1")], conditions), forget);
        assert!(matches!(result, Err(KeyError::Unknown(_))), "{result:?}");
        assert_eq!(cluster.values(0), ["0", "1"]);
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_first_write_is_not_repeated_if_its_producer_may_be_evicted() {
    let absent = || vec![Condition::absent("new")];
    for (conditions, is_evicted) in [(vec![], true), (absent(), true), (absent(), false)] {
        let (cluster, keys) = start(1).await;
        cluster.edit(0, |partition| partition.log.may_evict_producers = true);
        script(&cluster, [PublishFault::Hang { stored: true }]);
        let evict = async {
            sleep(SECOND).await;
            if is_evicted {
                cluster.edit(0, |partition| partition.log.forget_producers());
            }
        };
        let (result, ()) = tokio::join!(keys.publish_if([record("new", "1")], conditions), evict);
        assert_eq!(matches!(result, Err(KeyError::Unknown(_))), is_evicted, "{result:?}");
        assert_eq!(result.is_ok(), !is_evicted, "{result:?}");
        assert_eq!(cluster.values(0), ["1"]);
    }
}

#[tokio::test(start_paused = true)]
async fn an_idempotency_key_reports_a_mismatch_only_if_it_is_final() -> anyhow::Result<()> {
    let (cluster, keys) = start(1).await;
    let old = put(&keys, "k", "0").await?;
    put(&keys, "k", "1").await?;
    let publish = |condition| {
        script(&cluster, [PublishFault::Drop { stored: false }]);
        publish_if_once(&keys, vec![record("k", "v")], vec![condition], "id")
    };
    let result = publish(Condition::at("k", old)).await;
    assert!(matches!(result, Err(KeyError::Mismatch { .. })), "{result:?}");
    let result = publish(Condition::absent("k")).await;
    assert!(matches!(result, Err(KeyError::Unknown(_))), "{result:?}");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn concurrent_calls_share_requests_and_producer_ids() -> anyhow::Result<()> {
    let (cluster, keys) = start(2).await;
    let names: Vec<String> = (0..2500).map(|number| format!("k{number}")).collect();
    let versions = try_join_all(names.iter().map(|name| insert(&keys, name, name))).await?;
    let found = try_join_all(names.iter().map(|name| keys.get(name))).await?;
    for ((name, version), found) in names.iter().zip(versions).zip(found) {
        let found = found.context("absent")?;
        assert_eq!((found.version(), &found.value()[..]), (version, name.as_bytes()));
    }

    let counts = ["AllocateProducer", "PublishIf", "GetKeys", "WatchMetadata"].map(|rpc| calls(&cluster, rpc));
    assert!(counts.iter().all(|count| *count < 100), "{counts:?}");
    assert_eq!(counts[0], 6, "1,024 ids are enough for all partitions");
    assert!(cluster.edit(0, |partition| partition.log.producers()) <= 1024);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn only_many_reads_take_several_requests_at_once() -> anyhow::Result<()> {
    let (cluster, keys) = start(1).await;
    put(&keys, "k", "v").await?;
    try_join_all((0..20).map(|_| keys.get("k"))).await?;
    assert_eq!(calls(&cluster, "GetKeys"), 1);
    try_join_all((0..80).map(|_| keys.get("k"))).await?;
    assert_eq!(calls(&cluster, "GetKeys"), 1 + 3);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn large_calls_are_spread_over_requests() -> anyhow::Result<()> {
    let (_cluster, keys) = start(1).await;
    let names = ["a", "b", "c", "d", "e"];
    let values = names.map(|name| name.repeat(600_000));
    try_join_all(names.iter().zip(&values).map(|(name, value)| put(&keys, name, value))).await?;
    let found = try_join_all(names.map(|name| keys.get(name))).await?;
    assert!(found.iter().flatten().map(|record| &record.value()[..]).eq(values.iter().map(String::as_bytes)));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_get_does_not_join_an_earlier_request() -> anyhow::Result<()> {
    let cluster = Cluster::distant(SECOND / 10);
    create(&cluster, 1);
    let keys = cluster.client().await.keys("t");
    let version = put(&keys, "k", "v").await?;

    let second = async {
        // The first request has been answered, and its response is on the way.
        crate::until("the first request", || cluster.edit_all(|state| state.key_reads == 1)).await;
        cluster.edit(0, |partition| partition.log.start = 1);
        keys.version("k").await
    };
    let (first, second) = tokio::join!(keys.version("k"), second);
    assert_eq!((first?, second?), (Some(version), None));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn calls_outlast_a_missing_index_and_a_frozen_leader() -> anyhow::Result<()> {
    let (cluster, keys) = start(1).await;
    let version = put(&keys, "k", "v").await?;
    cluster.edit(0, |partition| partition.key_read_faults.extend([Reason::KeyIndexUnavailable; 6]));
    assert_eq!(keys.version("k").await?, Some(version));

    cluster.freeze(1, true);
    let begun = Instant::now();
    let mut history = keys.history("k");
    let elect = async {
        sleep(SECOND).await;
        cluster.lead(0, 2);
    };
    let (got, page, stored, ()) = tokio::join!(keys.get("k"), history.next_page(), insert(&keys, "new", "w"), elect);
    assert_eq!(got?.map(|record| record.version()), Some(version));
    assert_eq!(page?.map(|page| page.current), Some(Some(version)));
    assert_eq!(stored?.offset(), 1);
    assert!(begun.elapsed() < 4 * SECOND, "{:?}", begun.elapsed());
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn calls_follow_a_topic_that_is_created_again() -> anyhow::Result<()> {
    let (cluster, keys) = start(1).await;
    let old = put(&keys, "k", "old").await?;
    put(&keys, "k", "old").await?;
    let mut history = keys.history("k").page_size(1);
    history.next_page().await?;

    cluster.delete();
    create(&cluster, 3);
    let new = insert(&keys, "k", "new").await?;
    assert_eq!(new.offset(), old.offset());
    let result = keys.publish_if([record("k", "v")], [Condition::at("k", old)]).await;
    assert!(matches!(result, Err(KeyError::Mismatch { current, .. }) if current == Some(new)), "{result:?}");
    assert_eq!(history.next_page().await.err().and_then(|error| error.reason()), Some(Reason::FailedPrecondition));

    cluster.delete();
    let missing = join_all((0..50).map(|_| keys.get("k"))).await;
    assert!(missing.iter().all(|got| got.as_ref().is_err_and(|error| error.reason() == Some(Reason::UnknownTopic))));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn an_invalid_write_says_why_and_sends_nothing() -> anyhow::Result<()> {
    let (cluster, keys) = start(2).await;
    let own = partition_of_key(b"k", 2);
    let other = ["a", "b", "c", "d", "e", "f"].into_iter().find(|key| partition_of_key(key.as_bytes(), 2) != own);
    let other = other.context("no key in the other partition")?;
    let valid = || record("k", "v");
    for (records, conditions, cause) in [
        (vec![], vec![], "at least one record"),
        (vec![valid(), Record::new("v")], vec![], "needs a key"),
        (vec![valid()], vec![Condition::absent("k"); 17], "17 conditions"),
        (vec![valid(), record(other, "v")], vec![], "atomic only within one"),
        (vec![valid()], vec![Condition::absent(other)], "atomic only within one"),
        (vec![valid().partition(1 - own)], vec![], "names partition"),
        (vec![record("k", &"v".repeat(600_000)); 2], vec![], "must fit into one batch"),
        (vec![valid().deliver_after(2 * SECOND).ttl(SECOND)], vec![], "expires before it is due"),
        (vec![valid().send_before(cluster.now())], vec![], "deadline of a record has passed"),
    ] {
        let result = keys.publish_if(records, conditions).await;
        assert!(matches!(&result, Err(KeyError::Failed(error)) if error.to_string().contains(cause)), "{result:?}");
    }
    assert_eq!(calls(&cluster, "PublishIf"), 0);

    keys.publish_if([valid().deliver_after(SECOND)], []).await?;
    assert!(keys.get("k").await?.context("absent")?.deliver_at_ms().is_some());
    Ok(())
}

#[cfg(feature = "serde")]
#[tokio::test(start_paused = true)]
async fn a_record_decodes_like_a_handlers_argument() -> anyhow::Result<()> {
    use busbar_client::Json;

    let (_cluster, keys) = start(1).await;
    let stored = keys.publish_if([Record::json(&7)?.key("k")], []).await?;
    let record = keys.get("k").await?.context("absent")?;
    assert_eq!(record.decode::<Json<u32>>()?, Json(7));
    assert!(matches!(record.decode::<Json<String>>(), Err(KeyError::Decode { version, .. }) if version == stored));
    Ok(())
}

/// Adds 1 to a counter until this has been acknowledged `times` times.
async fn count(client: &Client, times: usize) -> anyhow::Result<()> {
    let keys = client.keys("t");
    let mut done = 0;
    while done < times {
        let last = keys.get("n").await?;
        let value: usize = last.as_ref().map_or(Ok(0), |last| String::from_utf8_lossy(last.value()).parse())?;
        let condition = Condition::at("n", last.map(|last| last.version()));
        match keys.publish_if([record("n", &(value + 1).to_string())], [condition]).await {
            Ok(_) => done += 1,
            Err(KeyError::Mismatch { .. }) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_counter_stays_exact_under_faults() -> anyhow::Result<()> {
    let (cluster, _) = start(1).await;
    let faults = [
        PublishFault::Drop { stored: true },
        PublishFault::None,
        LATE,
        PublishFault::Unknown { stored: true },
        PublishFault::NotLeader,
        PublishFault::None,
        PublishFault::Disconnect { stored: false },
        PublishFault::Drop { stored: false },
        PublishFault::NotLeaderNoHint,
        PublishFault::None,
    ];
    script(&cluster, faults.into_iter().cycle().take(60));
    let mut clients = Vec::new();
    for _ in 0..2 {
        clients.push(cluster.builder().request_timeout(300 * SECOND).build().await?);
    }
    try_join_all(clients.iter().cycle().take(6).map(|client| count(client, 10))).await?;
    sleep(10 * SECOND).await;
    assert_eq!(cluster.values(0), (1..=60).map(|number: u32| number.to_string()).collect::<Vec<_>>());
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_history_without_a_leader_leaves_its_turn_to_others() -> anyhow::Result<()> {
    let cluster = Cluster::start(2);
    create(&cluster, 1);
    cluster.create("leaderless", 1);
    cluster.edit_all(|state| {
        let topic = state.topics.get_mut("leaderless").expect("the topic");
        topic.key_index = true;
        topic.partitions[0].leader = 0;
    });
    let client = cluster.client().await;
    let turns = std::sync::Arc::new(tokio::sync::Semaphore::new(1));
    let history = |topic: &str| client.keys(topic).history("a").in_turns(turns.clone(), SECOND);

    let mut waiting = history("leaderless");
    let mut waiting_page = Box::pin(waiting.next_page());
    assert!(timeout(SECOND, &mut waiting_page).await.is_err());
    let mut other = history("t");
    tokio::select! {
        page = &mut waiting_page => anyhow::bail!("the wait for a leader has ended: {page:?}"),
        page = other.next_page() => assert!(page?.is_some()),
    }

    drop(waiting_page);
    let _only_turn = turns.acquire().await?;
    let refused = history("t").next_page().await.expect_err("there is no turn");
    assert_eq!(refused.reason(), Some(Reason::Overloaded));
    Ok(())
}
