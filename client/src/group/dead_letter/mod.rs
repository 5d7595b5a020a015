//! The dead-letter policy, and the producers that publish dead letters.
//!
//! A record becomes a dead letter when it is rejected or has used up its deliveries. So does a whole batch that
//! cannot be decoded.

pub(super) mod task;

use std::{collections::BTreeMap, sync::Arc};

use busbar_delivery::{
    dead_letter::{HEADERS_MAX, METADATA_BYTES, Metadata, stored_name},
    window::DlqEntry,
};
use busbar_proto::{Reason, policy::PolicyRef};
use futures::FutureExt as _;
use parking_lot::Mutex;

use super::partition::reader::BufferedRecord;
use crate::{
    cluster::Cluster,
    companion_topic,
    consumer::ConsumedRecord,
    dead_letter_topic,
    error::ClientError,
    producer::{Producer, ProducerBuilder},
    record::Record,
};

/// What happens to records that expire before they are acknowledged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Expired {
    /// Expired records are dropped and counted.
    #[default]
    Drop,
    /// Expired records become dead letters.
    DeadLetter,
}

/// What happens to records that are rejected or have used up their deliveries.
///
/// ```no_run
/// # async fn example(client: busbar_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// use busbar_client::DeadLetterPolicy;
///
/// let builder = client.group("billing").topics(["orders"]);
/// let consumer = builder.dead_letter(DeadLetterPolicy::Topic("lost".to_owned())).build().await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum DeadLetterPolicy {
    /// Dead letters go to the topic `<topic>.dlq`. A missing topic is created with the source topic's partition count,
    /// replica count and durability, and with remote storage if the source has remote storage.
    #[default]
    Default,
    /// Dead letters go to the named topic, which must exist. That topic is restored with the source. If the member may
    /// alter the topic, the topic gets remote storage with the source; otherwise the member logs a warning.
    Topic(String),
    /// Dead letters are dropped and counted.
    Off,
}

/// A member's producers for its dead-letter topics.
#[derive(Debug)]
pub(super) struct DlqProducers {
    group: String,
    /// Keyed by source topic. Empty if the policy is `Off`.
    producers: BTreeMap<String, Mutex<Producer>>,
    policy: DeadLetterPolicy,
    /// Held while a producer is replaced, because all dead letters in flight meet a deletion together.
    reopening: tokio::sync::Mutex<()>,
    /// The member is a worker of a queue that stores dead letters itself.
    is_stored_by_queue: bool,
}

impl DlqProducers {
    /// Opens a producer for the dead letters of each of `topics`, and creates missing default topics.
    pub(super) async fn open(
        cluster: &Arc<Cluster>,
        group: &str,
        topics: &[String],
        policy: &DeadLetterPolicy,
    ) -> Result<Self, ClientError> {
        let mut producers = BTreeMap::new();
        for topic in topics {
            let name = match policy {
                DeadLetterPolicy::Off => continue,
                DeadLetterPolicy::Default => format!("{topic}.dlq"),
                DeadLetterPolicy::Topic(name) => name.clone(),
            };
            dead_letter_topic::check_unread(topics, &name)?;
            let producer = open_producer(cluster, topic, &name, policy).await?;
            producers.insert(topic.clone(), Mutex::new(producer));
        }

        let reopening = tokio::sync::Mutex::default();
        Ok(Self { group: group.to_owned(), producers, policy: policy.clone(), reopening, is_stored_by_queue: false })
    }

    pub(super) fn of_queue(group: &str, has_dead_letters: bool) -> Self {
        Self {
            group: group.to_owned(),
            producers: BTreeMap::new(),
            policy: DeadLetterPolicy::Off,
            reopening: tokio::sync::Mutex::default(),
            is_stored_by_queue: has_dead_letters,
        }
    }

    /// Replaces the producer for `topic` if its dead-letter topic was deleted, by the rules of [`Self::open`].
    pub(super) async fn reopen(&self, cluster: &Arc<Cluster>, topic: &str) -> Result<(), ClientError> {
        let Some(slot) = self.producers.get(topic) else { return Ok(()) };
        let _reopening = self.reopening.lock().await;
        let current = slot.lock().clone();
        if current.topic_deleted().now_or_never().is_none() {
            return Ok(());
        }

        let producer = open_producer(cluster, topic, current.topic(), &self.policy).await?;
        *slot.lock() = producer;
        tracing::warn!(
            group = self.group,
            topic = current.topic(),
            "the dead-letter topic was deleted with its dead letters, and has been created again"
        );
        Ok(())
    }

    /// Whether the member creates a missing dead-letter topic.
    pub(super) fn creates_topics(&self) -> bool {
        self.policy == DeadLetterPolicy::Default
    }

    /// Whether a record of `topic` that is given up is kept.
    pub(super) fn keeps(&self, topic: &str) -> bool {
        self.is_stored_by_queue || self.producers.contains_key(topic)
    }

    /// Returns the producer for the dead letters of `topic`; `None` if the policy is `Off`.
    pub(super) fn producer(&self, topic: &str) -> Option<Producer> {
        self.producers.get(topic).map(|slot| slot.lock().clone())
    }

    /// The largest batch of `topic` that fits into a dead letter; 0 if the policy is `Off`.
    pub(super) fn batch_bytes_max(&self, topic: &str) -> usize {
        self.producer(topic).map_or(0, |producer| producer.batch_bytes_max().saturating_sub(METADATA_BYTES))
    }

    pub(super) async fn close(&self) {
        for slot in self.producers.values() {
            let producer = slot.lock().clone();
            // If a dead letter is not delivered, its source record is not done and will be redelivered.
            let _ = producer.close().await;
        }
    }

    /// Builds a dead letter: the original record plus metadata headers. `policy` set the limit that the record reached.
    pub(super) fn letter(&self, dlq_entry: &DlqEntry<'_, BufferedRecord>, policy: Option<&PolicyRef>) -> Record {
        let record: &ConsumedRecord = &dlq_entry.record.record;
        let mut letter = Record::new(record.value().clone());
        letter.key = record.key().cloned();
        letter.tombstone = record.is_null();
        // Very many headers are left out, because their copies would take too much memory. `stored_name` renames the
        // headers for delay and expiry, which would otherwise act on the dead letter.
        let omits_headers = record.header_slices().len() > HEADERS_MAX;
        if !omits_headers {
            letter.headers = record.headers().map(|(name, value)| (stored_name(name), value.clone())).collect();
        }

        let metadata = Metadata {
            group: &self.group,
            topic: record.topic(),
            partition: record.partition(),
            offset: record.offset(),
            timestamp_ms: record.timestamp_ms(),
            attempts: dlq_entry.deliveries,
            reason: &dlq_entry.reason,
            omitted_header_bytes: omits_headers.then(|| record.header_slices().bytes()),
            policy,
            batch_records: dlq_entry.record.batch_records,
            first_ms: dlq_entry.first_ms,
            last_ms: dlq_entry.last_ms,
        };
        metadata.append_to(&mut letter.headers);
        letter
    }
}

/// Opens a producer for `name`, the dead-letter topic of `source`. Only a default topic is created, because the
/// settings of a chosen one are not known.
async fn open_producer(
    cluster: &Arc<Cluster>,
    source: &str,
    name: &str,
    policy: &DeadLetterPolicy,
) -> Result<Producer, ClientError> {
    // `addressed` keeps a policy from sending the dead letters to another topic.
    let build = || ProducerBuilder::new(cluster.clone(), name.to_owned()).addressed().build();
    if *policy != DeadLetterPolicy::Default {
        let producer = build().await?;
        // Tell the cluster that a restore of `source` from a bucket needs this topic too.
        companion_topic::register(cluster, source, name).await;
        return Ok(producer);
    }

    match build().await {
        Err(error) if error.reason() == Some(Reason::UnknownTopic) => {
            dead_letter_topic::create(cluster, source, name).await?;
            build().await
        }
        built => built,
    }
}
