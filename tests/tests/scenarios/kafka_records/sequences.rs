//! Idempotent producers that a partition does not know, and gaps behind refused batches.

use busbar_kafka::messages::describe_producers::*;
use busbar_proto::{Reason, v1};
use busbar_tests::wire;

use super::*;

const RETRY: (ErrorCode, i64) = (ErrorCode::NOT_ENOUGH_REPLICAS, -1);

fn one(producer: i64, sequence: i32) -> Bytes {
    wire::batch_from(producer, sequence, &["value"])
}

fn damaged(batch: &Bytes) -> Bytes {
    [&batch[..batch.len() - 1], b"?"].concat().into()
}

/// Sends all batches before it reads a response.
async fn pipeline(kafka: &mut KafkaClient, batches: &[Bytes]) -> anyhow::Result<Vec<(ErrorCode, i64)>> {
    kafka.send_together(PRODUCE, batches.iter().map(|batch| produce_request(0, batch.clone()))).await?;

    let mut outcomes = Vec::new();
    for _ in batches {
        outcomes.push(outcome(&kafka.receive().await?));
    }
    Ok(outcomes)
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unknown_producer_resumes_but_overtakes_nothing() -> anyhow::Result<()> {
    let (mut cluster, mut kafka) = single_node(&[], partitions(1)).await?;
    let client = cluster.client().await?;
    let stored = |offset| (ErrorCode::NONE, offset);
    assert_eq!(pipeline(&mut kafka, &[one(7, 5), one(7, 6), one(7, 5)]).await?, [0, 1, 0].map(stored));
    assert_eq!(produce(&mut kafka, 0, one(7, 4)).await?, RETRY);
    assert_eq!(produce(&mut kafka, 0, one(7, 4)).await?, (ErrorCode::OUT_OF_ORDER_SEQUENCE_NUMBER, -1));

    let too_large = wire::batch_from(8, 0, &[&"x".repeat(2 << 20)]);
    assert_eq!(pipeline(&mut kafka, &[too_large, one(8, 1)]).await?, [(ErrorCode::MESSAGE_TOO_LARGE, -1), RETRY]);
    assert_eq!(pipeline(&mut kafka, &[one(8, 0), one(8, 1)]).await?, [2, 3].map(stored));

    let topic_id = wire::topic_id(&client, TOPIC).await?;
    let native = v1::PublishRequest { topic_id, batch: one(9, 5), ..Default::default() };
    let native = wire::publish(&cluster.servers(), native).await?;
    assert!(
        matches!(native, v1::publish_response::Outcome::Error(error) if error.reason == Reason::SequenceGap.as_str())
    );

    cluster.kill(1).await?;
    cluster.restart(1).await?;
    until_served(&cluster, 1).await?;
    let mut kafka = connect(&cluster).await?;
    assert_eq!(pipeline(&mut kafka, &[one(7, 6), one(7, 7)]).await?, [1, 4].map(stored));
    let topics = vec![TopicRequest { name: TOPIC.to_owned(), partition_indexes: vec![0] }];
    let described = kafka.call(0, DescribeProducersRequest { topics }).await?;
    let producers = described.topics[0].partitions[0].active_producers.iter();
    assert_eq!(producers.map(|it| (it.producer_id, it.last_sequence)).collect::<Vec<_>>(), [(7, 7), (8, 1)]);

    // After an election, librdkafka can send its second batch first, and takes its acknowledgement for both.
    assert_eq!(pipeline(&mut kafka, &[one(10, 1), one(10, 0), one(10, 1)]).await?[..2], [RETRY, stored(5)]);
    assert_eq!(produce(&mut kafka, 0, one(11, 3)).await?, RETRY);
    assert_eq!(produce(&mut kafka, 0, one(11, 3)).await?, stored(7));
    cluster.finish().await
}

/// The listener refuses the second batch while the retry of the first waits for the disk.
#[tokio::test(flavor = "multi_thread")]
async fn an_acknowledgement_does_not_erase_the_refusal_of_a_later_batch() -> anyhow::Result<()> {
    let (cluster, mut kafka) = single_node(&[], partitions(1)).await?;
    let corrupt = (ErrorCode::CORRUPT_MESSAGE, -1);
    assert_eq!(produce(&mut kafka, 0, damaged(&one(7, 0))).await?, corrupt);
    for first in 0..10 {
        let batches = [one(7, first), damaged(&one(7, first + 1)), one(7, first + 2)];
        assert_eq!(pipeline(&mut kafka, &batches).await?, [(ErrorCode::NONE, first.into()), corrupt, RETRY]);
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_batch_that_failed_on_another_connection_is_no_gap() -> anyhow::Result<()> {
    let (cluster, mut kafka) = single_node(&[], partitions(1)).await?;
    let stored = |offset| (ErrorCode::NONE, offset);
    assert_eq!(
        pipeline(&mut kafka, &[one(7, 0), damaged(&one(7, 1))]).await?,
        [stored(0), (ErrorCode::CORRUPT_MESSAGE, -1)]
    );
    let mut kafka = connect(&cluster).await?;
    assert_eq!(pipeline(&mut kafka, &[one(7, 2), one(7, 3)]).await?, [RETRY; 2]);
    assert_eq!(pipeline(&mut kafka, &[one(7, 1), one(7, 2), one(7, 3)]).await?, [1, 2, 3].map(stored));
    cluster.finish().await
}
