//! Tests of damage that no other replica can repair.

use std::path::Path;

use busbar_storage::sim::entries::{EntryLocation, closed, entries};

use super::{TestCluster, until, wait_for_leadership};

/// Publishes enough to close several files.
pub(super) async fn fill(cluster: &TestCluster) {
    for byte in 0..100 {
        cluster.publish(&[byte; 16 << 10]).await;
    }
    cluster.catch_up().await;
}

/// Flips a bit in each entry of a replica's closed files.
pub(super) fn damage(cluster: &TestCluster, node: usize) {
    let replica = cluster.replica(node).expect("it is open");
    let files = &cluster.disks[node].files;
    let corrupt = |path: &Path| {
        let stored = entries(path, &files.content(path).unwrap_or_default());
        let is_own = |entry: &&EntryLocation| entry.group.0 == replica.group().id().get() && !entry.payload.is_empty();
        stored.iter().filter(is_own).map(|entry| files.flip_bit(path, entry.payload.start, 0)).count()
    };
    let count: usize = closed(files).iter().map(|path| corrupt(path)).sum();
    assert!(count > 60, "most entries are damaged: {count}");
}

/// A new leader must find its followers' positions. If it sent old entries for that, the partition would accept no
/// records until it steps down.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_leader_serves_although_it_cannot_read_entries_that_followers_purged() {
    let cluster = TestCluster::start().await;
    let damaged = cluster.preferred();
    fill(&cluster).await;
    for other in (0..3).filter(|node| *node != damaged) {
        cluster.trim(other).await;
    }
    let replica = cluster.replica(damaged).expect("it is open");
    damage(&cluster, damaged);

    // An established leader already knows its followers' positions, so force a new term.
    wait_for_leadership(&replica).await;
    let other = cluster.replica((damaged + 1) % 3).expect("it is open").group().node();
    let old_term = replica.group().leadership().term;
    replica.group().transfer_leader(other).await.unwrap();
    let leads_again = || {
        let leadership = replica.group().leadership();
        leadership.is_self && leadership.term > old_term
    };
    until("the replica leads in a new term", leads_again).await;

    let term = replica.group().leadership().term;
    cluster.publish(b"after the election").await;
    cluster.catch_up().await;
    assert_eq!(replica.group().leadership().term, term, "the leader had to step down");
    cluster.shutdown().await;
}

/// The quorum makes progress here. Only the replica that must catch up is stalled.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_catches_up_when_its_leader_cannot_read_entries_purged_elsewhere() {
    let mut cluster = TestCluster::start_with_fast_failover().await;
    let leader = cluster.preferred();
    let trimmed = (leader + 1) % 3;
    let behind = (leader + 2) % 3;
    wait_for_leadership(&cluster.replica(leader).expect("it is open")).await;
    cluster.stop(behind).await;
    fill(&cluster).await;
    cluster.trim(trimmed).await;
    damage(&cluster, leader);
    let kept = cluster.publish(b"after all purged entries").await;

    cluster.restart(behind).await;
    cluster.catch_up().await;
    let (start, next) = cluster.replica(behind).expect("it is open").bounds();
    assert!((start..next).contains(&kept), "{kept} is not within {start} to {next}");
    cluster.shutdown().await;
}
