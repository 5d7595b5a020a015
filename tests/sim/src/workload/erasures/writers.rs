//! The producers, which plant a random text in each record.

use std::{ops::Range, time::Duration};

use busbar_client::{Client, Compression, Record, TransactionOutcome};
use tokio::time::sleep;

use super::{
    Erasures, PARTITIONS, RETRY_DELAY, Subject, key_name,
    ledger::{Fate, Text},
    texts,
};
use crate::rng::SimRng;

/// The records that are sent at once, so that they share batches, and the delay before the next ones.
const BURST_RECORDS: Range<u64> = 1..7;
const PAUSE_MS: Range<u64> = 200..1_400;
const FILLER_BYTES: Range<u64> = 0..900;
/// A key is drawn from these, plus one for each `KEY_STEP` of the run. So most keys come to rest, and keep a last value.
const KEYS: Range<u64> = 0..10;
const KEY_STEP: Duration = Duration::from_secs(1);
const KEYLESS_PERCENT: u64 = 20;
const CODECS: [Compression; 3] = [Compression::None, Compression::Lz4, Compression::Zstd];
/// A producer keeps its codec for this many bursts.
const PRODUCER_BURSTS: usize = 8;
/// Transactions stay open for so long that their records may be erased meanwhile.
const OPEN_MS: Range<u64> = 0..1_500;
const TRANSACTION_TIMEOUT: Duration = Duration::from_secs(5);
const ABORT_PERCENT: u64 = 40;

impl Erasures {
    /// Publishes to one topic until the workload stops.
    pub(super) async fn publish(self, subject: Subject) {
        let mut rng = self.workload.rng();
        let client = self.workload.client().await;
        while !self.workload.stop.is_cancelled() {
            if let Err(error) = Box::pin(self.publish_bursts(&client, subject, &mut rng)).await {
                tracing::debug!("a producer of planted records has failed: {error:#}");
                sleep(RETRY_DELAY).await;
            }
        }
    }

    /// Runs transactions until the workload stops.
    pub(super) async fn transact(self) {
        let mut rng = self.workload.rng();
        let client = self.workload.client().await;
        while self.pause(rng.ms(PAUSE_MS)).await {
            if let Err(error) = Box::pin(self.transact_once(&client, &mut rng)).await {
                tracing::debug!("a transaction with planted records has failed: {error:#}");
            }
        }
    }

    async fn publish_bursts(&self, client: &Client, subject: Subject, rng: &mut SimRng) -> anyhow::Result<()> {
        let producer = client.producer(subject.name()).compression(*rng.pick(&CODECS)).build().await?;
        for _ in 0..PRODUCER_BURSTS {
            let mut deliveries = Vec::new();
            for _ in 0..rng.within(BURST_RECORDS) {
                let (text, record) = self.draw(subject, rng);
                deliveries.push((text, producer.send(record).await?));
            }
            for (text, delivery) in deliveries {
                let stored = delivery.await?;
                let mut ledger = self.ledger.lock();
                ledger.placed(text, (stored.partition, stored.offset));
                ledger.ended(text, Fate::Committed);
            }

            if !self.pause(rng.ms(PAUSE_MS)).await {
                break;
            }
        }
        Ok(())
    }

    async fn transact_once(&self, client: &Client, rng: &mut SimRng) -> anyhow::Result<()> {
        let compression = *rng.pick(&CODECS);
        let builder = client.transactional_producer().id("planter").timeout(TRANSACTION_TIMEOUT);
        let mut producer = builder.producers(move |producer| producer.compression(compression)).build().await?;
        let mut transaction = producer.begin().await?;
        let subject = *rng.pick(&[Subject::Orders, Subject::Profiles, Subject::Jobs]);
        let mut deliveries = Vec::new();
        for _ in 0..rng.within(BURST_RECORDS) {
            let (text, record) = self.draw(subject, rng);
            deliveries.push((text, transaction.send(subject.name(), record).await?));
        }
        let mut sent = Vec::new();
        for (text, delivery) in deliveries {
            let stored = delivery.await?;
            self.ledger.lock().placed(text, (stored.partition, stored.offset));
            sent.push(text);
        }
        sleep(rng.ms(OPEN_MS)).await;

        let fate = if rng.percent(ABORT_PERCENT) {
            transaction.abort().await;
            Fate::Aborted
        } else {
            match transaction.commit().await {
                TransactionOutcome::Committed => Fate::Committed,
                TransactionOutcome::Aborted(_) => Fate::Aborted,
                TransactionOutcome::Unknown { .. } => return Ok(()),
            }
        };

        let mut ledger = self.ledger.lock();
        ledger.count(if fate == Fate::Committed { "commits" } else { "aborts" });
        for text in sent {
            ledger.ended(text, fate);
        }
        Ok(())
    }

    fn draw(&self, subject: Subject, rng: &mut SimRng) -> (Text, Record) {
        let text = rng.draw();
        let is_keyless = subject == Subject::Orders && rng.percent(KEYLESS_PERCENT);
        let key = (!is_keyless).then(|| rng.within(KEYS) + crate::os::elapsed().as_secs() / KEY_STEP.as_secs());
        self.ledger.lock().plant(text, subject, key);

        let record = Record::new(format!("{} {}", texts::of(text), ".".repeat(rng.within(FILLER_BYTES) as usize)));
        match key {
            Some(key) => (text, record.key(key_name(key))),
            None => (text, record.partition(rng.within(0..PARTITIONS.into()) as u32)),
        }
    }
}
