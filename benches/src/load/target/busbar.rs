//! Busbar as the broker under test. It uses only `busbar-client`, so the tool measures what an application would get.

use std::{
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use anyhow::{Context as _, bail};
use busbar_client as client;
use busbar_proto::{ErrorCode, Reason, v1};
use tokio::time::{Instant, sleep};

use super::{Consumer, Message, Producer, Received, Sent, Target, TopicInfo, TopicRequest};
use crate::load::options::{Compression, Durability, Options};

const PARTITIONS_DEFAULT: u32 = 1;
/// Fewer on a cluster that has fewer nodes.
const REPLICAS_DEFAULT: usize = 3;
/// Timeout for a topic with thousands of partitions to be created, to elect its leaders, or to be deleted.
const CHANGE_LIMIT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A Busbar cluster and the options for its clients.
pub(crate) struct Busbar {
    client: client::Client,
    /// Builds a client for each producer, with `--own-connections`.
    producer_clients: Option<client::ClientBuilder>,
    topic: String,
    batch_bytes: usize,
    linger: Duration,
    compression: client::Compression,
    in_flight: usize,
    buffer_bytes: usize,
    keyed: bool,
}

impl Busbar {
    /// Connects to the first broker of `--server` that responds.
    ///
    /// # Errors
    /// No broker responds.
    pub(crate) async fn connect(options: &Options) -> anyhow::Result<Self> {
        let builder = options.credentials.apply(client::Client::builder().servers(&options.server));
        Ok(Self {
            producer_clients: options.own_connections.then(|| builder.clone()),
            client: builder.build().await?,
            topic: options.topic.clone(),
            batch_bytes: options.batch_bytes as usize,
            linger: Duration::from_millis(options.linger),
            compression: match options.compression {
                Compression::None => client::Compression::None,
                Compression::Lz4 => client::Compression::Lz4,
                Compression::Zstd => client::Compression::Zstd,
            },
            in_flight: options.in_flight as usize,
            buffer_bytes: options.buffer_bytes as usize,
            keyed: options.keyed,
        })
    }

    async fn describe(&self) -> Result<v1::DescribeTopicResponse, client::ClientError> {
        self.client.admin().describe_topic(&self.topic).await
    }

    async fn create(&self, wanted: TopicRequest) -> anyhow::Result<()> {
        let admin = self.client.admin();
        let replicas = match wanted.replicas {
            Some(replicas) => replicas,
            None => {
                let cluster = admin.describe_cluster().await.context("count the cluster's nodes")?;
                u32::try_from(cluster.nodes.len().clamp(1, REPLICAS_DEFAULT))?
            }
        };
        let options = client::TopicOptions {
            partitions: wanted.partitions.unwrap_or(PARTITIONS_DEFAULT),
            replicas,
            durability: match wanted.durability.unwrap_or(Durability::Fsync) {
                Durability::Fsync => client::Durability::Fsync,
                Durability::Replicated => client::Durability::Replicated,
            },
            ..client::TopicOptions::default()
        };
        let deadline = Instant::now() + CHANGE_LIMIT;
        loop {
            match admin.create_topic(&self.topic, options.clone()).await {
                Ok(_) => return Ok(()),
                // Another run or an earlier attempt created the topic, which is fine.
                Err(error) if error.reason() == Some(Reason::TopicExists) => return Ok(()),
                Err(error) if error.is_retryable() && Instant::now() < deadline => sleep(POLL_INTERVAL).await,
                Err(error) => return Err(error).with_context(|| format!("create topic {}", self.topic)),
            }
        }
    }

    /// The nodes that don't respond. An operator stops a node to see what the others can carry.
    async fn stopped_nodes(&self) -> anyhow::Result<Vec<u64>> {
        let nodes = match self.client.admin().describe_cluster().await {
            Ok(cluster) => cluster.nodes,
            // A user may have the right to create a topic, but not to see the cluster.
            Err(error) if error.error_code() == Some(ErrorCode::PermissionDenied) => Vec::new(),
            Err(error) => return Err(error).context("list the cluster's nodes"),
        };

        Ok(nodes.into_iter().filter(|state| !state.answered).filter_map(|state| Some(state.node?.id)).collect())
    }

    /// Waits until each partition of a new topic has a leader, and is in sync on all nodes but the `stopped` nodes.
    /// Otherwise thousands of client requests would compete with as many elections.
    async fn ready(&self, stopped: &[u64]) -> anyhow::Result<v1::DescribeTopicResponse> {
        let deadline = Instant::now() + CHANGE_LIMIT;
        let is_ready = |partition: &v1::PartitionState| {
            let mut running = partition.replicas.iter().filter(|node| !stopped.contains(node));
            partition.leader > 0 && running.all(|node| partition.in_sync.contains(node))
        };
        loop {
            match self.describe().await {
                Ok(found) if found.partitions.iter().all(is_ready) => return Ok(found),
                Ok(_) if Instant::now() >= deadline => {
                    bail!("topic {}: some partitions have no leader, or lack replicas", self.topic)
                }
                Err(error) if !error.is_retryable() || Instant::now() >= deadline => {
                    return Err(error).with_context(|| format!("describe topic {}", self.topic));
                }
                Ok(_) | Err(_) => sleep(POLL_INTERVAL).await,
            }
        }
    }
}

impl Target for Busbar {
    type Producer = BusbarProducer;
    type Consumer = BusbarConsumer;

    async fn prepare(&self, wanted: TopicRequest) -> anyhow::Result<TopicInfo> {
        let found = match self.describe().await {
            Ok(found) => found,
            Err(error) if error.reason() == Some(Reason::UnknownTopic) => {
                let stopped = self.stopped_nodes().await?;
                self.create(wanted).await?;
                self.ready(&stopped).await?
            }
            Err(error) => return Err(error).with_context(|| format!("describe topic {}", self.topic)),
        };
        let config = found.config.unwrap_or_default();
        Ok(TopicInfo {
            durability: match client::Durability::of(&config) {
                client::Durability::Replicated => Durability::Replicated,
                client::Durability::Fsync => Durability::Fsync,
            },
            replicas: config.replicas,
            partitions: u32::try_from(found.partitions.len())?,
        })
    }

    async fn producer(&self) -> anyhow::Result<BusbarProducer> {
        let client = match &self.producer_clients {
            Some(builder) => builder.clone().build().await?,
            None => self.client.clone(),
        };
        let producer = client
            .producer(&self.topic)
            .batch_bytes(self.batch_bytes)
            .linger(self.linger)
            .compression(self.compression)
            .in_flight(self.in_flight)
            .buffer_bytes(self.buffer_bytes)
            .build()
            .await?;
        Ok(BusbarProducer { keyed: self.keyed, producer })
    }

    async fn consumer(&self, partitions: &[u32]) -> anyhow::Result<BusbarConsumer> {
        let latest = client::StartAt::Latest;
        let consumer = self.client.consumer(&self.topic).partitions(partitions.to_vec()).from(latest).build().await?;
        Ok(BusbarConsumer(consumer))
    }

    async fn discard(&self) -> anyhow::Result<()> {
        let deadline = Instant::now() + CHANGE_LIMIT;
        loop {
            match self.client.admin().purge_topic(&self.topic).await {
                Err(error) if error.reason() == Some(Reason::UnknownTopic) => return Ok(()),
                Err(error) if error.is_retryable() && Instant::now() < deadline => sleep(POLL_INTERVAL).await,
                deleted => return deleted.with_context(|| format!("delete topic {}", self.topic)),
            }
        }
    }
}

/// One idempotent producer.
pub(crate) struct BusbarProducer {
    producer: client::Producer,
    keyed: bool,
}

impl Producer for BusbarProducer {
    type Ack = Ack;

    async fn send(&self, message: Message) -> anyhow::Result<Sent<Ack>> {
        let partitions = self.producer.partitions();
        let partition = match (message.partition, &message.key) {
            _ if partitions == 1 => Some(0),
            (Some(partition), _) => Some(partition),
            (None, Some(key)) if self.keyed => Some(client::partition_of_key(key, partitions)),
            // The client picks the partition and reports it only with the outcome.
            _ => None,
        };
        let mut record = client::Record::new(message.value);
        record.key = message.key;
        record.partition = message.partition;
        Ok(Sent { partition, ack: Ack(self.producer.send(record).await?) })
    }

    async fn flush(&self) -> anyhow::Result<()> {
        // Failed deliveries are counted where they are awaited; they do not end a run.
        let _ = self.producer.flush().await;
        Ok(())
    }

    fn retries(&self) -> u64 {
        self.producer.stats().retries
    }
}

/// A delivery whose offset is ignored.
pub(crate) struct Ack(client::Delivery);

impl Future for Ack {
    type Output = Result<(), String>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0).poll(context).map(|result| result.map(drop).map_err(|error| error.to_string()))
    }
}

/// One consumer of a share of the partitions.
pub(crate) struct BusbarConsumer(client::Consumer);

impl Consumer for BusbarConsumer {
    async fn next(&mut self) -> anyhow::Result<Option<Received>> {
        loop {
            match self.0.next().await {
                Ok(found) => {
                    return Ok(
                        found.map(|record| Received { partition: record.partition(), value: record.value().clone() })
                    );
                }
                // The client keeps retrying, so a run survives a failover. Records that are never read count as lost.
                Err(error) if error.is_retryable() => eprintln!("busbar-bench: retrying: {error}"),
                Err(error) => return Err(error.into()),
            }
        }
    }
}
