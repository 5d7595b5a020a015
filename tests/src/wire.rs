//! Raw `busbar.v1` calls: batches that the client would never build, streams left unread, and bytes that are no
//! protocol at all. Each call opens its own connection, so that test cases can't affect each other.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use busbar_proto::{
    ProducerEpoch, ProducerId, Sequence,
    batch::{BatchBuilder, BatchOptions, NO_HEADERS, ProducerState},
    v1::{self, broker_client::BrokerClient, publish_response::Outcome, subscribe_request, subscribe_response::Event},
};
use bytes::{Bytes, BytesMut};
use futures::StreamExt as _;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};
use tonic::{Streaming, transport::Channel};

use crate::{secure::Credentials, wait::within};

/// Timeout for one request and its response.
const RESPONSE_LIMIT: Duration = Duration::from_secs(60);

/// Connects to one node.
///
/// # Errors
/// The node does not respond.
pub async fn connect(address: &str) -> anyhow::Result<BrokerClient<Channel>> {
    connect_as(&Credentials::default(), address).await
}

async fn connect_as(credentials: &Credentials, address: &str) -> anyhow::Result<BrokerClient<Channel>> {
    let channel = credentials.channel(address).await?;
    Ok(BrokerClient::new(channel).max_decoding_message_size(busbar_proto::limits::MESSAGE_BYTES_MAX))
}

/// A valid batch of these values from a non-idempotent producer.
pub fn batch(values: &[&str]) -> Bytes {
    batch_of(ProducerState::NONE, values)
}

/// A valid batch of binary-mode CloudEvents with these ids, from a non-idempotent producer.
pub fn batch_of_events(source: &str, ids: &[u64]) -> Bytes {
    let mut builder = BatchBuilder::new(BatchOptions::default());
    for id in ids {
        let id = id.to_string();
        let headers = [("ce_specversion", "1.0"), ("ce_source", source), ("ce_id", &id)];
        let pushed = builder.push(1_000, None, Some(id.as_bytes()), &headers);
        assert!(pushed.is_ok(), "the test's batch is too large");
    }
    builder.build(ProducerState::NONE)
}

/// A valid batch from an idempotent producer.
pub fn batch_from(producer: i64, sequence: i32, values: &[&str]) -> Bytes {
    let id = ProducerId::new(producer);
    let epoch = ProducerEpoch::new(0);
    batch_of(ProducerState { id, epoch, sequence: Sequence::new(sequence) }, values)
}

fn batch_of(producer: ProducerState, values: &[&str]) -> Bytes {
    let max_bytes = busbar_proto::limits::LARGE_BATCH_BYTES_MAX as usize;
    let mut builder = BatchBuilder::large(BatchOptions { max_bytes, ..BatchOptions::default() }, 0);
    for value in values {
        let pushed = builder.push(1_000, None, Some(value.as_bytes()), NO_HEADERS);
        assert!(pushed.is_ok(), "the test's batch is too large");
    }
    builder.build(producer)
}

/// Publishes one batch and returns the broker's outcome.
///
/// # Errors
/// The connection fails, or no response arrives.
pub async fn publish(address: &str, request: v1::PublishRequest) -> anyhow::Result<Outcome> {
    let response = async {
        let mut client = connect(address).await?;
        let requests = tokio_stream::once(request).chain(futures::stream::pending());
        let mut responses = client.publish(requests).await?.into_inner();
        let response = responses.message().await?.context("the stream ended without a response")?;
        response.outcome.context("a response without an outcome")
    };
    within(RESPONSE_LIMIT, "a response to a publish", response).await
}

/// Publishes a batch that must be stored. Returns its base offset and whether it was a duplicate.
///
/// # Errors
/// The batch is rejected.
pub async fn store(address: &str, topic_id: &Bytes, partition: u32, batch: Bytes) -> anyhow::Result<(u64, bool)> {
    let request = v1::PublishRequest { topic_id: topic_id.clone(), partition, batch, ..Default::default() };
    match publish(address, request).await? {
        Outcome::Acknowledged(stored) => Ok((stored.base_offset, stored.duplicate)),
        Outcome::Error(error) => bail!("refused: {}: {}", error.reason, error.message),
    }
}

/// A subscription and its stream. Credit is not renewed automatically.
#[derive(Debug)]
pub struct Subscription {
    events: Streaming<v1::SubscribeResponse>,
    requests: tokio::sync::mpsc::Sender<v1::SubscribeRequest>,
}

impl Subscription {
    /// The next event.
    ///
    /// # Errors
    /// The stream closes or the wait times out.
    pub async fn next(&mut self) -> anyhow::Result<Event> {
        let response = async { self.events.message().await?.context("the stream ended") };
        within(RESPONSE_LIMIT, "an event of a subscription", response).await?.event.context("no event")
    }

    /// Grants more credit.
    ///
    /// # Errors
    /// The stream has ended.
    pub async fn grant(&self, bytes: u64) -> anyhow::Result<()> {
        let action = Some(subscribe_request::Action::Credit(bytes));
        Ok(self.requests.send(v1::SubscribeRequest { subscription: 1, action }).await?)
    }
}

/// Opens a subscription.
///
/// # Errors
/// The node does not respond.
pub async fn subscribe(address: &str, open: subscribe_request::Open) -> anyhow::Result<Subscription> {
    subscribe_on(connect(address).await?, open).await
}

async fn subscribe_on(
    mut client: BrokerClient<Channel>,
    open: subscribe_request::Open,
) -> anyhow::Result<Subscription> {
    let (requests, sent) = tokio::sync::mpsc::channel(4);
    let action = Some(subscribe_request::Action::Open(open));
    requests.send(v1::SubscribeRequest { subscription: 1, action }).await?;
    let events = client.subscribe(tokio_stream::wrappers::ReceiverStream::new(sent)).await?.into_inner();
    Ok(Subscription { events, requests })
}

/// The stored bytes of one node's replica, leader or not, from the log start to `end`.
///
/// # Errors
/// The node has no such replica, or its log does not reach `end`.
pub async fn replica_bytes(address: &str, topic_id: &Bytes, partition: u32, end: u64) -> anyhow::Result<Bytes> {
    let mut stored = BytesMut::new();
    let each = |_, batch: Bytes| stored.extend_from_slice(&batch);
    read_replica(&Credentials::default(), address, topic_id, partition, end, each).await?;
    Ok(stored.freeze())
}

/// Reads one node's replica, leader or not, from the log start to `end`. Calls `each` with the offset after each batch
/// and the batch's bytes.
///
/// # Errors
/// The node has no such replica, or its log does not reach `end`.
pub async fn read_replica(
    credentials: &Credentials,
    address: &str,
    topic_id: &Bytes,
    partition: u32,
    end: u64,
    mut each: impl FnMut(u64, Bytes),
) -> anyhow::Result<()> {
    let open = subscribe_request::Open {
        topic_id: topic_id.clone(),
        partition,
        from: Some(subscribe_request::open::From::Earliest(true)),
        credit: 1 << 40,
        any_replica: true,
        ..Default::default()
    };
    let mut subscription = subscribe_on(connect_as(credentials, address).await?, open).await?;
    let mut next = None;
    while next.is_none_or(|next| next < end) {
        match subscription.next().await? {
            Event::Opened(opened) => next = Some(opened.start_offset),
            Event::Batches(batches) => {
                for batch in busbar_proto::batch::split(batches.batches) {
                    let (header, bytes) =
                        batch.map_err(|error| anyhow::anyhow!("a stored batch is corrupt: {error}"))?;
                    next = Some(header.next_offset().get());
                    each(header.next_offset().get(), bytes);
                }
            }
            Event::Ended(error) => bail!("the subscription ended: {}: {}", error.reason, error.message),
            Event::CaughtUp(_) | Event::Passed(_) => {}
        }
    }
    Ok(())
}

/// Sends raw bytes on a new connection and returns everything received until the node closes it.
///
/// # Errors
/// The connection is not closed in time.
pub async fn send_raw(address: &str, bytes: &[u8]) -> anyhow::Result<Vec<u8>> {
    let exchange = async {
        let mut stream = TcpStream::connect(address).await?;
        // The node may reset the connection during the write.
        let _ = stream.write_all(bytes).await;
        let mut response = Vec::new();
        let _ = stream.read_to_end(&mut response).await;
        Ok(response)
    };
    within(RESPONSE_LIMIT, "the node closes the connection", exchange).await
}

/// Declares a gRPC message of `declared` bytes for `path` but sends only a few. Returns the gRPC status.
///
/// # Errors
/// No status arrives.
pub async fn declare_message(address: &str, path: &str, declared: u32) -> anyhow::Result<i32> {
    let exchange = async {
        let (mut sender, connection) = h2::client::handshake(TcpStream::connect(address).await?).await?;
        let connection = tokio::spawn(connection);
        let request = http::Request::post(format!("http://{address}{path}"))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(())?;
        let (response, mut body) = sender.send_request(request, false)?;
        let mut message = vec![0];
        message.extend_from_slice(&declared.to_be_bytes());
        message.extend_from_slice(b"abc");
        body.send_data(message.into(), false)?;
        let response = response.await?;
        let status = match response.headers().get("grpc-status") {
            Some(status) => status.clone(),
            None => {
                let mut response = response.into_body();
                while response.data().await.transpose()?.is_some() {}
                let trailers = response.trailers().await?.context("no trailers")?;
                trailers.get("grpc-status").context("no grpc-status")?.clone()
            }
        };
        connection.abort();
        Ok(status.to_str()?.parse()?)
    };
    within(RESPONSE_LIMIT, "a status for a huge message", exchange).await
}

/// The id of a topic.
///
/// # Errors
/// There is no such topic.
pub async fn topic_id(client: &busbar_client::Client, topic: &str) -> anyhow::Result<Bytes> {
    let id = client.admin().describe_topic(topic).await?.id;
    ensure!(id.len() == 16, "a topic id of {} bytes", id.len());
    Ok(id)
}
