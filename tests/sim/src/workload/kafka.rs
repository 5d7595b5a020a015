//! A Kafka producer and a Kafka consumer of the main topic, which record their operations in the history.

use std::{sync::atomic::Ordering, time::Duration};

use busbar_checker::{Kind, Op};
use busbar_kafka::ErrorCode;
use bytes::Bytes;
use tokio::time::sleep;

use super::{TOPIC, Workload, sends::value_in, topics::RESULTS};
use crate::{
    kafka::{self, Bootstrap, KafkaClient, KafkaProducer, has_code},
    net::CLIENTS,
};

/// The delay between two attempts.
pub(super) const BACKOFF: Duration = Duration::from_millis(100);
/// The least time between two reads of old records.
const REPLAY_INTERVAL: Duration = Duration::from_secs(3);

impl Workload {
    /// A new Kafka client that starts with the node at this address, or with all nodes.
    pub(crate) fn kafka_client(&self, server: Option<String>) -> KafkaClient {
        self.kafka_client_of(server, std::iter::once(TOPIC).chain(self.load.has_transactions.then_some(RESULTS.name)))
    }

    /// The same for other topics.
    pub(super) fn kafka_client_of(
        &self,
        server: Option<String>,
        topics: impl IntoIterator<Item = &'static str>,
    ) -> KafkaClient {
        let view = self.cluster_view.clone();
        let resolve = move || -> Vec<String> {
            let servers = server.clone().unwrap_or_else(|| view.lock().servers.clone());
            let hosts = servers.split(',').filter_map(|address| address.split(':').next());
            hosts.map(|host| format!("{host}:{}", kafka::PORT)).collect()
        };
        let cluster_id = self.cluster_id.get().cloned();
        let topics = topics.into_iter().map(str::to_owned).collect();
        KafkaClient::new(self.network.interface(CLIENTS), Bootstrap { resolve: Box::new(resolve), cluster_id, topics })
    }

    /// Waits for the time between two records, and until producers may send. Returns false if the run has ended.
    pub(super) async fn pause(&self) -> bool {
        let pause = self.rng().ms(self.load.pause_ms.0..self.load.pause_ms.1);
        let mut open = self.open.subscribe();
        let ready = async {
            sleep(pause).await;
            open.wait_for(|is_open| *is_open).await.is_ok()
        };
        self.stop.run_until_cancelled(ready).await == Some(true)
    }
}

/// Sends records to random partitions.
pub(super) async fn produce(workload: Workload) {
    let mut rng = workload.rng();
    let mut client = workload.kafka_client(None);
    let mut writer = Writer::default();
    while workload.pause().await {
        let partition = rng.within(0..workload.load.partitions.into()) as u32;
        workload.in_flight.fetch_add(1, Ordering::Relaxed);
        while let Err(error) = writer.send(&workload, &mut client, partition).await {
            tracing::debug!("a Kafka producer retries: {error:#}");
            if error.to_string().starts_with("FAULT_INJECTED") {
                let is_lost = has_code(&error, &[ErrorCode::REQUEST_TIMED_OUT]);
                workload.progress.count_policy(if is_lost { "kafka_lost_response" } else { "kafka_abort" }, 1);
            }
            sleep(BACKOFF).await;
        }
        workload.in_flight.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Reads the partitions in turn. It pauses with the producers, so that partitions can hibernate.
pub(super) async fn consume(workload: Workload) {
    let mut client = workload.kafka_client(None);
    let mut readers: Vec<Reader> = (0..workload.load.partitions).map(Reader::new).collect();
    while workload.pause().await {
        if let Err(error) = readers[0].poll(&workload, &mut client).await {
            tracing::debug!("a Kafka consumer retries: {error:#}");
        }
        readers.rotate_left(1);
    }
}

/// Reads the oldest records of the partitions in turn. Brokers send those from sealed segments, which may be damaged.
pub(super) async fn replay(workload: Workload) {
    let mut client = workload.kafka_client(None);
    for partition in (0..workload.load.partitions).cycle() {
        sleep(REPLAY_INTERVAL).await;
        if !workload.pause().await {
            return;
        }
        if let Err(error) = Reader::new(partition).poll(&workload, &mut client).await {
            tracing::debug!("a Kafka replay fails: {error:#}");
        }
    }
}

/// Sends numbered records, one at a time.
#[derive(Default)]
pub(super) struct Writer {
    /// With its process in the history.
    producer: Option<(u32, KafkaProducer)>,
    /// The value and the batch that have no outcome yet.
    pending: Option<(u64, Bytes)>,
}

impl Writer {
    /// Tries to store a record, and returns its offset. After an error, call it again for the same partition.
    pub(super) async fn send(
        &mut self,
        workload: &Workload,
        client: &mut KafkaClient,
        partition: u32,
    ) -> anyhow::Result<u64> {
        let (process, producer) = match &mut self.producer {
            Some(known) => known,
            none => none.insert((workload.next_process(), KafkaProducer::init(client).await?)),
        };
        let process = *process;
        let note = |kind: Kind, value: u64, offset: Option<u64>| {
            workload.history.note(process, kind, Op::Send { key: Workload::key(partition), value, offset });
        };
        let (value, batch) = match self.pending.take() {
            Some(pending) => pending,
            None => {
                let value = workload.progress.next_value();
                note(Kind::Invoke, value, None);
                (value, producer.batch(TOPIC, partition as i32, value.to_string().as_bytes())?)
            }
        };
        let result = client.produce(TOPIC, partition as i32, batch.clone()).await;
        match &result {
            Ok(offset) => note(Kind::Ok, value, Some(*offset)),
            // Brokers forget a producer when their clocks skip a week.
            Err(error) if has_code(error, &[ErrorCode::UNKNOWN_PRODUCER_ID]) => {
                note(Kind::Info, value, None);
                self.producer = None;
            }
            Err(_) => self.pending = Some((value, batch)),
        }
        result
    }
}

/// Reads one partition from its start, and starts again when retention overtakes it.
pub(super) struct Reader {
    partition: u32,
    /// Its process in the history, and the next offset.
    position: Option<(u32, u64)>,
}

impl Reader {
    pub(super) fn new(partition: u32) -> Self {
        Self { partition, position: None }
    }

    /// Fetches once, and returns the next offset.
    pub(super) async fn poll(&mut self, workload: &Workload, client: &mut KafkaClient) -> anyhow::Result<u64> {
        let partition = self.partition;
        let (process, next) = match self.position {
            Some(position) => position,
            None => {
                let start = client.log_start(TOPIC, partition as i32).await?;
                let process = workload.next_process();
                let keys = vec![(Workload::key(partition), 0)];
                workload.history.note(process, Kind::Ok, Op::Assign { keys, group: None });
                *self.position.insert((process, start))
            }
        };
        let fetched = client.fetch(TOPIC, partition as i32, next).await;
        if fetched.as_ref().is_err_and(|error| has_code(error, &[ErrorCode::OFFSET_OUT_OF_RANGE])) {
            self.position = None;
        }
        let (records, next) = fetched?;
        for record in records {
            workload.history.note_poll(process, partition, record.offset.get(), value_in(&record));
        }
        self.position = Some((process, next));
        Ok(next)
    }
}
