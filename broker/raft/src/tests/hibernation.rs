//! Tests a real core that falls asleep and wakes.

use std::time::Duration;

use busbar_proto::NodeId;
use busbar_storage::Threading;
use futures::FutureExt as _;

use super::fixture::{Fixture, NODE, proposal, wait_for_leadership};

#[tokio::test]
async fn a_single_voter_wakes_for_a_write_without_waiting_for_a_quorum() {
    let fixture = Fixture::new(Threading::Threads);
    let group = fixture.start().await;
    group.initialize([NODE]).await.unwrap();
    wait_for_leadership(&group).await;
    let sleep = &group.control.sleep;
    let idle = loop {
        match sleep.idle_state() {
            Some(idle) => break idle,
            None => tokio::task::yield_now().await,
        }
    };
    sleep.fall_asleep(&idle.last);
    // A more recent acknowledgement would confirm any leader.
    tokio::time::sleep(Duration::from_millis(100)).await;

    assert!(group.is_asleep());
    sleep.record_restart(NodeId::new(9));
    assert!(sleep.is_asleep(), "a report must not take a restarted peer for in sync");
    assert!(!group.is_asleep(), "a report must not take a restarted peer for in sync");
    assert_eq!(sleep.wake_for_write().now_or_never(), Some(()));
    assert!(!sleep.is_asleep());
    group.propose(proposal()).await.unwrap();
    fixture.shut_down(group).await;
}
