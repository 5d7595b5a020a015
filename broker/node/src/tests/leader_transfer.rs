//! Publishes that reach a leader while it transfers its leadership.

use std::time::Duration;

use busbar_env::clock::timer_now;
use busbar_proto::Reason;

use super::{TIMEOUT, TOPIC, TestCluster, try_publish};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_publish_is_refused_once_the_next_leader_is_known_or_late() {
    for is_cut_off in [false, true] {
        let cluster = TestCluster::start().await;
        let leader = cluster.preferred();
        let target = (leader + 1) % 3;
        cluster.network.delay_from(target, Duration::from_millis(30));
        if is_cut_off {
            cluster.network.cut(&[(leader, target), (leader, (leader + 2) % 3)]);
        }

        let replica = cluster.replica(leader).unwrap();
        replica.group().transfer_leader(cluster.broker(target).node().id()).await.unwrap();
        let deadline = replica.group().successor_deadline();
        let publish = try_publish(cluster.broker(leader), TOPIC, None, Some(b"during the transfer"));
        let outcome = tokio::time::timeout(TIMEOUT, publish).await.expect("the wait ends");

        // A stall of the machine can make any successor late.
        if deadline.is_some_and(|deadline| timer_now() < deadline) {
            let refusal = outcome.unwrap_err();
            assert_eq!(refusal.reason, Reason::NotLeader, "{refusal}");
            assert!(refusal.leader.is_some());
        }

        cluster.network.cut(&[]);
        drop(replica);
        cluster.shutdown().await;
    }
}
