//! The format of a dead letter: the original record, and headers that say where it is from and why it was given up.

use busbar_proto::{Offset, PartitionId, TopicId, batch::RecordView, limits, policy::PolicyRef};
use bytes::Bytes;

use crate::times::{DELIVER_AT, EXPIRES_AT};

/// An upper bound on the size of the metadata headers. Reasons are truncated to stay within it.
pub const METADATA_BYTES: usize = 4 << 10;
pub const REASON_BYTES_MAX: usize = 1 << 10;
/// As many headers as fit into a batch of the default size. A record with more gets no dead letter, because each
/// takes about 100 bytes here.
pub const HEADERS_MAX: usize = limits::BATCH_BYTES_DEFAULT as usize / 2;
/// The header that names the topic of the original record.
pub const TOPIC_HEADER: &str = "busbar-dlq-topic";
/// The header with that topic's id, which outlasts a rename and tells the topic from a later one of its name.
pub const TOPIC_ID_HEADER: &str = "busbar-dlq-topic-id";
/// The header with the claim under which the group gave the record up. It tells which resets of the group came later.
pub const CLAIM_HEADER: &str = "busbar-dlq-claim";
/// The header of a dead letter whose queue had only Kafka's share consumers, which get no replays.
pub const KAFKA_WORKERS_HEADER: &str = "busbar-dlq-kafka-workers";
/// The header of a record in a replay topic with the original's offset and, after a space, its timestamp if known.
pub const ORIGINAL_HEADER: &str = "busbar-dlq-original";
/// The header of a replayed record that holds the dead letter's `TOPIC/PARTITION/OFFSET`. Each replay adds one, so a
/// record that fails repeatedly shows its history.
pub const REPLAYED_HEADER: &str = "busbar-dlq-replayed";
/// Like [`REPLAYED_HEADER`], but with the topic's id, which tells the topic from a later one of its name.
pub const REPLAYED_ID_HEADER: &str = "busbar-dlq-replayed-id";
/// The header of a replayed record that holds the offset of its journal entry.
pub const ENTRY_HEADER: &str = "busbar-dlq-replay-entry";

/// The batch limit that the dead letters and the replays of a topic with this limit need.
pub fn batch_limit_for(origin_batch_bytes: u32) -> u32 {
    origin_batch_bytes.saturating_add(METADATA_BYTES as u32).min(limits::LARGE_BATCH_BYTES_MAX)
}

/// Why a record with more than [`HEADERS_MAX`] headers waits.
pub fn too_many_headers(offset: u64) -> String {
    format!("the record at offset {offset} has more than {HEADERS_MAX} headers: drop it with `busbar group skip`")
}

/// Why a record waits whose dead letter does not fit into `topic`. A dead letter is never cut to fit.
pub fn too_large(offset: u64, topic: &str) -> String {
    format!(
        "the dead letter for offset {offset} exceeds the batch limit of '{topic}': raise it with `busbar topic set \
         {topic} --max-batch-bytes`, or drop the record with `busbar group skip`"
    )
}

/// Gives a dead letter the key that a compacted topic needs. The key is unique, so compaction removes no dead letter.
pub fn add_key(
    topic: &str,
    partition: PartitionId,
    offset: Offset,
    key: &mut Option<Bytes>,
    headers: &mut Vec<(String, Bytes)>,
) {
    *key = Some(format!("{topic}/{partition}/{offset}").into());
    headers.push(("busbar-dlq-keyless".to_owned(), "true".into()));
}

/// The name that a header of the original record has in its dead letter. The time headers would otherwise make a group
/// on the dead-letter topic delay or drop it.
pub fn stored_name(name: &str) -> String {
    match name {
        DELIVER_AT => "busbar-dlq-deliver-at".to_owned(),
        EXPIRES_AT => "busbar-dlq-expires-at".to_owned(),
        name => name.to_owned(),
    }
}

/// The value of [`ORIGINAL_HEADER`].
pub fn original_position(offset: u64, timestamp_ms: Option<i64>) -> String {
    timestamp_ms.map_or_else(|| offset.to_string(), |timestamp_ms| format!("{offset} {timestamp_ms}"))
}

/// Gives a record of a replay topic the offset and the timestamp of its original, as far as the record names them.
pub fn restore_original_position(record: &mut RecordView) {
    let Some(header) = record.header(ORIGINAL_HEADER).cloned() else { return };
    let mut fields = std::str::from_utf8(&header).unwrap_or_default().split(' ');
    // No log has an offset beyond `i64`, and callers compute with offsets.
    if let Some(offset) = fields.next().and_then(|text| u64::try_from(text.parse::<i64>().ok()?).ok()) {
        record.offset = Offset::new(offset);
    }
    if let Some(timestamp_ms) = fields.next().and_then(|text| text.parse().ok()) {
        record.timestamp_ms = timestamp_ms;
    }
}

/// What a dead letter says about its record.
#[derive(Clone, Copy, Debug)]
pub struct Metadata<'a> {
    pub group: &'a str,
    pub topic: &'a str,
    /// `None` if the writer has only a replay of the record, and has just lost sight of its topic.
    pub topic_id: Option<TopicId>,
    /// See [`CLAIM_HEADER`].
    pub claim: Option<u64>,
    pub partition: u32,
    pub offset: u64,
    pub timestamp_ms: i64,
    pub attempts: u32,
    pub reason: &'a str,
    /// The policy that set the limit which the record reached.
    pub policy: Option<&'a PolicyRef>,
    /// If the value is a whole batch that can't be decoded: its number of records.
    pub batch_records: Option<u32>,
    /// The times of the first delivery and of the last failure; 0 if unknown.
    pub first_ms: i64,
    pub last_ms: i64,
}

impl Metadata<'_> {
    /// Appends the metadata to the record's own headers.
    pub fn append_to(&self, headers: &mut Vec<(String, Bytes)>) {
        let mut add = |name: &str, value: String| headers.push((format!("busbar-dlq-{name}"), value.into()));
        add("group", self.group.to_owned());
        add("topic", self.topic.to_owned());
        // Readers take these two only from behind the topic's name, because the record may be a dead letter itself.
        if let Some(id) = self.topic_id {
            add("topic-id", id.to_string());
        }
        if let Some(claim) = self.claim {
            add("claim", claim.to_string());
        }
        add("partition", self.partition.to_string());
        add("offset", self.offset.to_string());
        add("timestamp", self.timestamp_ms.to_string());
        add("attempts", self.attempts.to_string());
        add("reason", self.reason[..self.reason.floor_char_boundary(REASON_BYTES_MAX)].to_owned());

        if let Some(policy) = self.policy {
            add("policy", policy.name.to_string());
            add("policy-version", policy.version.to_string());
        }
        if let Some(records) = self.batch_records {
            add("batch-records", records.to_string());
        }
        for (name, time_ms) in [("first", self.first_ms), ("last", self.last_ms)] {
            if time_ms > 0 {
                add(name, time_ms.to_string());
            }
        }
    }
}
