//! Tests of the order in which a stream's batches leave its rate limits.

use busbar_broker::{partition::sequencer::Precondition, service::publish_throttle::Publish};
use busbar_machine::catalog::{Entity, EntityChange, FeatureLevel};

use super::*;

const OTHER: TopicId = TopicId::from_bytes([2; 16]);
const LARGE: usize = 900_000;

/// A batch with a value of `bytes`, which is also its reply.
fn sized(topic: TopicId, bytes: usize) -> Publish<usize> {
    let mut builder = BatchBuilder::new(BatchOptions::default());
    let value = vec![0_u8; bytes];
    builder.push(1_000, None, Some(value.as_slice()), NO_HEADERS).unwrap();
    let batch = PublishBatch {
        batch: builder.build(ProducerState::NONE).into(),
        digest: Bytes::new(),
        keys: Bytes::new(),
        scan: None,
        deadline_unix_ms: None,
        blocks_other_partitions: false,
        precondition: None,
        transaction: None,
    };
    Publish { topic, partition: PartitionId::new(0), batch, reply: bytes }
}

/// Marks a batch that may not overtake an earlier one of its partition.
struct InOrder;

impl Precondition for InOrder {
    fn check(&self, _: &busbar_proto::batch::BatchHeader, _: i64) -> Result<(), busbar_proto::Refusal> {
        Ok(())
    }

    fn check_resume(&self, _: &busbar_proto::batch::BatchHeader, _: bool) -> Result<(), busbar_proto::Refusal> {
        Ok(())
    }
}

#[tokio::test]
async fn no_batch_passes_a_refusal() {
    let disk = TestDisk::new(Arc::new(MemoryState::default()));
    let node = start(&disk, ANY_PORTS, None).await;
    let broker: &Broker = node.broker();
    assert!(broker.catalog().wait_until(TIMEOUT, |catalog| catalog.feature_level() >= FeatureLevel::V5).await);
    for topic in [TOPIC, OTHER] {
        create(broker, topic).await;
        publish(&[broker], topic, b"the first").await;
    }
    let entity = Entity::Clients { user: None, client_id: Some("slow".to_owned()) };
    let change = EntityChange {
        entity,
        number: 1,
        texts: [].into(),
        values: [("producer_byte_rate".to_owned(), Some(2_000))].into(),
    };
    let _ = broker.catalog().submit(Command::ConfigureEntity(change)).await.unwrap();
    let mut context = CONTEXT;
    context.client_id = Some("slow".into());
    until("the quota applies", || broker.publish_throttle(&context).offer(sized(TOPIC, LARGE)).is_none()).await;

    let mut throttle = broker.publish_throttle(&context);
    for topic in [TOPIC, OTHER] {
        assert!(throttle.offer_within(sized(topic, LARGE), Some(Duration::ZERO)).is_none());
    }
    // Both are refused at once, and one is returned.
    assert_eq!(throttle.next().await.0.topic, TOPIC);
    assert!(throttle.offer(sized(OTHER, 1)).is_none());
    for expected in [(LARGE, false), (1, true)] {
        let (released, decision) = throttle.next().await;
        assert_eq!((released.reply, decision.is_ok()), expected);
    }

    // A small batch would be paid at once, so only the refusal before it can refuse it.
    let mut throttle = broker.publish_throttle(&context);
    let mut ordered = sized(TOPIC, 2);
    ordered.batch.precondition = Some(Arc::new(InOrder));
    assert!(throttle.offer_within(sized(TOPIC, LARGE), Some(Duration::ZERO)).is_none());
    for later in [ordered, sized(TOPIC, 1)] {
        assert!(throttle.offer_within(later, Some(TIMEOUT)).is_none());
    }
    for expected in [(LARGE, false), (2, false), (1, true)] {
        let (released, decision) = throttle.next().await;
        assert_eq!((released.reply, decision.is_ok()), expected);
    }
    node.shutdown().await;
}
