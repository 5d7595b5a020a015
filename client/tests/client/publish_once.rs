//! Tests of publishing under an id. The suite of both brokers has the rule itself.

use std::time::{Duration, UNIX_EPOCH};

use busbar_client::{Reason, Record};

use crate::{
    fake::{Cluster, PublishFault},
    soon,
};

#[tokio::test(start_paused = true)]
async fn a_restarted_program_learns_that_its_record_was_stored() -> anyhow::Result<()> {
    let (cluster, client) = Cluster::with_topic(1).await;
    cluster.edit(0, |partition| partition.publish_faults.extend([PublishFault::Unknown { stored: true }; 100]));
    let first = client.producer("t").delivery_timeout(Duration::from_secs(2)).build().await?;
    let unknown = soon("an outcome", first.publish_once("order-1", "9.99")).await;
    assert_eq!(unknown.map_err(|refusal| refusal.reason), Err(Reason::OutcomeUnknown));
    assert_eq!((first.stats().records, first.stats().failed), (1, 1));

    cluster.edit(0, |partition| partition.publish_faults.clear());
    let second = cluster.client().await.producer("t").build().await?;
    assert!(second.publish_once("order-1", "9.99").await?.duplicate);
    assert_eq!((second.stats().acknowledged, second.stats().duplicates), (1, 1));
    assert_eq!(cluster.values(0), ["9.99"]);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_delayed_record_keeps_its_first_due_time() -> anyhow::Result<()> {
    let (cluster, client) = Cluster::with_topic(1).await;
    let producer = client.producer("t").build().await?;
    let hour = Duration::from_secs(3600);
    let due = cluster.now() + hour;
    assert!(!producer.publish_once("id", Record::new("remind").deliver_at(due)).await?.duplicate);
    assert!(producer.publish_once("id", Record::new("remind").deliver_after(2 * hour)).await?.duplicate);

    let record = soon("a record", client.consumer("t").build().await?.next()).await?.expect("open");
    assert_eq!(record.deliver_at_ms(), Some(due.duration_since(UNIX_EPOCH)?.as_millis() as i64));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn an_empty_id_a_passed_deadline_and_a_closed_producer_store_nothing() -> anyhow::Result<()> {
    let (cluster, client) = Cluster::with_topic(1).await;
    let producer = client.producer("t").build().await?;
    let reason = async |id: &str, record: Record| producer.publish_once(id, record).await.err().map(|it| it.reason);
    assert_eq!(reason("", Record::new("v")).await, Some(Reason::InvalidArgument));
    assert_eq!(reason("id", Record::new("v").send_before(cluster.now())).await, Some(Reason::DeadlineExceeded));

    producer.close().await?;
    assert_eq!(reason("id", Record::new("v")).await, Some(Reason::FailedPrecondition));
    assert!(cluster.values(0).is_empty());
    Ok(())
}
