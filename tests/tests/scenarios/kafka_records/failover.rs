//! An idempotent producer and leader epochs across the death of a leader.

use busbar_kafka::messages::offset_for_leader_epoch::*;
use busbar_tests::{process::FAST_FAILOVER, wire};

use super::*;

/// As many as Kafka's clients keep in flight.
const WINDOW: i32 = 5;

/// A connection to the leader of the partition, with its id and epoch.
pub(super) async fn leader(cluster: &ProcessCluster) -> anyhow::Result<(KafkaClient, u64, i32)> {
    let running = cluster.ids().into_iter().find(|id| cluster.node(*id).is_ok_and(|node| node.is_running()));
    let mut any = KafkaClient::connect(cluster.node(running.context("no node runs")?)?.kafka_address()?).await?;
    let partition = describe(&mut any).await?.partitions.pop().context("no partition")?;
    let id = u64::try_from(partition.leader_id).context("no leader")?;
    Ok((KafkaClient::connect(cluster.node(id)?.kafka_address()?).await?, id, partition.leader_epoch))
}

/// Sends the batches of one window, each with one record whose value is its sequence.
async fn send_window(kafka: &mut KafkaClient, first: i32) -> anyhow::Result<()> {
    for sequence in first..first + WINDOW {
        kafka.send(PRODUCE, produce_request(0, wire::batch_from(7, sequence, &[&sequence.to_string()]))).await?;
    }
    Ok(())
}

/// Sends a window until all of it is acknowledged, each batch at the offset of its sequence.
async fn store_window(cluster: &ProcessCluster, first: i32) -> anyhow::Result<()> {
    eventually(LIMIT, "a window is acknowledged", || async {
        let (mut kafka, ..) = leader(cluster).await?;
        send_window(&mut kafka, first).await?;
        for sequence in first..first + WINDOW {
            let (code, offset) = outcome(&kafka.receive().await?);
            let retried = [ErrorCode::NOT_LEADER_OR_FOLLOWER, ErrorCode::REQUEST_TIMED_OUT];
            ensure!(!retried.contains(&code), "a code that is retried: {code:?}");
            ensure!(code != ErrorCode::UNKNOWN_TOPIC_OR_PARTITION, "the partition is unknown: {code:?}");
            assert_eq!((code, offset), (ErrorCode::NONE, sequence.into()));
        }
        Ok(())
    })
    .await
}

async fn end_of(kafka: &mut KafkaClient, current_leader_epoch: i32, leader_epoch: i32) -> anyhow::Result<(i32, i64)> {
    let partitions = vec![OffsetForLeaderPartition { partition: 0, current_leader_epoch, leader_epoch }];
    let topics = vec![OffsetForLeaderTopic { topic: TOPIC.to_owned(), partitions }];
    let response = kafka.call(4, OffsetForLeaderEpochRequest { replica_id: -1, topics }).await?;
    let end = &response.topics[0].partitions[0];
    ensure!(end.error_code.is_ok(), "{end:?}");
    Ok((end.leader_epoch, end.end_offset))
}

#[tokio::test(flavor = "multi_thread")]
async fn retries_after_a_leader_kill_are_stored_once_and_epochs_end_where_they_did() -> anyhow::Result<()> {
    let mut cluster = ProcessCluster::start_kafka(3, FAST_FAILOVER).await?;
    cluster.client().await?.admin().create_topic(TOPIC, TopicOptions { replicas: 3, ..partitions(1) }).await?;
    store_window(&cluster, 0).await?;
    // The first of these is stored and the others may be, but the producer sends all of them again.
    let killed = eventually(LIMIT, "a batch is acknowledged", || async {
        let (mut kafka, id, _) = leader(&cluster).await?;
        send_window(&mut kafka, WINDOW).await?;
        ensure!(outcome(&kafka.receive().await?).0.is_ok(), "refused");
        Ok(id)
    });
    let killed = killed.await?;
    cluster.kill(killed).await?;
    store_window(&cluster, WINDOW).await?;
    store_window(&cluster, 2 * WINDOW).await?;

    eventually(LIMIT, "one leader answers all requests", || async {
        let (mut kafka, _, epoch) = leader(&cluster).await?;
        let isr = describe(&mut kafka).await?.partitions.remove(0).isr_nodes;
        ensure!(isr.len() == 2, "not 2 members: the ISR is {isr:?}");
        ensure!(!isr.contains(&i32::try_from(killed)?), "the killed node is in it: the ISR is {isr:?}");
        let under = |current_leader_epoch, offset| {
            let mut request = fetch_request([(0, offset)]);
            request.topics[0].partitions[0].current_leader_epoch = current_leader_epoch;
            request
        };
        let part = fetch(&mut kafka, under(epoch, 0)).await?;
        ensure!(part.error_code.is_ok(), "an error code: {part:?}");
        ensure!(part.high_watermark == 15, "high_watermark is not 15: {part:?}");
        ensure!(values(&part)? == (0..15).map(|sequence| sequence.to_string()).collect::<Vec<_>>(), "{part:?}");
        let epochs: Vec<i32> = batches(&part)?.iter().map(|(header, _)| header.leader_epoch).collect();
        let first_end = i64::try_from(epochs.iter().filter(|found| **found == epochs[0]).count())?;
        assert!(first_end < 15, "{epochs:?}");
        assert_eq!(end_of(&mut kafka, epoch, epochs[0]).await?, (epochs[0], first_end));
        assert_eq!(end_of(&mut kafka, epoch, epoch).await?, (epoch, 15));
        assert_eq!(end_of(&mut kafka, epoch, epoch + 1).await?, (-1, -1));
        // The epoch is checked before the offset, so that a consumer does not reset its position.
        for (known, code) in [(epochs[0], ErrorCode::FENCED_LEADER_EPOCH), (i32::MAX, ErrorCode::UNKNOWN_LEADER_EPOCH)]
        {
            let found = fetch(&mut kafka, under(known, 99)).await?.error_code;
            ensure!(found == code, "{found:?} under epoch {known}");
        }
        Ok(())
    })
    .await?;
    cluster.finish().await
}
