//! The dead-letter policy, the format of a dead letter, and the producers that publish dead letters.
//!
//! A record becomes a dead letter when it is rejected or has used up its deliveries. So does a whole batch that
//! cannot be decoded.

use std::{collections::BTreeMap, sync::Arc};

use busbar_proto::{Reason, limits, policy::PolicyRef, v1};

use super::{partition_reader::BufferedRecord, window::DlqEntry};
use crate::{
    admin::{Admin, Cleanup, Durability, TopicOptions},
    cluster::{Call, Cluster, Repeat, pool},
    consumer::ConsumedRecord,
    error::ClientError,
    producer::{Producer, ProducerBuilder},
    record::Record,
    schedule::{DELIVER_AT, EXPIRES_AT},
};

/// An upper bound on the size of the metadata headers. Reasons are truncated to stay within it.
const METADATA_BYTES: usize = 4 << 10;
const REASON_BYTES_MAX: usize = 1 << 10;
/// As many headers as fit into a batch of the default size. More are omitted, because each takes about 100 bytes here.
const HEADERS_MAX: usize = limits::BATCH_BYTES_DEFAULT as usize / 2;

/// The order in which parts are omitted from a dead letter that is too large for its topic.
pub(super) const OMIT_ORDER: [Part; 4] = [Part::Value, Part::Headers, Part::Key, Part::Reason];

/// A part that can be omitted from a dead letter.
#[derive(Clone, Copy, Debug)]
pub(super) enum Part {
    Value,
    Headers,
    Key,
    Reason,
}

impl Part {
    /// Removes the part from `letter` and adds a header with the number of bytes removed.
    pub(super) fn omit(self, letter: &mut Record) {
        let (name, bytes) = match self {
            Self::Value => ("value", std::mem::take(&mut letter.value).len()),
            Self::Headers => {
                // The metadata headers come last and start with the group.
                let metadata_start =
                    letter.headers.iter().rposition(|(name, _)| name == "busbar-dlq-group").unwrap_or(0);
                let own = letter.headers.drain(..metadata_start);
                ("headers", own.map(|(name, value)| name.len() + value.len()).sum::<usize>())
            }
            Self::Key => ("key", letter.key.take().map_or(0, |key| key.len())),
            Self::Reason => {
                let reason = letter.headers.iter_mut().rfind(|(name, _)| name == "busbar-dlq-reason");
                ("reason", reason.map_or(0, |(_, reason)| std::mem::take(reason).len()))
            }
        };
        letter.headers.push((format!("busbar-dlq-{name}-bytes"), bytes.to_string().into()));
    }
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
    /// They go to the topic `<topic>.dlq`. If it is missing, it is created with the source topic's partition count,
    /// replica count and durability.
    #[default]
    Default,
    /// They go to this topic, which must exist.
    Topic(String),
    /// They are dropped and counted.
    Off,
}

/// A member's producers for its dead-letter topics.
#[derive(Debug)]
pub(super) struct DlqProducers {
    group: String,
    /// Keyed by source topic. Empty if the policy is `Off`.
    producers: BTreeMap<String, Producer>,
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
            if topics.contains(&name) {
                let rule = "a topic that the group does not read, or it would receive its own dead letters";
                return Err(ClientError::InvalidOption { option: "dead_letter", found: name, rule });
            }
            let created_if_missing = *policy == DeadLetterPolicy::Default;
            let producer = match ProducerBuilder::new(cluster.clone(), name.clone()).addressed().build().await {
                Err(error) if created_if_missing && error.reason() == Some(Reason::UnknownTopic) => {
                    create(cluster, topic, &name).await?;
                    ProducerBuilder::new(cluster.clone(), name).addressed().build().await?
                }
                built => built?,
            };
            producers.insert(topic.clone(), producer);
        }
        Ok(Self { group: group.to_owned(), producers })
    }

    /// Returns the producer for the dead letters of `topic`; `None` if the policy is `Off`.
    pub(super) fn producer(&self, topic: &str) -> Option<&Producer> {
        self.producers.get(topic)
    }

    /// The largest batch of `topic` that fits into a dead letter; 0 if the policy is `Off`.
    pub(super) fn batch_bytes_max(&self, topic: &str) -> usize {
        self.producer(topic).map_or(0, |producer| producer.batch_bytes_max().saturating_sub(METADATA_BYTES))
    }

    pub(super) async fn close(&self) {
        for producer in self.producers.values() {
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
        // The original time headers would make a group on the dead-letter topic delay or drop the record.
        let stored_name = |name: &str| match name {
            DELIVER_AT => "busbar-dlq-deliver-at".to_owned(),
            EXPIRES_AT => "busbar-dlq-expires-at".to_owned(),
            name => name.to_owned(),
        };
        let omits_headers = record.header_slices().len() > HEADERS_MAX;
        if !omits_headers {
            letter.headers = record.headers().map(|(name, value)| (stored_name(name), value.clone())).collect();
        }
        let mut reason = dlq_entry.reason.to_string();
        reason.truncate(reason.floor_char_boundary(REASON_BYTES_MAX));
        let mut add_header =
            |name: &str, value: String| letter.headers.push((format!("busbar-dlq-{name}"), value.into()));
        add_header("group", self.group.clone());
        add_header("topic", record.topic().to_owned());
        add_header("partition", record.partition().to_string());
        add_header("offset", record.offset().to_string());
        add_header("timestamp", record.timestamp_ms().to_string());
        add_header("attempts", dlq_entry.deliveries.to_string());
        add_header("reason", reason);
        if omits_headers {
            add_header("headers-bytes", record.header_slices().bytes().to_string());
        }
        if let Some(policy) = policy {
            add_header("policy", policy.name.to_string());
            add_header("policy-version", policy.version.to_string());
        }
        if let Some(records) = dlq_entry.record.batch_records {
            add_header("batch-records", records.to_string());
        }
        for (name, time_ms) in [("first", dlq_entry.first_ms), ("last", dlq_entry.last_ms)] {
            if time_ms > 0 {
                add_header(name, time_ms.to_string());
            }
        }
        letter
    }
}

/// Creates the dead-letter topic for `origin` with the same layout and unlimited retention.
async fn create(cluster: &Arc<Cluster>, origin: &str, name: &str) -> Result<(), ClientError> {
    let call = Call { what: "read the topic's metadata", repeat: Repeat::Safe, timeout: cluster.request_timeout };
    let request = || v1::MetadataRequest { topics: vec![origin.to_owned()] };
    let send = |channel| async move { pool::broker(channel).metadata(request()).await };
    let metadata = cluster.call(call, send).await?;
    let missing_config = || ClientError::Protocol(format!("the metadata of topic {origin:?} lacks its configuration"));
    let topic = metadata.topics.into_iter().find(|topic| topic.name == origin).ok_or_else(missing_config)?;
    let config = topic.config.as_ref().ok_or_else(missing_config)?;
    let batch_bytes = match config.max_batch_bytes {
        0 => limits::BATCH_BYTES_DEFAULT,
        bytes => bytes,
    };
    // The cluster may not allow large batches, unless the origin has them.
    let is_large = batch_bytes > limits::BATCH_BYTES_MAX;
    let allowed = if is_large { limits::LARGE_BATCH_BYTES_MAX } else { limits::BATCH_BYTES_MAX };
    let options = TopicOptions {
        partitions: topic.partitions.len() as u32,
        replicas: config.replicas.max(1),
        durability: Durability::of(config),
        retention_bytes: None,
        retention_ms: None,
        cleanup: Cleanup::Delete,
        max_batch_bytes: Some((batch_bytes + METADATA_BYTES as u32).min(allowed)),
    };
    match Admin::new(cluster.clone()).create_topic(name, options).await {
        Err(error) if error.reason() == Some(Reason::TopicExists) => Ok(()),
        created => created.map(drop),
    }
}
