//! Tests when a shared group's small entry waits for the previous one, on paused time.

use std::time::Duration;

use tokio::time::sleep;

use super::World;

/// After commits that took `latencies_ms`, publishes two records 1 ms apart. Returns how many of them have reached the
/// log 2 ms and 20 ms later, while nothing commits.
async fn appended_after(latencies_ms: &[u64]) -> Vec<u64> {
    let world = World::among(2).await;
    tokio::time::pause();
    for latency_ms in latencies_ms {
        let response = world.publish(b"sample").await;
        sleep(Duration::from_millis(*latency_ms)).await;
        world.driven(response).await.unwrap().unwrap();
    }

    let group = world.replica.group();
    let before = group.log().state().last_mark.unwrap();
    let first = world.publish(b"first").await;
    sleep(Duration::from_millis(1)).await;
    let second = world.publish(b"second").await;

    let mut appended = Vec::new();
    for wait_ms in [2, 18] {
        sleep(Duration::from_millis(wait_ms)).await;
        appended.push(group.log().state().last_mark.unwrap() - before);
    }

    // Paused time stands still while the log is driven, so a timer before the second entry would never fire.
    tokio::time::resume();
    let first = world.driven(first).await.unwrap().unwrap();
    let second = world.driven(second).await.unwrap().unwrap();
    assert_eq!(second.base_offset.distance_from(first.base_offset), 1);
    appended
}

#[tokio::test]
async fn entries_are_spread_over_a_long_round_trip() {
    assert_eq!(appended_after(&[80; 8]).await, [1, 2]);
}

#[tokio::test]
async fn an_entry_waits_for_the_previous_one_on_a_short_path() {
    assert_eq!(appended_after(&[1; 8]).await, [1, 1]);
}

#[tokio::test]
async fn an_entry_waits_for_the_previous_one_while_commits_queue() {
    assert_eq!(appended_after(&[80, 20].repeat(4)).await, [1, 1]);
}
