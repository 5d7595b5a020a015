//! The simulator's callers and the checker of keys, against real processes that are killed.

#[path = "../../sim/src/workload/keys/callers.rs"]
mod callers;

use std::time::Duration;

use anyhow::ensure;
use busbar_tests::{
    process::{FAST_FAILOVER, ProcessCluster},
    wait::{eventually, within},
};
use tokio::{sync::watch, task::JoinSet};

use self::callers::{Caller, Journal, LOCKS, TOPICS, topic_options};

const PARTITIONS: u32 = 2;
const CLIENTS: u64 = 3;
const TICK: Duration = Duration::from_millis(25);
const LIMIT: Duration = Duration::from_secs(120);
/// The conditional publishes that must succeed between two faults.
const STEADY: u64 = 50;
const FREQUENT_COMPACTION: [(&str, &str); 3] = [
    ("compaction.check_interval_ms", "500"),
    ("compaction.delete_retention_ms", "2000"),
    ("compaction.dirty_percent", "10"),
];

async fn await_progress(journal: &Journal) -> anyhow::Result<()> {
    let stored = || journal.counts().get("conditional-puts").copied().unwrap_or_default();
    let wanted = stored() + STEADY;
    eventually(LIMIT, "conditional publishes succeed", || async {
        ensure!(stored() >= wanted, "{:?}", journal.counts());
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes half a minute"]
async fn keys_stay_linearizable_while_nodes_are_killed() -> anyhow::Result<()> {
    let mut cluster = ProcessCluster::start_with(3, &[FAST_FAILOVER, &FREQUENT_COMPACTION[..]].concat()).await?;
    let client = cluster.client().await?;
    for topic in TOPICS.into_iter().chain([LOCKS]) {
        client.admin().create_topic(topic, topic_options(topic, PARTITIONS)).await?;
    }

    let journal = Journal::new(PARTITIONS, TICK);
    let stop = watch::Sender::new(false);
    let following = tokio::spawn(journal.clone().follow_expiries(client.clone()));
    let mut tasks = JoinSet::new();
    for _ in 0..CLIENTS {
        let client = cluster.client().await?;
        for is_contender in [false, false, true] {
            let mut caller = Caller::new(journal.clone(), client.clone(), rand::random());
            let stopped = stop.subscribe();
            tasks.spawn(async move {
                while !*stopped.borrow() {
                    caller.await_turn().await;
                    if is_contender { caller.hold_lock(|| ()).await } else { caller.take_turn().await }
                }
            });
        }
    }

    for topic in [TOPICS[0], TOPICS[1], LOCKS] {
        await_progress(&journal).await?;
        let leader = cluster.leader_of(&client, topic, 0).await?;
        cluster.kill(leader).await?;
        await_progress(&journal).await?;
        cluster.restart(leader).await?;
    }
    cluster.kill_all().await?;
    cluster.restart_all().await?;
    await_progress(&journal).await?;

    stop.send_replace(true);
    within(LIMIT, "the callers stop", async { Ok(tasks.join_all().await) }).await?;
    following.abort();
    drop(following.await);
    within(LIMIT, "the calls are checked", journal.clone().check(client)).await?;
    let counts = journal.counts();
    eprintln!("{counts:?}");
    for count in ["mismatches", "gets", "pages", "expiries", "locks-released", "compacted-records"] {
        ensure!(counts.contains_key(count), "no {count}: {counts:?}");
    }
    cluster.finish().await
}
