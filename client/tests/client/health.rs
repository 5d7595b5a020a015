//! A member's health names what keeps it from working.

use std::{future::pending, time::Duration};

use busbar_client::{Client, GroupBuilder, GroupHandle, HandlerError, HealthStatus, Job};
use tokio::time::sleep;

use crate::{
    condition,
    fake::Cluster,
    groups::{joined, member},
    within,
};

const MINUTE: Duration = Duration::from_secs(60);
const MEMBERS: [fn(&Client) -> GroupBuilder; 2] = [member, |client| client.group("q").topics(["t"]).queue()];

/// Waits for a status, and returns its cause.
async fn becomes(handle: &GroupHandle, status: HealthStatus) -> String {
    let reached = tokio::time::timeout(MINUTE, condition(|| handle.health().status == status)).await;
    assert!(reached.is_ok(), "not {status:?}, but {}", handle.health());
    handle.health().cause
}

/// Starts a worker whose dependency is down for its first `failures` deliveries.
async fn start(group: GroupBuilder, failures: u64) -> GroupHandle {
    let worker = group.worker().build().await.expect("a member");
    let handle = worker.handle();
    let own = handle.clone();
    let handler = move |_: Job| {
        let is_up = own.stats().nacked >= failures;
        async move { if is_up { Ok(()) } else { Err(HandlerError::unavailable("no database")) } }
    };
    tokio::spawn(worker.run(handler, pending::<()>()));
    handle
}

#[tokio::test(start_paused = true)]
async fn each_problem_is_named_while_it_lasts() {
    for member in MEMBERS {
        let (cluster, client) = Cluster::with_topic(2).await;
        let handle = start(member(&client), 5).await;
        becomes(&handle, HealthStatus::Healthy).await;
        sleep(10 * MINUTE).await;
        assert!(handle.health().is_healthy(), "an idle worker is healthy");

        cluster.fill(0, 1, 1);
        assert!(becomes(&handle, HealthStatus::Failing).await.ends_with("have failed: no database"));
        becomes(&handle, HealthStatus::Healthy).await;

        cluster.lead(1, 0);
        assert_eq!(becomes(&handle, HealthStatus::Unreadable).await, "partition 1 of \"t\" has no leader");
        assert!(handle.health().has_assignment());
        cluster.lead(1, 2);
        becomes(&handle, HealthStatus::Healthy).await;

        (1..=2).for_each(|node| cluster.kill(node));
        assert!(becomes(&handle, HealthStatus::Unreachable).await.contains("127.0.0.1"));
        assert!(!handle.health().is_connected());
        (1..=2).for_each(|node| cluster.restart(node));
        becomes(&handle, HealthStatus::Healthy).await;

        handle.pause();
        becomes(&handle, HealthStatus::Paused).await;
        handle.resume();

        client.admin().delete_topic("t").await.unwrap();
        assert_eq!(becomes(&handle, HealthStatus::Unassigned).await, "the topics were deleted");
        handle.stop();
        assert_eq!(handle.health().status, HealthStatus::Stopped);
    }
}

#[tokio::test(start_paused = true)]
async fn a_member_has_its_assignment_once_its_partitions_are_open_or_it_is_a_spare() {
    let (cluster, client) = Cluster::with_topic(1).await;
    cluster.lead(0, 0);
    let first = start(member(&client), 0).await;
    sleep(MINUTE).await;
    assert_eq!(first.health().to_string(), "unassigned: partition 0 of \"t\" is not open yet");

    cluster.lead(0, 1);
    becomes(&first, HealthStatus::Healthy).await;
    let spare = start(member(&client), 0).await;
    becomes(&spare, HealthStatus::Healthy).await;
    assert_eq!(spare.assignment(), []);
}

#[tokio::test(start_paused = true)]
async fn an_application_that_takes_no_records_has_stalled_and_a_slow_handler_has_not() {
    for member in MEMBERS {
        let (cluster, client) = Cluster::with_topic(1).await;
        cluster.fill(0, 1, 10);
        let mut stuck = joined(member(&client)).await;
        let handle = stuck.handle();
        let probe = async {
            while handle.health().status != HealthStatus::Stalled {
                sleep(MINUTE).await;
            }
        };
        within(10 * MINUTE, "the stall is seen", probe).await;
        stuck.close().await.unwrap();

        let worker = member(&client).worker().handler_timeout(10 * MINUTE).build().await.unwrap();
        let handle = worker.handle();
        let slow = async |_: Job| {
            sleep(9 * MINUTE).await;
            Ok(())
        };
        tokio::spawn(worker.run(slow, pending::<()>()));
        for _ in 0..20 {
            sleep(MINUTE).await;
            assert!(handle.health().is_healthy(), "{}", handle.health());
        }
    }
}
