//! Tests of records that are held through a rebalance: an extended lease keeps its record, up to a limit.

use std::time::Duration;

use busbar_client::{GroupBuilder, GroupConsumer, Received, SettleError};

use crate::{
    fake::Cluster,
    groups::{joined, member, next, position, work},
    soon,
};

const LONG: Duration = Duration::from_secs(3600);

/// A member that holds the only record of partition 3 under a lease that it has extended.
async fn holding(cluster: &Cluster, builder: GroupBuilder, extension: Duration) -> (GroupConsumer, Received) {
    cluster.fill(3, 1, 1);
    let mut consumer = joined(builder.revoke_timeout(Duration::ZERO)).await;
    let record = next(&mut consumer).await;
    record.extend(extension).expect("the delivery is current");
    (consumer, record)
}

#[tokio::test(start_paused = true)]
async fn an_extended_lease_keeps_its_record_while_other_partitions_move() {
    let (cluster, client) = Cluster::with_topic(4).await;
    let (_first, record) = holding(&cluster, member(&client), LONG).await;
    let mut second = joined(member(&client)).await;
    // Partitions 2 and 3 are revoked together, and their revoke timeout is over at once.
    cluster.fill(2, 1, 1);
    cluster.fill(3, 1, 1);
    assert_eq!(work(&mut second, 1).await, [(2, 0)]);
    record.extend(LONG).expect("the record is still here");
    record.ack().expect("the record is still here");
    assert_eq!(work(&mut second, 1).await, [(3, 1)]);
}

#[tokio::test(start_paused = true)]
async fn a_record_moves_when_its_lease_or_the_rebalance_timeout_ends() {
    let short = Duration::from_millis(500);
    for (lease, limit) in [(short, LONG), (LONG, short)] {
        let (cluster, client) = Cluster::with_topic(4).await;
        let (mut first, record) = holding(&cluster, member(&client).lease(lease).rebalance_timeout(limit), lease).await;
        let mut second = joined(member(&client)).await;
        soon("close", first.close()).await.expect("committed");
        assert_eq!(position(&next(&mut second).await), (3, 0));
        assert!(matches!(record.extend(LONG), Err(SettleError::Revoked { .. })));
    }
}
