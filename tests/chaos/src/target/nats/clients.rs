//! The NATS client, used as its documentation recommends to avoid loss and duplicates. Each message has an id and is
//! republished with that id until JetStream acknowledges it. A producer has one message in flight per stream, because a
//! republished message could otherwise be stored after later ones.

use std::{collections::BTreeMap, pin::Pin, sync::Arc, time::Duration};

use anyhow::Context as _;
use async_nats::{
    ConnectOptions,
    jetstream::{
        self,
        consumer::{DeliverPolicy, pull},
        context::ContextBuilder,
        message::PublishMessage,
    },
};
use futures::{
    Stream, StreamExt as _,
    future::{BoxFuture, FutureExt as _, try_join_all},
    stream::SelectAll,
};
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, sleep},
};

use super::{
    super::{Clients, Publisher, Read, Reader, SendOutcome},
    stream_of,
};
use crate::{load::Stop, recorder::Recorder};

/// Timeout of one attempt, after which the message is republished.
const ATTEMPT_LIMIT: Duration = Duration::from_secs(1);
/// Delivery timeout of a message, as in Busbar's client. It is well within JetStream's deduplication window of two
/// minutes.
const DELIVERY_LIMIT: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// How often a client pings its server. With the default of one minute it would not notice most faults.
const PING_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for creating a reader and for one pull request. A consumer that was lost with its server is recreated a few
/// seconds after this.
const READ_LIMIT: Duration = Duration::from_secs(3);
/// The most messages queued for one stream.
const WAITING_MAX: usize = 10_000;

/// Creates the clients of one cluster.
#[derive(Clone, Debug)]
pub(crate) struct NatsClients {
    servers: Vec<String>,
    value_bytes: usize,
    partitions: u32,
}

impl NatsClients {
    pub(super) fn new(servers: Vec<String>, value_bytes: usize, partitions: u32) -> Self {
        Self { servers, value_bytes, partitions }
    }

    pub(super) async fn connect(&self) -> anyhow::Result<async_nats::Client> {
        Ok(ConnectOptions::new().ping_interval(PING_INTERVAL).connect(self.servers.clone()).await?)
    }
}

impl Clients for NatsClients {
    type Publisher = NatsPublisher;
    type Reader = NatsReader;

    async fn publisher(&self) -> anyhow::Result<NatsPublisher> {
        let jetstream = ContextBuilder::new().timeout(ATTEMPT_LIMIT).build(self.connect().await?);
        let queue = |partition| {
            let (queue, waiting) = mpsc::channel(WAITING_MAX);
            tokio::spawn(publish_sequentially(jetstream.clone(), stream_of(partition), self.value_bytes, waiting));
            queue
        };
        Ok(NatsPublisher { queues: (0..self.partitions).map(queue).collect() })
    }

    async fn reader(&self, starts: &BTreeMap<u32, u64>, _: usize) -> anyhow::Result<NatsReader> {
        let jetstream = &ContextBuilder::new().timeout(READ_LIMIT).build(self.connect().await?);
        let readers = (0..self.partitions).map(|partition| async move {
            // Sequence numbers begin at 1.
            let start_sequence = starts.get(&partition).copied().unwrap_or(1).max(1);
            let deliver_policy = DeliverPolicy::ByStartSequence { start_sequence };
            let config =
                pull::OrderedConfig { deliver_policy, max_expires: READ_LIMIT, ..pull::OrderedConfig::default() };
            let consumer = jetstream.create_consumer_on_stream(config, stream_of(partition)).await?;
            let read: Messages = Box::pin(consumer.messages().await?.map(move |message| decode(partition, &message?)));
            anyhow::Ok(read)
        });
        Ok(NatsReader { messages: try_join_all(readers).await?.into_iter().collect() })
    }

    async fn ends(&self) -> anyhow::Result<BTreeMap<u32, u64>> {
        let jetstream = jetstream::new(self.connect().await?);
        let mut ends = BTreeMap::new();
        for partition in 0..self.partitions {
            let stream = jetstream.get_stream(stream_of(partition)).await?;
            ends.insert(partition, stream.cached_info().state.last_sequence + 1);
        }
        Ok(ends)
    }

    fn members(&self, _: Arc<Recorder>, _: Stop) -> Vec<BoxFuture<'static, anyhow::Result<()>>> {
        Vec::new()
    }
}

fn decode(partition: u32, message: &jetstream::Message) -> anyhow::Result<Read> {
    let info = message.info().map_err(|error| anyhow::anyhow!("a message without a sequence number: {error}"))?;
    let value = message.payload.first_chunk().map_or(u64::MAX, |bytes| u64::from_be_bytes(*bytes));
    Ok(Read { partition, offset: info.stream_sequence, value })
}

/// A value, its deadline, and the channel for its outcome.
type Waiting = (u64, Instant, oneshot::Sender<SendOutcome>);

/// A producer with one queue per stream.
pub(crate) struct NatsPublisher {
    queues: Vec<mpsc::Sender<Waiting>>,
}

impl Publisher for NatsPublisher {
    async fn publish(&self, partition: u32, value: u64) -> anyhow::Result<BoxFuture<'static, SendOutcome>> {
        let (outcome_tx, outcome_rx) = oneshot::channel();
        self.queues[partition as usize]
            .send((value, Instant::now() + DELIVERY_LIMIT, outcome_tx))
            .await
            .context("the queue is closed")?;
        Ok(outcome_rx.map(|outcome| outcome.unwrap_or(SendOutcome::Unknown)).boxed())
    }
}

async fn publish_sequentially(
    jetstream: jetstream::Context,
    subject: String,
    value_bytes: usize,
    mut waiting: mpsc::Receiver<Waiting>,
) {
    while let Some((value, until, outcome_tx)) = waiting.recv().await {
        if outcome_tx.is_closed() {
            continue; // the run is over
        }
        let mut payload = value.to_be_bytes().to_vec();
        payload.resize(value_bytes.max(payload.len()), 0);
        let message = PublishMessage::build().payload(payload.into()).message_id(value.to_string());
        let _ = outcome_tx.send(publish(&jetstream, &subject, &message, until).await);
    }
}

/// Republishes a message until JetStream acknowledges it or the deadline passes.
async fn publish(
    jetstream: &jetstream::Context,
    subject: &str,
    message: &PublishMessage,
    until: Instant,
) -> SendOutcome {
    if Instant::now() >= until {
        return SendOutcome::Rejected; // never sent
    }
    while Instant::now() < until {
        let stored = async { jetstream.send_publish(subject.to_owned(), message.clone()).await?.await };
        match stored.await {
            Ok(stored) => return SendOutcome::Stored(stored.sequence),
            Err(_) => sleep(RETRY_DELAY).await,
        }
    }
    SendOutcome::Unknown
}

type Messages = Pin<Box<dyn Stream<Item = anyhow::Result<Read>> + Send>>;

/// One ordered consumer per stream.
pub(crate) struct NatsReader {
    messages: SelectAll<Messages>,
}

impl Reader for NatsReader {
    async fn next(&mut self) -> anyhow::Result<Vec<Read>> {
        Ok(vec![self.messages.next().await.context("the consumers are closed")??])
    }
}
