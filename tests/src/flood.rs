//! Publishers that send as fast as they can, for measuring rate limits: one that uses the client, and one that ignores
//! policies. Both run until they fail or are dropped.

use std::convert::Infallible;

use anyhow::{Context as _, bail};
use busbar_client::Producer;
use busbar_proto::v1::{PublishRequest, publish_response::Outcome};
use tokio::sync::mpsc;

use crate::wire;

/// The value of each record.
pub const VALUE: &str =
    "0123456789012345678901234567890123456789012345678901234567890123456789012345678901234567890123456789";
/// The records in each batch of [`ignoring_policies`].
const BATCH_RECORDS: usize = 10;
/// Its batches without a response.
const BATCHES_IN_FLIGHT: usize = 256;

/// Sends whenever `send` allows it.
///
/// # Errors
/// A record is not acknowledged.
pub async fn with_producer(producer: Producer) -> anyhow::Result<Infallible> {
    let (deliveries, mut unfinished) = mpsc::channel(1 << 20);
    let send = async {
        while deliveries.send(producer.send(VALUE).await?).await.is_ok() {}
        anyhow::Ok(())
    };
    let check = async {
        while let Some(delivery) = unfinished.recv().await {
            delivery.await?;
        }
        anyhow::Ok(())
    };
    tokio::try_join!(send, check)?;
    bail!("the producer stopped")
}

/// Sends to one partition on a connection of its own, held back only by the responses.
///
/// # Errors
/// A batch is refused, or the stream ends.
pub async fn ignoring_policies(
    address: String,
    topic_id: bytes::Bytes,
    partition: u32,
    token: Option<String>,
) -> anyhow::Result<Infallible> {
    let batch = wire::batch(&[VALUE; BATCH_RECORDS]);
    let publish = PublishRequest { topic_id, partition, batch, ..Default::default() };
    loop {
        // The transport polls the requests in a task of its own, which ends only when this sender is dropped.
        let (requests, queue) = mpsc::channel(BATCHES_IN_FLIGHT);
        while requests.try_send(publish.clone()).is_ok() {}
        let mut request = tonic::Request::new(tokio_stream::wrappers::ReceiverStream::new(queue));
        if let Some(token) = &token {
            request.metadata_mut().insert("authorization", format!("Bearer {token}").parse()?);
        }
        let mut responses = wire::connect(&address).await?.publish(request).await?.into_inner();
        loop {
            let response = match responses.message().await {
                // When many connections open at once, the node makes some reconnect with a smaller window.
                Err(status) if status.code() == tonic::Code::ResourceExhausted => break,
                response => response?.context("the stream ended")?,
            };
            if let Some(Outcome::Error(error)) = response.outcome {
                bail!("refused: {}: {}", error.reason, error.message);
            }
            // If the stream has ended, the next response says why.
            drop(requests.try_send(publish.clone()));
        }
    }
}
