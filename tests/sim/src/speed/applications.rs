//! The applications whose rates must recover. Their timeouts, backoffs and windows are the client's defaults.
//!
//! No timer paces the producers, so any added wait lowers their rates. The member and the worker are slower than the
//! producer. They therefore have a backlog, and their rates show whether all of their handlers are busy.

use std::time::Duration;

use busbar_client::{Client, GroupBuilder, HandlerError, Job, Record, StartAt};
use futures::future::join_all;
use tokio::time::sleep;

use super::meter::Meter;
use crate::{
    kafka::{KafkaClient, KafkaProducer},
    net::MachineId,
    workload::{TOPIC, Workload},
};

pub(super) const PARTITIONS: u32 = 3;
/// Transactions have their own topic, so that an open one holds no reader back.
pub(super) const LEDGER: &str = "ledger";
/// The records that the producer sends before it waits for their acknowledgements.
const BURST: u32 = 15;
/// Makes each burst one batch, because commits are what a simulation spends its CPU time on.
const LINGER: Duration = Duration::from_millis(2);
/// Large enough that log files are closed before the fault, since only those get bad blocks.
const RECORD_BYTES: usize = 1_000;
const HANDLERS: usize = 16;
const HANDLER_TIME: Duration = Duration::from_millis(370);
const RESTART_DELAY: Duration = Duration::from_millis(200);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Application {
    Producer,
    KafkaProducer,
    Transactions,
    Consumer,
    /// A member of a consumer group.
    Member,
    /// A worker of a queue.
    Worker,
}

impl Application {
    pub(super) const ALL: [Self; 6] =
        [Self::Producer, Self::KafkaProducer, Self::Transactions, Self::Consumer, Self::Member, Self::Worker];

    pub(super) fn machine_id(self) -> MachineId {
        MachineId::of_client(self as u32)
    }

    /// How much the meter counts at once. A worker's handlers start with one response, and so end together.
    pub(super) fn piece_of_work(self) -> f64 {
        if self == Self::Worker { HANDLERS as f64 } else { 1.0 }
    }

    /// Runs for ever. After an error the application starts again, with the same client.
    pub(super) async fn run(self, workload: Workload, meter: Meter) {
        let client = workload.client_at(self.machine_id()).await;
        loop {
            let ended = match self {
                Self::Producer => produce(&client, &meter).await,
                Self::KafkaProducer => produce_with_kafka(workload.kafka_client(None), &meter).await,
                Self::Transactions => transact(&client, &meter).await,
                Self::Consumer => consume(&client, &meter).await,
                Self::Member => work(client.group("members"), meter.clone()).await,
                Self::Worker => work(client.group("workers").queue().into(), meter.clone()).await,
            };
            tracing::debug!(application = ?self, ?ended, "an application starts again");
            sleep(RESTART_DELAY).await;
        }
    }
}

/// Keeps its producer when records fail, because a new producer would forget its backoffs and budgets.
async fn produce(client: &Client, meter: &Meter) -> anyhow::Result<()> {
    let producer = client.producer(TOPIC).linger(LINGER).build().await?;
    let mut partition = 0;
    loop {
        partition = (partition + 1) % PARTITIONS;
        let mut deliveries = Vec::new();
        for _ in 0..BURST {
            deliveries.push(producer.send(Record::new(vec![b'.'; RECORD_BYTES]).partition(partition)).await?);
        }

        let outcomes = join_all(deliveries).await;
        outcomes.iter().flatten().for_each(|_| meter.count());
        if outcomes.iter().any(Result::is_err) {
            sleep(RESTART_DELAY).await;
        }
    }
}

async fn produce_with_kafka(mut client: KafkaClient, meter: &Meter) -> anyhow::Result<()> {
    let mut producer = KafkaProducer::init(&mut client).await?;
    loop {
        for partition in 0..PARTITIONS as i32 {
            let batch = producer.batch(TOPIC, partition, b"record")?;
            while client.produce(TOPIC, partition, batch.clone()).await.is_err() {
                sleep(RESTART_DELAY).await;
            }
            meter.count();
        }
    }
}

/// Counts the send and the commit separately, because whole transactions are too few for a steady rate.
async fn transact(client: &Client, meter: &Meter) -> anyhow::Result<()> {
    let mut producer = client.transactional_producer().id(LEDGER).build().await?;
    loop {
        let mut transaction = producer.begin().await?;
        transaction.send(LEDGER, Record::new("entry")).await?.await?;
        meter.count();

        transaction.try_commit().await?;
        meter.count();
    }
}

async fn consume(client: &Client, meter: &Meter) -> anyhow::Result<()> {
    let mut consumer = client.consumer(TOPIC).from(StartAt::Latest).build().await?;
    while consumer.next().await?.is_some() {
        meter.count();
    }
    Ok(())
}

async fn work(group: GroupBuilder, meter: Meter) -> anyhow::Result<()> {
    let worker = group.topics([TOPIC]).worker().concurrency(HANDLERS).build().await?;
    let handler = move |_: Job| {
        let meter = meter.clone();
        async move {
            sleep(HANDLER_TIME).await;
            meter.count();
            Ok::<(), HandlerError>(())
        }
    };
    Ok(worker.run(handler, std::future::pending::<()>()).await?)
}
