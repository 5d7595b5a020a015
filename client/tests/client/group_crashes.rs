//! What crashes and lost sessions cost a group's next member, counted in commits and isolated deliveries.

use std::time::Duration;

use busbar_client::{DeadLetterPolicy, GroupConsumer};

use crate::{
    fake::Cluster,
    groups::{GROUP, joined, member, next, position, work},
    soon,
};

fn expire_sessions(cluster: &Cluster) {
    cluster.edit_all(|state| {
        let members: Vec<_> = state.group(GROUP).members.keys().copied().collect();
        state.expel(GROUP, &members);
    });
}

/// Simulates a crash: the member does not leave, and the coordinator expires it.
pub(crate) fn crash(cluster: &Cluster, consumer: GroupConsumer) {
    drop(consumer);
    expire_sessions(cluster);
}

#[tokio::test(start_paused = true)]
async fn a_crash_or_a_lost_session_on_a_backlog_costs_few_commits() {
    for is_killed in [true, false] {
        let (cluster, client) = Cluster::with_topic(4).await;
        (0..4).for_each(|partition| cluster.fill(partition, 30, 100));
        let mut consumer = joined(member(&client)).await;
        work(&mut consumer, 2000).await;

        if is_killed {
            crash(&cluster, consumer);
            consumer = joined(member(&client)).await;
        } else {
            expire_sessions(&cluster);
            crate::until("the member rejoins", || consumer.stats().joins == 2).await;
        }

        work(&mut consumer, 10_000).await;
        let stats = consumer.stats();
        assert_eq!(stats.tried, 0);
        assert!(stats.commits < 60, "{stats:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_successor_gets_whole_batches() {
    let (cluster, client) = Cluster::with_topic(1).await;
    cluster.fill(0, 1, 100);
    let mut first = joined(member(&client)).await;
    let _held = next(&mut first).await;
    crash(&cluster, first);

    let mut second = joined(member(&client)).await;
    let batch = soon("a batch", second.next_batch(50, Duration::ZERO)).await.expect("no error");
    assert_eq!(batch.len(), 50);
}

#[tokio::test(start_paused = true)]
async fn repeated_crashes_of_idle_members_isolate_nothing() {
    let (cluster, client) = Cluster::with_topic(1).await;
    for _ in 0..5 {
        cluster.fill(0, 1, 1);
        let mut consumer = joined(member(&client)).await;
        work(&mut consumer, 1).await;
        cluster.fill(0, 1, 1);
        work(&mut consumer, 1).await;
        soon("commit", consumer.commit()).await.expect("committed");

        assert_eq!(consumer.stats().tried, 0);
        crash(&cluster, consumer);
    }
}

#[tokio::test(start_paused = true)]
async fn poisonous_suspects_are_not_blamed_on_the_candidates_of_other_partitions() {
    const POISON: [(u32, u64); 3] = [(0, 2), (1, 21), (2, 43)];
    let (cluster, client) = Cluster::with_topic(4).await;
    (0..4).for_each(|partition| cluster.fill(partition, 1, 50));

    // Each poison record may cause three crashes.
    for _ in 0..=3 * POISON.len() {
        let mut consumer = joined(member(&client).dead_letter(DeadLetterPolicy::Default).max_deliveries(1)).await;
        let mut held = Vec::new();
        let wait = Duration::from_millis(20);
        while let Ok(batch) = tokio::time::timeout(Duration::from_secs(2), consumer.next_batch(4, wait)).await {
            held = batch.expect("no error");
            if held.iter().any(|record| POISON.contains(&position(record))) {
                break;
            }
            held.drain(..).for_each(|record| record.ack().expect("the delivery is current"));
        }
        crash(&cluster, consumer);
        drop(held);
    }

    let mut letters = cluster.values_by_partition("t.dlq").concat();
    letters.sort();
    assert_eq!(letters, ["2", "21", "43"]);
}

#[tokio::test(start_paused = true)]
async fn each_of_several_poison_records_in_a_row_becomes_one_dead_letter() {
    const POISON: std::ops::Range<u64> = 2..6;
    let (cluster, client) = Cluster::with_topic(1).await;
    cluster.fill(0, 1, 10);

    // Each poison record may cause seven crashes.
    for _ in 0..=7 * POISON.count() {
        let mut consumer = joined(member(&client).dead_letter(DeadLetterPolicy::Default).max_deliveries(5)).await;
        let mut held = None;
        while let Ok(record) = tokio::time::timeout(Duration::from_secs(2), consumer.next()).await {
            let record = record.expect("no error").expect("not closed");
            if POISON.contains(&record.offset()) {
                held = Some(record);
                break;
            }
            record.ack().expect("the delivery is current");
        }
        crash(&cluster, consumer);
        drop(held);
    }

    assert_eq!(cluster.values_by_partition("t.dlq").concat(), ["2", "3", "4", "5"]);
}

#[tokio::test(start_paused = true)]
async fn a_member_on_a_backlog_gets_ten_thousand_records_for_each_commit() {
    let (cluster, client) = Cluster::with_topic(1).await;
    cluster.fill(0, 130, 1000);
    let mut consumer = joined(member(&client)).await;
    work(&mut consumer, 30_000).await;
    let before = consumer.stats().commits;

    work(&mut consumer, 100_000).await;
    let commits = consumer.stats().commits - before;
    assert!(commits <= 10, "{commits} commits");
}
