//! The dead-letter policy, and the producers that publish dead letters.
//!
//! A record becomes a dead letter when it is rejected or has used up its deliveries. So does a whole batch that
//! cannot be decoded.

pub(super) mod task;

use std::{collections::BTreeMap, sync::Arc};

use busbar_delivery::{
    dead_letter::{HEADERS_MAX, METADATA_BYTES, Metadata, stored_name, too_many_headers},
    window::DlqEntry,
};
use busbar_proto::{
    Reason, TopicId, TopicSelection,
    derived::{DerivedTopic, origin_of_dead_letters},
    ops::TopicRole,
    policy::PolicyRef,
};
use futures::FutureExt as _;
use parking_lot::Mutex;

use super::partition::{AssignedPartition, reader::BufferedRecord};
use crate::{
    cluster::{Cluster, watch::TopicWatch},
    concurrent::{COSTLY_CALLS_AT_ONCE, try_all},
    consumer::ConsumedRecord,
    dead_letter_topic,
    error::ClientError,
    producer::{Producer, ProducerBuilder},
    record::Record,
    topic_link,
};

/// The key of the producer for a chosen dead-letter topic, if the member names no source topic.
const ANY_SOURCE: &str = "";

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
    /// replica count and durability, and with remote storage if the source has remote storage. A topic that a
    /// pattern matches gets its dead-letter topic with its first dead letter.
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
    producers: Mutex<BTreeMap<String, Producer>>,
    policy: DeadLetterPolicy,
    /// Held while a producer is opened or replaced, because all dead letters in flight need that together.
    opening: tokio::sync::Mutex<()>,
    /// The member is a worker of a queue that stores dead letters itself.
    is_stored_by_queue: bool,
}

impl DlqProducers {
    /// Opens a producer for the dead letters of each named topic, and creates missing default topics. Matched topics
    /// wait for [`Self::ensure`], because there may be thousands.
    pub(super) async fn open(
        cluster: &Arc<Cluster>,
        group: &str,
        wanted: &TopicSelection,
        policy: &DeadLetterPolicy,
    ) -> Result<Self, ClientError> {
        let dlq = Self { policy: policy.clone(), ..Self::of_queue(group, false) };
        let names: Vec<&str> = wanted.names().collect();
        let matched_sources =
            names.iter().filter_map(|name| origin_of_dead_letters(name)).filter(|it| wanted.matches(it));
        for name in names.iter().copied().chain(matched_sources).filter_map(|source| dlq.topic_of(source)) {
            dead_letter_topic::check_unread(&names, &name)?;
        }

        // The first goes alone, because the others may share its producer.
        if let Some((first, others)) = names.split_first() {
            dlq.add(cluster, first).await?;
            let additions = Vec::from_iter(others.iter().map(|source| dlq.add(cluster, source)));
            try_all(COSTLY_CALLS_AT_ONCE, additions).await?;
        }
        if let DeadLetterPolicy::Topic(name) = policy
            && wanted.names().len() == 0
        {
            let producer = build_producer(cluster, name).await?;
            topic_link::link(cluster, None, TopicRole::DeadLetters, name).await;
            dlq.producers.lock().insert(ANY_SOURCE.to_owned(), producer);
        }
        Ok(dlq)
    }

    pub(super) fn of_queue(group: &str, has_dead_letters: bool) -> Self {
        Self {
            group: group.to_owned(),
            producers: Mutex::default(),
            policy: DeadLetterPolicy::Off,
            opening: tokio::sync::Mutex::default(),
            is_stored_by_queue: has_dead_letters,
        }
    }

    /// The name of the topic for the dead letters of `source`; `None` if the policy is `Off`.
    pub(super) fn topic_of(&self, source: &str) -> Option<String> {
        match &self.policy {
            DeadLetterPolicy::Off => None,
            DeadLetterPolicy::Default => Some(DerivedTopic::dead_letters_of(source)),
            DeadLetterPolicy::Topic(name) => Some(name.clone()),
        }
    }

    /// Opens the producer for the dead letters of `source`, unless there is one or the policy is `Off`.
    pub(super) async fn ensure(&self, cluster: &Arc<Cluster>, source: &str) -> Result<(), ClientError> {
        let _opening = self.opening.lock().await;
        self.add(cluster, source).await
    }

    /// Like [`Self::ensure`], for a caller that knows of no other call for `source`.
    async fn add(&self, cluster: &Arc<Cluster>, source: &str) -> Result<(), ClientError> {
        let Some(name) = self.topic_of(source) else { return Ok(()) };
        if self.producer(source).is_some() {
            return Ok(());
        }

        let producer = if let Some(shared) = self.chosen_producer() {
            topic_link::link(cluster, Some(source), TopicRole::DeadLetters, &name).await;
            shared
        } else {
            open_producer(cluster, source, &name, &self.policy).await?
        };
        self.producers.lock().insert(source.to_owned(), producer);
        Ok(())
    }

    /// A producer for the chosen dead-letter topic, which all sources can share.
    fn chosen_producer(&self) -> Option<Producer> {
        self.producers.lock().values().next().filter(|_| !self.creates_topics()).cloned()
    }

    /// Drops the producers of other source topics.
    pub(super) fn retain(&self, is_read: impl Fn(&str) -> bool) {
        self.producers.lock().retain(|source, _| source == ANY_SOURCE || is_read(source));
    }

    /// Replaces the producer for `topic` if its dead-letter topic was deleted, by the rules of [`Self::open`].
    pub(super) async fn reopen(&self, cluster: &Arc<Cluster>, topic: &str) -> Result<(), ClientError> {
        let _opening = self.opening.lock().await;
        let Some(current) = self.producer(topic) else { return Ok(()) };
        if current.topic_deleted().now_or_never().is_none() {
            return Ok(());
        }

        let producer = open_producer(cluster, topic, current.topic(), &self.policy).await?;
        self.producers.lock().insert(topic.to_owned(), producer);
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

    /// Whether a record that is given up is kept.
    pub(super) fn keeps(&self) -> bool {
        self.is_stored_by_queue || self.policy != DeadLetterPolicy::Off
    }

    /// Returns the producer for the dead letters of `topic`; `None` before [`Self::ensure`], or if the policy is `Off`.
    pub(super) fn producer(&self, topic: &str) -> Option<Producer> {
        self.producers.lock().get(topic).cloned()
    }

    /// The largest batch of `source` that fits into a dead letter; 0 if the policy is `Off`.
    pub(super) fn batch_bytes_max(&self, source: &TopicWatch) -> usize {
        match self.producer(&source.name).or_else(|| self.chosen_producer()) {
            Some(producer) => producer.batch_bytes_max().saturating_sub(METADATA_BYTES),
            // The default topic will be created with room for its source's batches.
            None if self.creates_topics() => source.view().batch_bytes_max,
            None => 0,
        }
    }

    pub(super) async fn close(&self) {
        let producers: Vec<Producer> = self.producers.lock().values().cloned().collect();
        for producer in producers {
            // If a dead letter is not delivered, its source record is not done and will be redelivered.
            let _ = producer.close().await;
        }
    }

    /// Builds a dead letter: the original record plus metadata headers. `policy` set the limit that the record reached.
    /// The error says why the record can't have one.
    pub(super) fn letter(
        &self,
        owned: &AssignedPartition,
        topic_id: Option<TopicId>,
        dlq_entry: &DlqEntry<'_, BufferedRecord>,
        policy: Option<&PolicyRef>,
    ) -> Result<Record, String> {
        let record: &ConsumedRecord = &dlq_entry.record.record;
        if record.header_slices().len() > HEADERS_MAX {
            return Err(too_many_headers(record.offset()));
        }

        let mut letter = Record::new(record.value().clone());
        letter.key = record.key().cloned();
        letter.tombstone = record.is_null();
        // `stored_name` renames the headers for delay and expiry, which would otherwise act on the dead letter.
        letter.headers = record.headers().map(|(name, value)| (stored_name(name), value.clone())).collect();

        let metadata = Metadata {
            group: &self.group,
            topic: record.topic(),
            topic_id,
            claim: Some(owned.claim.number),
            partition: record.partition(),
            offset: record.offset(),
            timestamp_ms: record.timestamp_ms(),
            attempts: dlq_entry.deliveries,
            reason: &dlq_entry.reason,
            policy,
            batch_records: dlq_entry.record.batch_records,
            first_ms: dlq_entry.first_ms,
            last_ms: dlq_entry.last_ms,
        };
        metadata.append_to(&mut letter.headers);
        Ok(letter)
    }
}

async fn build_producer(cluster: &Arc<Cluster>, name: &str) -> Result<Producer, ClientError> {
    // `addressed` keeps a policy from sending the dead letters to another topic.
    ProducerBuilder::new(cluster.clone(), name.to_owned()).addressed().build().await
}

/// Opens a producer for `name`, the dead-letter topic of `source`. Only a default topic is created, because the
/// settings of a chosen one are not known.
async fn open_producer(
    cluster: &Arc<Cluster>,
    source: &str,
    name: &str,
    policy: &DeadLetterPolicy,
) -> Result<Producer, ClientError> {
    let build = || build_producer(cluster, name);
    if *policy != DeadLetterPolicy::Default {
        let producer = build().await?;
        // Tell the cluster that a restore of `source` from a bucket needs this topic too.
        topic_link::link(cluster, Some(source), TopicRole::DeadLetters, name).await;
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
