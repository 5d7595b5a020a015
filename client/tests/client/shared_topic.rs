//! Tests of the short-lived consumers that the gateway builds for its reads.

use std::time::Duration;

use busbar_client::{Client, StartAt, internal::SharedTopic};
use busbar_proto::TopicId;

use crate::{fake::Cluster, soon};

async fn topic_id(client: &Client) -> anyhow::Result<TopicId> {
    Ok(TopicId::from_slice(&client.admin().describe_topic("t").await?.id).expect("a valid id"))
}

#[tokio::test(start_paused = true)]
async fn small_reads_share_a_stream_fetch_little_and_close_their_subscriptions() -> anyhow::Result<()> {
    let (cluster, client) = Cluster::with_topic(1).await;
    cluster.fill(0, 100, 1);
    let id = topic_id(&client).await?;
    let topic = SharedTopic::default();
    for offset in [70, 3, 99] {
        let mut consumer = topic.consumer(client.consumer("t").from(StartAt::Offset(offset)), id, 1).await?;
        soon("the opening", consumer.opened()).await?;
        assert_eq!(soon("a record", consumer.next()).await?.expect("open").offset(), offset);
    }
    // A subscription that stayed open would get the records of the next `fill`.
    let waiting = topic.consumer(client.consumer("t").from(StartAt::Latest), id, 200).await?;
    drop(waiting);
    tokio::time::sleep(Duration::from_secs(1)).await;
    cluster.fill(0, 100, 1);
    tokio::time::sleep(Duration::from_secs(1)).await;

    // A batch of one such record has about 70 bytes.
    let sent_bytes = cluster.edit(0, |partition| partition.sent_bytes);
    assert!(sent_bytes < 3 * 100, "{sent_bytes}");
    assert_eq!(cluster.edit_all(|state| state.subscribe_streams), 1);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_topic_that_is_created_again_is_read_at_once() -> anyhow::Result<()> {
    let (cluster, client) = Cluster::with_topic(1).await;
    let topic = SharedTopic::default();
    for records in [1, 5] {
        cluster.fill(0, records, 1);
        let last = records as u64 - 1;
        let builder = client.consumer("t").from(StartAt::Offset(last));
        let mut consumer = topic.consumer(builder, topic_id(&client).await?, 1).await?;
        assert_eq!(soon("a record", consumer.next()).await?.expect("open").offset(), last);
        cluster.delete();
        cluster.create("t", 1);
    }
    Ok(())
}
