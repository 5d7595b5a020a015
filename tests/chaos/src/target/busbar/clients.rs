//! Busbar's producers and consumers, with default settings as an application would use them.

use std::{collections::BTreeMap, sync::Arc};

use anyhow::Context as _;
use busbar_client::{Client, ConsumedRecord, Consumer, OnLoss, Producer, ReadFrom, Record, StartAt};
use busbar_tests::secure::Credentials;
use futures::future::{BoxFuture, FutureExt as _};

use super::{
    super::{Clients, Publisher, Read, Reader, SendOutcome},
    TOPIC, members,
};
use crate::{load::Stop, recorder::Recorder};

/// The most records in one poll.
const POLL_RECORDS_MAX: usize = 256;
/// The number of concurrent group members.
const MEMBERS: usize = 3;

/// Creates the clients of one cluster.
#[derive(Clone, Debug)]
pub(crate) struct BusbarClients {
    servers: String,
    credentials: Credentials,
    value_bytes: usize,
}

impl BusbarClients {
    pub(crate) fn new(servers: String, value_bytes: usize) -> Self {
        Self { servers, credentials: Credentials::default(), value_bytes }
    }

    pub(crate) fn with(self, credentials: Credentials) -> Self {
        Self { credentials, ..self }
    }

    pub(super) async fn connect(&self) -> anyhow::Result<Client> {
        self.credentials.connect(&self.servers).await
    }
}

/// Encodes a value as eight bytes followed by padding.
pub(super) fn encode(value: u64, bytes: usize) -> Vec<u8> {
    let mut encoded = value.to_be_bytes().to_vec();
    encoded.resize(bytes.max(encoded.len()), 0);
    encoded
}

/// Decodes a consumed record. A value that is too short becomes `u64::MAX`, which no producer sends.
pub(crate) fn decode(record: &ConsumedRecord) -> Read {
    let value = record.value().first_chunk().map_or(u64::MAX, |bytes| u64::from_be_bytes(*bytes));
    Read { partition: record.partition(), offset: record.offset(), value }
}

impl Clients for BusbarClients {
    type Publisher = BusbarPublisher;
    type Reader = BusbarReader;

    async fn publisher(&self) -> anyhow::Result<BusbarPublisher> {
        let producer = self.connect().await?.producer(TOPIC).build().await?;
        Ok(BusbarPublisher { producer, value_bytes: self.value_bytes })
    }

    async fn reader(&self, starts: &BTreeMap<u32, u64>, number: usize) -> anyhow::Result<BusbarReader> {
        let read_from = if number.is_multiple_of(2) { ReadFrom::Leader } else { ReadFrom::Any };
        let mut builder = self.connect().await?.consumer(TOPIC).read_from(read_from).on_loss(OnLoss::Fail);
        builder = builder.from(StartAt::Earliest);
        for (partition, offset) in starts {
            builder = builder.from_in(*partition, StartAt::Offset(*offset));
        }
        Ok(BusbarReader { consumer: builder.build().await? })
    }

    async fn ends(&self) -> anyhow::Result<BTreeMap<u32, u64>> {
        let described = self.connect().await?.admin().describe_topic(TOPIC).await?;
        Ok(described.partitions.into_iter().map(|state| (state.partition, state.high_watermark)).collect())
    }

    fn members(&self, recorder: Arc<Recorder>, stop: Stop) -> Vec<BoxFuture<'static, anyhow::Result<()>>> {
        let member = |number| members::run(self.clone(), number, recorder.clone(), stop.clone()).boxed();
        (0..MEMBERS).map(member).collect()
    }
}

/// A producer with its own client.
pub(crate) struct BusbarPublisher {
    producer: Producer,
    value_bytes: usize,
}

impl Publisher for BusbarPublisher {
    async fn publish(&self, partition: u32, value: u64) -> anyhow::Result<BoxFuture<'static, SendOutcome>> {
        let record = Record::new(encode(value, self.value_bytes)).partition(partition);
        let delivery = self.producer.send(record).await?;
        let outcome = async move {
            match delivery.await {
                Ok(delivered) => SendOutcome::Stored(delivered.offset),
                Err(error) if error.has_no_side_effects() => SendOutcome::Rejected,
                Err(_) => SendOutcome::Unknown,
            }
        };
        Ok(outcome.boxed())
    }
}

/// A consumer with its own client.
pub(crate) struct BusbarReader {
    consumer: Consumer,
}

impl Reader for BusbarReader {
    async fn next(&mut self) -> anyhow::Result<Vec<Read>> {
        let mut read = vec![decode(&self.consumer.next().await?.context("the consumer was closed")?)];
        // An error that `try_next` hits is returned again by the next call.
        while read.len() < POLL_RECORDS_MAX
            && let Ok(Some(record)) = self.consumer.try_next()
        {
            read.push(decode(&record));
        }
        Ok(read)
    }
}
