//! A queue's worker logs that a leader is missing, also while another node responds. Any worker logs a deleted topic.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::{fake::Cluster, groups::next, logged::Logged};

const SECOND: Duration = Duration::from_secs(1);
const WARNING: &str = "has no leader that responds";

#[tokio::test(start_paused = true)]
async fn each_long_outage_of_a_partition_is_logged_once_and_so_is_its_end() {
    let (logged, _guard) = Logged::capture();
    let (cluster, client) = Cluster::with_topic(2).await;
    let mut worker = client.group("q").topics(["t"]).queue().build().await.expect("a worker");

    cluster.lead(1, 0);
    timeout(2 * SECOND, worker.next()).await.expect_err("there is no record");
    cluster.lead(1, 2);
    timeout(20 * SECOND, worker.next()).await.expect_err("there is no record");
    assert_eq!(logged.count(WARNING), 0, "an election is no outage");

    let outages: [fn(&Cluster); 2] = [|cluster| cluster.lead(1, 0), |cluster| cluster.kill(2)];
    for (count, begin) in (1..).zip(outages) {
        cluster.lead(1, 2);
        begin(&cluster);
        timeout(30 * SECOND, worker.next()).await.expect_err("there is no record");
        assert_eq!((logged.count(WARNING), logged.count("respond again")), (count, count - 1));
        cluster.lead(1, 1);
        cluster.fill(1, 1, 1);
        next(&mut worker).await.finish(Ok(()));
        sleep(2 * SECOND).await;
        assert_eq!(logged.count("respond again"), count);
    }
}

#[tokio::test(start_paused = true)]
async fn the_deletion_of_a_topic_is_logged_by_a_member_and_by_a_worker_of_a_queue() {
    let (logged, _guard) = Logged::capture();
    let (_cluster, client) = Cluster::with_topic(2).await;
    let _member = client.group("g").topics(["t"]).build().await.expect("a member");
    let _worker = client.group("q").topics(["t"]).queue().build().await.expect("a worker");
    sleep(SECOND).await;
    client.admin().delete_topic("t").await.expect("deleted");
    sleep(30 * SECOND).await;
    assert_eq!(logged.count("the topic was deleted or renamed; waiting"), 2);
}
