//! Damage that no other replica can mend.

use std::path::Path;

use busbar_storage::sim::entries::{Standing, closed, entries};

use crate::service::tests::{Trio, until_it_leads};

/// Enough to close several files.
async fn fill(trio: &Trio) {
    for byte in 0..100 {
        trio.publish(&[byte; 16 << 10]).await;
    }
    trio.catch_up().await;
}

/// Flips a bit in each entry of a replica's closed files.
fn damage(trio: &Trio, node: usize) {
    let replica = trio.replica(node).expect("it is open");
    let files = &trio.disks[node].files;
    let harm = |path: &Path| {
        let standing = entries(path, &files.content(path).unwrap_or_default());
        let its = |entry: &&Standing| entry.group.0 == replica.group().id().get() && !entry.payload.is_empty();
        standing.iter().filter(its).map(|entry| files.flip_bit(path, entry.payload.start, 0)).count()
    };
    let count: usize = closed(files).iter().map(|path| harm(path)).sum();
    assert!(count > 60, "most entries are damaged: {count}");
}

/// Found by simulation, seed 21544: openraft's leader looks for where its followers' logs part from its own by sending them
/// entries from far back. It could not read them, they had removed them, and the partition took no records any more.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_can_t_read_what_the_others_have_removed_lets_another_one_lead() {
    let trio = Trio::start().await;
    let damaged = trio.preferred();
    fill(&trio).await;
    for other in (0..3).filter(|node| *node != damaged) {
        trio.trim(other).await;
    }
    let replica = trio.replica(damaged).expect("it is open");
    damage(&trio, damaged);

    // Whoever has led for a while knows where its followers are.
    until_it_leads(&replica, true).await;
    let other = trio.replica((damaged + 1) % 3).expect("it is open").group().node();
    replica.group().transfer_leader(other).await.unwrap();
    until_it_leads(&replica, false).await;
    until_it_leads(&replica, true).await;
    trio.publish(b"it goes on").await;
    trio.catch_up().await;
    let begins_behind = trio.replica(damaged).expect("it is open").group().log().state().purged;
    assert!(begins_behind.is_some(), "it begins where the others do");
    trio.end().await;
}

/// Found by simulation, seed 30425: the majority went on, so nothing stood still but the one replica that had to catch up.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_catches_up_though_its_leader_can_t_read_what_another_has_removed() {
    let mut trio = Trio::start().await;
    let leader = trio.preferred();
    let (trimmed, behind) = ((leader + 1) % 3, (leader + 2) % 3);
    until_it_leads(&trio.replica(leader).expect("it is open"), true).await;
    trio.stop(behind).await;
    fill(&trio).await;
    trio.trim(trimmed).await;
    damage(&trio, leader);
    let kept = trio.publish(b"behind all that was removed").await;

    trio.start_again(behind).await;
    trio.catch_up().await;
    let (start, end) = trio.replica(behind).expect("it is open").bounds();
    assert!((start..end).contains(&kept), "{kept} is not within {start} to {end}");
    trio.end().await;
}
