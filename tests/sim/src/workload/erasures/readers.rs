//! The readers of each kind. Each starts anew every few seconds, because a client may keep what it has already fetched.

use std::{ops::Range, time::Duration};

use busbar_client::{Client, DeadLetterPolicy, GroupBuilder, GroupConsumer, ReadFrom, StartAt};
use tokio::time::{sleep, timeout};

use super::{DEAD_LETTERS, Erasures, LEASE, PARTITIONS, QUEUE, RETRY_DELAY, Subject, key_name, ledger::Read, texts};
use crate::{kafka::KafkaClient, rng::SimRng};

const GROUP: &str = "billing";
const SESSION: Duration = Duration::from_secs(2);
const PAUSE_MS: Range<u64> = 100..900;
/// A consumer gives up after this long without a record, and any other read after ten times as long.
const IDLE_TIME: Duration = Duration::from_millis(200);
const LIFETIME_MS: Range<u64> = 1_000..4_000;
/// Many records wait for their next delivery, so that erasures meet unfinished ones.
const NACK_PERCENT: u64 = 35;
const NACK_MS: Range<u64> = 500..6_000;
const REJECT_PERCENT: u64 = 40;
const CRASH_PERCENT: u64 = 30;

impl Erasures {
    /// Reads stored records, mostly those of the topic that was erased last.
    pub(super) async fn read_around(self) {
        let mut rng = self.workload.rng();
        let client = self.workload.client().await;
        let mut kafka = self.workload.kafka_client_of(None, Subject::ALL.map(Subject::name));
        while self.pause(rng.ms(PAUSE_MS)).await {
            let last = *self.last_erased.lock();
            let other = *rng.pick(&Subject::ALL);
            let subject = *rng.pick(&[last, last, other]);
            let read = match (subject, rng.within(0..3)) {
                (_, 0) => self.fetch(&mut kafka, subject, &mut rng).await,
                (Subject::Accounts, 1) => self.read_histories(&client).await,
                (Subject::Jobs, 1) => Box::pin(self.consume(&client, DEAD_LETTERS, &mut rng)).await,
                _ => Box::pin(self.consume(&client, subject.name(), &mut rng)).await,
            };
            if let Err(error) = read {
                tracing::debug!("a read of planted records has failed: {error:#}");
            }
        }
    }

    /// Runs one member of the topic's group, or one worker of its queue, after another.
    pub(super) async fn work(self, subject: Subject) {
        let mut rng = self.workload.rng();
        let client = self.workload.client().await;
        loop {
            let read = Read::begin(if subject == Subject::Jobs { "leased" } else { "delivered" });
            let builder: GroupBuilder = if subject == Subject::Jobs {
                client.group(QUEUE).topics([subject.name()]).from(StartAt::Earliest).queue().into()
            } else {
                let group = client.group(GROUP).topics([subject.name()]).from(StartAt::Earliest);
                group.session_timeout(SESSION).lease(LEASE).max_deliveries(0).dead_letter(DeadLetterPolicy::Off)
            };

            if let Ok(mut consumer) = builder.build().await {
                let lifetime = rng.ms(LIFETIME_MS);
                let _ = timeout(lifetime, self.settle(&mut consumer, subject, read, &mut rng)).await;
                if !rng.percent(CRASH_PERCENT) {
                    drop(consumer.close().await);
                }
            }
            sleep(RETRY_DELAY).await;
        }
    }

    async fn settle(&self, consumer: &mut GroupConsumer, subject: Subject, read: Read, rng: &mut SimRng) {
        while let Ok(Some(record)) = consumer.next().await {
            let mut ledger = self.ledger.lock();
            let Some(text) = ledger.read(read, record.value(), (record.partition(), record.offset())) else {
                drop(record.ack());
                continue;
            };
            if rng.percent(NACK_PERCENT) && !self.workload.stop.is_cancelled() {
                drop(record.nack(rng.ms(NACK_MS)));
                continue;
            }

            ledger.finished(text);
            if subject == Subject::Jobs && rng.percent(REJECT_PERCENT) {
                ledger.count("rejected");
                // The queue's state keeps the reason, so that must be erased too.
                drop(record.reject(format!("{} is wrong", texts::of(text))));
            } else {
                drop(record.ack());
            }
        }
    }

    async fn consume(&self, client: &Client, topic: &str, rng: &mut SimRng) -> anyhow::Result<()> {
        let read = Read::begin(if topic == DEAD_LETTERS { "letters-read" } else { "consumed" });
        let read_from = *rng.pick(&[ReadFrom::Any, ReadFrom::Leader]);
        let building = client.consumer(topic).from(StartAt::Earliest).read_from(read_from).build();
        let mut consumer = timeout(10 * IDLE_TIME, building).await??;
        while let Ok(next) = timeout(IDLE_TIME, consumer.next()).await {
            let Some(record) = next? else { break };
            let mut ledger = self.ledger.lock();
            if topic == DEAD_LETTERS {
                ledger.read_letter(read, record.value());
            } else {
                ledger.read(read, record.value(), (record.partition(), record.offset()));
            }
            if crate::os::elapsed() > read.began_at + 10 * IDLE_TIME {
                break;
            }
        }
        Ok(())
    }

    async fn fetch(&self, kafka: &mut KafkaClient, subject: Subject, rng: &mut SimRng) -> anyhow::Result<()> {
        let read = Read::begin("fetched");
        let partition = rng.within(0..PARTITIONS.into()) as u32;
        let (records, _) = kafka.fetch(subject.name(), partition.cast_signed(), 0).await?;
        let mut ledger = self.ledger.lock();
        for record in records {
            ledger.read(read, record.value.as_deref().unwrap_or_default(), (partition, record.offset.get()));
        }
        Ok(())
    }

    /// Reads the keys that have lost records, by their index.
    async fn read_histories(&self, client: &Client) -> anyhow::Result<()> {
        let index = client.keys(Subject::Accounts.name());
        let keys = self.ledger.lock().erased_keys(Subject::Accounts);
        for key in keys {
            let read = Read::begin("looked-up");
            let mut history = index.history(key_name(key));
            let page = timeout(10 * IDLE_TIME, history.next_page()).await??;
            let last = timeout(10 * IDLE_TIME, index.get(key_name(key))).await??;

            let mut ledger = self.ledger.lock();
            for record in page.into_iter().flat_map(|page| page.records).chain(last) {
                ledger.read(read, record.value(), (record.partition(), record.offset()));
            }
        }
        Ok(())
    }
}
