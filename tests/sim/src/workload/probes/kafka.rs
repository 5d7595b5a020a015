//! A probe's operations in Kafka's protocol.

use busbar_kafka::ErrorCode;

use super::{Operation, Protocol};
use crate::{
    kafka::{KafkaClient, KafkaMember, has_code},
    workload::{
        REPLICAS, TOPIC, Workload,
        kafka::{Reader, Writer},
    },
};

pub(super) struct KafkaProbe {
    workload: Workload,
    client: KafkaClient,
    writer: Writer,
    reader: Option<Reader>,
    member: Option<KafkaMember>,
    /// The last offset that was published or committed.
    offset: u64,
}

impl KafkaProbe {
    pub(super) fn new(workload: &Workload, server: &str) -> Self {
        let client = workload.kafka_client(Some(server.to_owned()));
        Self { workload: workload.clone(), client, writer: Writer::default(), reader: None, member: None, offset: 0 }
    }
}

impl Protocol for KafkaProbe {
    const NAME: &'static str = "Kafka";

    async fn attempt(&mut self, operation: Operation, name: &str) -> anyhow::Result<()> {
        let Self { workload, client, writer, reader, member, offset } = self;
        match operation {
            Operation::Publish(partition) => *offset = writer.send(workload, client, partition).await?,
            Operation::Read(partition) => {
                let reader = reader.get_or_insert_with(|| Reader::new(partition));
                while reader.poll(workload, client).await? <= *offset {}
            }
            Operation::Commit => {
                let member = member.get_or_insert_with(|| KafkaMember::new(name, TOPIC, 0));
                member.commit(client, *offset as i64 + 1).await?;
                *offset += 1;
            }
            Operation::CreateTopic => {
                or_done(client.create_topic(name, REPLICAS as i16).await, ErrorCode::TOPIC_ALREADY_EXISTS)?;
            }
            Operation::DeleteTopic => or_done(client.delete_topic(name).await, ErrorCode::UNKNOWN_TOPIC_OR_PARTITION)?,
        }
        Ok(())
    }
}

/// Accepts the code which says that an earlier attempt has succeeded.
fn or_done(result: anyhow::Result<()>, done: ErrorCode) -> anyhow::Result<()> {
    result.or_else(|error| if has_code(&error, &[done]) { Ok(()) } else { Err(error) })
}
