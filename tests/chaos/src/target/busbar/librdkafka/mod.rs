//! librdkafka's producers and consumers on Busbar's Kafka port. Producers are idempotent; the other settings are the
//! defaults, but for those below.
//!
//! A group of each of Kafka's protocols reads the topic. So does a native group, which checks that Busbar's own client
//! reads what Kafka's clients wrote.

mod members;

use std::{collections::BTreeMap, sync::Arc};

use anyhow::Context as _;
use busbar_tests::process::ProcessCluster;
use futures::future::{BoxFuture, FutureExt as _};
use rdkafka::{
    ClientConfig, Message as _, Offset, TopicPartitionList,
    consumer::{Consumer as _, StreamConsumer},
    error::{KafkaError, RDKafkaErrorCode},
    message::BorrowedMessage,
    producer::{FutureProducer, FutureRecord},
};

use self::members::Group;
use super::{
    super::{Clients, Publisher, Read, Reader, SendOutcome},
    BusbarClients, TOPIC,
    clients::encode,
};
use crate::{load::Stop, options::Options, recorder::Recorder};

/// With the default request timeout, most faults would end before the client notices them, and it would rarely send a
/// batch again. The delivery timeout stays at 5 minutes: when a record expires, librdkafka starts a new epoch and sends
/// its other batches again as new ones.
const PRODUCER_SETTINGS: [(&str, &str); 3] =
    [("enable.idempotence", "true"), ("request.timeout.ms", "3000"), ("socket.timeout.ms", "4000")];
/// A consumer of librdkafka 2.16 can deadlock when it bootstraps again during an OffsetForLeaderEpoch request:
/// <https://github.com/confluentinc/librdkafka/issues/5476>. The nodes keep their addresses, so it need not.
const NO_REBOOTSTRAP: (&str, &str) = ("metadata.recovery.strategy", "none");
/// An offset out of range must show, so the consumer does not move on by itself.
const CONSUMER_SETTINGS: [(&str, &str); 5] = [
    NO_REBOOTSTRAP,
    ("group.id", "unused"),
    ("enable.auto.commit", "false"),
    ("auto.offset.reset", "error"),
    ("socket.timeout.ms", "4000"),
];
/// A group that loses its offsets reads records again, which the checker finds.
const MEMBER_SETTINGS: [(&str, &str); 4] =
    [NO_REBOOTSTRAP, ("enable.auto.commit", "false"), ("auto.offset.reset", "earliest"), ("socket.timeout.ms", "4000")];
/// The name and the settings of each group. The classic one has a session that faults can outlast.
const GROUPS: [(&str, &[(&str, &str)]); 2] = [
    ("classic", &[("session.timeout.ms", "6000"), ("heartbeat.interval.ms", "1000")]),
    ("consumer", &[("group.protocol", "consumer")]),
];
const MEMBERS: u32 = 2;

/// Creates the clients of one cluster.
#[derive(Clone, Debug)]
pub(crate) struct KafkaClients {
    bootstrap: String,
    native: BusbarClients,
    value_bytes: usize,
    partitions: u32,
}

impl KafkaClients {
    pub(crate) fn new(cluster: &ProcessCluster, native: BusbarClients, options: &Options) -> Self {
        let bootstrap = cluster.kafka_servers();
        Self { bootstrap, native, value_bytes: options.size as usize, partitions: options.partitions }
    }

    fn config(&self, settings: &[(&str, &str)]) -> ClientConfig {
        let mut config = ClientConfig::new();
        for (key, value) in [("bootstrap.servers", self.bootstrap.as_str())].iter().chain(settings) {
            config.set(*key, *value);
        }
        config
    }
}

impl Clients for KafkaClients {
    type Publisher = KafkaPublisher;
    type Reader = KafkaReader;

    async fn publisher(&self) -> anyhow::Result<KafkaPublisher> {
        Ok(KafkaPublisher { producer: self.config(&PRODUCER_SETTINGS).create()?, value_bytes: self.value_bytes })
    }

    async fn reader(&self, starts: &BTreeMap<u32, u64>, _: usize) -> anyhow::Result<KafkaReader> {
        let mut assignment = TopicPartitionList::new();
        for partition in 0..self.partitions {
            let start = starts.get(&partition).map_or(Offset::Beginning, |start| Offset::Offset(start.cast_signed()));
            assignment.add_partition_offset(TOPIC, partition.cast_signed(), start)?;
        }
        let consumer: StreamConsumer = self.config(&CONSUMER_SETTINGS).create()?;
        consumer.assign(&assignment)?;
        Ok(KafkaReader { consumer })
    }

    async fn ends(&self) -> anyhow::Result<BTreeMap<u32, u64>> {
        self.native.ends().await
    }

    fn members(&self, recorder: Arc<Recorder>, stop: Stop) -> Vec<BoxFuture<'static, anyhow::Result<()>>> {
        let mut members = self.native.members(recorder.clone(), stop.clone());
        for (name, settings) in GROUPS {
            let config = self.config(&[&MEMBER_SETTINGS, settings].concat());
            let group = Arc::new(Group::new(name, config, recorder.clone()));
            for number in 0..MEMBERS {
                let group = group.clone();
                let stop = stop.clone();
                members
                    .push(async move { tokio::task::spawn_blocking(move || group.run(number, &stop)).await? }.boxed());
            }
        }
        members
    }
}

/// An idempotent producer.
pub(crate) struct KafkaPublisher {
    producer: FutureProducer,
    value_bytes: usize,
}

impl Publisher for KafkaPublisher {
    async fn publish(&self, partition: u32, value: u64) -> anyhow::Result<BoxFuture<'static, SendOutcome>> {
        let payload = encode(value, self.value_bytes);
        let record = FutureRecord::<(), _>::to(TOPIC).partition(partition.cast_signed()).payload(&payload);
        let delivery = self.producer.send_result(record).map_err(|(error, _)| error).context("publish")?;
        let outcome = delivery.map(|delivered| match delivered {
            Ok(Ok(stored)) => u64::try_from(stored.offset).map_or(SendOutcome::StoredEarlier, SendOutcome::Stored),
            // The bindings don't tell whether a failed record was ever sent.
            Ok(Err(_)) | Err(_) => SendOutcome::Unknown,
        });
        Ok(outcome.boxed())
    }
}

/// A consumer of all partitions, outside any group.
pub(crate) struct KafkaReader {
    consumer: StreamConsumer,
}

impl Reader for KafkaReader {
    async fn next(&mut self) -> anyhow::Result<Vec<Read>> {
        loop {
            match self.consumer.recv().await {
                Ok(message) => return Ok(vec![decode(&message)?]),
                Err(KafkaError::MessageConsumption(RDKafkaErrorCode::AutoOffsetReset)) => {
                    // An application would skip records or read them again. An error would only replace the reader.
                    panic!("a consumer was told that its offset is out of range");
                }
                Err(error @ KafkaError::MessageConsumptionFatal(_)) => return Err(error.into()),
                // librdkafka recovers from the other errors by itself.
                Err(_) => {}
            }
        }
    }
}

fn decode(message: &BorrowedMessage<'_>) -> anyhow::Result<Read> {
    let bytes = message.payload().and_then(<[u8]>::first_chunk);
    let value = bytes.map_or(u64::MAX, |bytes| u64::from_be_bytes(*bytes));
    Ok(Read { partition: message.partition().try_into()?, offset: message.offset().try_into()?, value })
}
