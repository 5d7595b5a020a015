//! The interface to the broker under test. A run uses only these traits, so another broker's client can carry the same
//! workload with the same schedule, histograms and checks.
//!
//! The hot loop uses generics, not trait objects, so the interface adds no cost per record.

use std::future::Future;

use bytes::Bytes;
use serde::Serialize;

use super::options::Durability;

pub(crate) mod busbar;
#[cfg(feature = "kafka")]
pub(crate) mod kafka;
#[cfg(test)]
pub(crate) mod loopback;
#[cfg(feature = "nats")]
pub(crate) mod nats;

/// The settings for creating the topic if it does not exist.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TopicRequest {
    /// `None` = the tool's default, 1.
    pub(crate) partitions: Option<u32>,
    /// `None` = as many as the cluster has nodes, at most 3.
    pub(crate) replicas: Option<u32>,
    /// `None` = fsync.
    pub(crate) durability: Option<Durability>,
}

/// The topic's actual settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct TopicInfo {
    /// When a record counts as acknowledged.
    pub(crate) durability: Durability,
    /// Copies of each partition.
    pub(crate) replicas: u32,
    /// Partitions, numbered from 0.
    pub(crate) partitions: u32,
}

/// A record to publish.
pub(crate) struct Message {
    /// The partition. With `None`, the key or the client decides.
    pub(crate) partition: Option<u32>,
    /// `None` = the client picks the partition.
    pub(crate) key: Option<Bytes>,
    /// The payload.
    pub(crate) value: Bytes,
}

/// A record that was read.
pub(crate) struct Received {
    /// The partition that it was read from.
    pub(crate) partition: u32,
    /// The payload.
    pub(crate) value: Bytes,
}

/// A record in flight.
pub(crate) struct Sent<A> {
    /// The partition, if the client knows it already. Acknowledgements of one partition arrive in sending order.
    pub(crate) partition: Option<u32>,
    /// Resolves to the outcome.
    pub(crate) ack: A,
}

/// A broker under test, reached through its own client.
pub(crate) trait Target: Send + Sync + 'static {
    /// The broker's producer.
    type Producer: Producer;
    /// The broker's consumer.
    type Consumer: Consumer;

    /// Finds or creates the topic.
    fn prepare(&self, topic: TopicRequest) -> impl Future<Output = anyhow::Result<TopicInfo>> + Send;

    /// Creates a producer, which is already connected if its client connects eagerly.
    fn producer(&self) -> impl Future<Output = anyhow::Result<Self::Producer>> + Send;

    /// Creates a consumer of these partitions. It receives every record that is published after this returns.
    fn consumer(&self, partitions: &[u32]) -> impl Future<Output = anyhow::Result<Self::Consumer>> + Send;

    /// Deletes the topic if it exists.
    fn discard(&self) -> impl Future<Output = anyhow::Result<()>> + Send;
}

/// Publishes records, keeping their order within a partition.
pub(crate) trait Producer: Send + Sync + 'static {
    /// Resolves to the record's outcome. The error says why it was not acknowledged.
    type Ack: Future<Output = Result<(), String>> + Send + Unpin + 'static;

    /// Hands a record to the client; waits as long as the client's buffer is full. Fails only when no further
    /// record can be sent.
    fn send(&self, message: Message) -> impl Future<Output = anyhow::Result<Sent<Self::Ack>>> + Send;

    /// Waits until no record is buffered or in flight.
    fn flush(&self) -> impl Future<Output = anyhow::Result<()>> + Send;

    /// Batches that were sent again, so far.
    fn retries(&self) -> u64;
}

/// Reads the records of its partitions, in order within each.
pub(crate) trait Consumer: Send + 'static {
    /// The next record, or `None` when the broker ended the subscription. Cancel safe.
    fn next(&mut self) -> impl Future<Output = anyhow::Result<Option<Received>>> + Send;
}
