//! One dead letter: the original record and the metadata from its `busbar-dlq-*` headers.
//!
//! Invariant: a replay publishes the original record plus the dead letter's location, and none of the failure metadata.
//! In a replay topic, the record also names its original's offset and timestamp.

use std::{fmt, ops::Deref, str::FromStr};

use busbar_delivery::dead_letter::{
    CLAIM_HEADER, ORIGINAL_HEADER, REPLAYED_ID_HEADER, TOPIC_HEADER, TOPIC_ID_HEADER, original_position,
};
pub(super) use busbar_delivery::dead_letter::{ENTRY_HEADER, REPLAYED_HEADER};
use busbar_delivery::seal::{SEAL_DIGITS, SEAL_HEADER};
use busbar_proto::{TopicId, derived::ReplayTopic, policy::PolicyRef};
use bytes::Bytes;

use super::{candidate::Position, journal::LetterState, outdated::Checked, topic_finder::Whereabouts};
use crate::{consumer::ConsumedRecord, record::Record};

/// The prefix of every metadata header.
const HEADER_PREFIX: &str = "busbar-dlq-";
/// The header of a record in a replay topic whose origin is compacted, and of a journal entry for a compacted topic.
/// It holds a [`Checked`].
pub(super) const CHECKED_HEADER: &str = "busbar-dlq-checked";

/// A record that a consumer group gave up, read from a dead-letter topic. It dereferences to a [`ConsumedRecord`] whose
/// topic, partition and offset are those of the dead letter, not of the original.
///
/// ```no_run
/// # fn example(letter: &busbar_client::DeadLetterRecord) {
/// println!("{}: {}", letter.location(), letter.metadata().reason);
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct DeadLetterRecord {
    record: ConsumedRecord,
    metadata: DeadLetterMetadata,
    state: LetterState,
    origin: Origin,
    /// Set once a replay has looked for later records in a compacted topic.
    pub(super) checked: Option<Checked>,
}

/// How a dead letter relates to the topic that [`DeadLetterMetadata::topic`] names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    /// Only the name is known. The dead letter has no id, or the caller may not see the topic.
    Named,
    /// That topic is the origin, or was restored from it and has the origin's records below `shared_end`.
    Found { id: TopicId, shared_end: u64 },
    /// The origin is gone.
    Deleted { is_name_reused: bool },
}

impl Origin {
    pub(super) fn id(self) -> Option<TopicId> {
        if let Self::Found { id, .. } = self { Some(id) } else { None }
    }

    /// The offset from which the topic's partition has other records than the origin had.
    pub(super) fn shared_end(self) -> u64 {
        if let Self::Found { shared_end, .. } = self { shared_end } else { u64::MAX }
    }

    pub(super) fn is_deleted(self) -> bool {
        matches!(self, Self::Deleted { .. })
    }
}

/// The origin and failure history of a dead letter. Times are milliseconds since the Unix epoch.
///
/// ```no_run
/// # fn example(letter: &busbar_client::DeadLetterRecord) {
/// let busbar_client::DeadLetterMetadata { group, topic, partition, offset, .. } = letter.metadata();
/// println!("{group} gave up offset {offset} of {topic}/{partition}");
/// # }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeadLetterMetadata {
    /// The group that gave up the record.
    pub group: String,
    /// The original record's topic, by the name that it has now. For a deleted topic, and without [`Self::topic_id`],
    /// it is the name at the time of the failure.
    pub topic: String,
    /// The id that the topic had at the time of the failure. Dead letters from releases before 0.8.0 lack it.
    pub topic_id: Option<TopicId>,
    /// Whether the topic with that id is deleted. A topic that has its name now is another one.
    pub is_topic_deleted: bool,
    /// The original record's partition.
    pub partition: u32,
    /// The original record's offset.
    pub offset: u64,
    /// The original record's timestamp.
    pub timestamp_ms: Option<i64>,
    /// How often the record was delivered.
    pub attempts: Option<u32>,
    /// Why the last delivery failed, or why the record was rejected.
    pub reason: String,
    /// When the record was first delivered, if known.
    pub first_ms: Option<i64>,
    /// When the last delivery failed, if known.
    pub last_ms: Option<i64>,
    /// The size of the value, if the dead letter was stored without it. Such a dead letter cannot be replayed.
    pub left_out_bytes: Option<u64>,
    /// If the value is a whole batch that could not be decoded: the number of records that its header declares. Such a
    /// dead letter cannot be replayed.
    pub batch_records: Option<u32>,
    /// The policy that set the limit on deliveries that the record reached.
    pub policy: Option<PolicyRef>,
}

impl Deref for DeadLetterRecord {
    type Target = ConsumedRecord;

    fn deref(&self) -> &ConsumedRecord {
        &self.record
    }
}

impl DeadLetterMetadata {
    /// Parses the metadata headers. Returns `None` if they name no origin, which means that the record is not a dead
    /// letter.
    pub(super) fn of<'a>(header: impl Fn(&str) -> Option<&'a Bytes>) -> Option<Self> {
        let text = |name: &str| {
            let value = header(&format!("{HEADER_PREFIX}{name}"))?;
            Some(String::from_utf8_lossy(value).into_owned())
        };
        Some(Self {
            group: text("group")?,
            topic: text("topic")?,
            topic_id: None,
            is_topic_deleted: false,
            partition: text("partition")?.parse().ok()?,
            offset: text("offset")?.parse().ok()?,
            timestamp_ms: text("timestamp").and_then(|text| text.parse().ok()),
            attempts: text("attempts").and_then(|text| text.parse().ok()),
            reason: text("reason").unwrap_or_default(),
            first_ms: text("first").and_then(|text| text.parse().ok()),
            last_ms: text("last").and_then(|text| text.parse().ok()),
            left_out_bytes: text("value-bytes").and_then(|text| text.parse().ok()),
            batch_records: text("batch-records").and_then(|text| text.parse().ok()),
            policy: text("policy").and_then(|name| Some(PolicyRef::new(name, text("policy-version")?.parse().ok()?))),
        })
    }

    /// Whether the dead letter has the original record's value, which a replay needs.
    pub fn is_replayable(&self) -> bool {
        self.left_out_bytes.is_none() && self.batch_records.is_none()
    }
}

impl DeadLetterRecord {
    /// Returns `None` if the record is not a dead letter.
    pub(super) fn new(record: ConsumedRecord, state: LetterState) -> Option<Self> {
        let mut metadata = DeadLetterMetadata::of(|name| record.header(name))?;
        metadata.topic_id = newest_header(&record, TOPIC_ID_HEADER);
        Some(Self { record, metadata, state, origin: Origin::Named, checked: None })
    }

    /// Notes what has become of the topic with [`DeadLetterMetadata::topic_id`].
    pub(super) fn set_origin(&mut self, id: TopicId, whereabouts: Whereabouts) {
        self.origin = match whereabouts {
            Whereabouts::Found { name, lineage } => {
                self.metadata.topic = name;
                Origin::Found { id: lineage.id(), shared_end: lineage.shared_end(id, self.metadata.partition) }
            }
            Whereabouts::Hidden => Origin::Named,
            Whereabouts::Deleted { is_name_reused } => Origin::Deleted { is_name_reused },
        };
        self.metadata.is_topic_deleted = self.origin.is_deleted();
    }

    /// Follows a rename, unless the dead letter has found its topic by the id.
    pub(super) fn follow_rename(&mut self, from: &str, to: &str) {
        if self.origin.id().is_none() && self.metadata.topic == from {
            to.clone_into(&mut self.metadata.topic);
        }
    }

    pub(super) fn origin(&self) -> Origin {
        self.origin
    }

    /// The claim under which the group gave the record up.
    pub(super) fn claim(&self) -> Option<u64> {
        newest_header(&self.record, CLAIM_HEADER)
    }

    /// The seal, if it has the right length. A forged one could be too long for a request, which would end the replay.
    pub(super) fn seal(&self) -> Option<String> {
        newest_header(&self.record, SEAL_HEADER).filter(|seal: &String| seal.len() == SEAL_DIGITS)
    }

    pub(super) fn position(&self) -> Position {
        (self.partition(), self.offset())
    }

    /// The record's origin and failure history.
    pub fn metadata(&self) -> &DeadLetterMetadata {
        &self.metadata
    }

    /// Whether the dead letter was replayed, or its replay has started.
    pub fn was_replayed(&self) -> bool {
        self.state == LetterState::Replayed
    }

    /// Whether the dead letter was [discarded](crate::DeadLetters::discard), and has not been replayed since.
    pub fn was_discarded(&self) -> bool {
        self.state == LetterState::Discarded
    }

    pub(super) fn is_pending(&self) -> bool {
        self.state == LetterState::Pending
    }

    /// The headers of the original record.
    pub fn original_headers(&self) -> impl Iterator<Item = (&str, &Bytes)> {
        self.record.headers().filter(|(name, _)| is_original(name))
    }

    /// Whether a header of this name is among [`Self::original_headers`].
    pub fn is_original_header(name: &str) -> bool {
        is_original(name)
    }

    /// The key of the original record. In a compacted dead-letter topic, a keyless record is stored under a generated
    /// key.
    pub(super) fn original_key(&self) -> Option<&Bytes> {
        self.key().filter(|_| self.header("busbar-dlq-keyless").is_none())
    }

    /// The dead letter's own location, as `TOPIC/PARTITION/OFFSET`.
    pub fn location(&self) -> String {
        format!("{}/{}/{}", self.topic(), self.partition(), self.offset())
    }

    /// Builds the record that a replay publishes to the topic `to`. `from` is the id of the dead-letter topic.
    pub(super) fn replay(&self, from: TopicId, to: &str, corrected_value: Option<&Bytes>) -> Record {
        let mut record = Record::new(corrected_value.unwrap_or(self.value()).clone());
        record.key = self.original_key().cloned();
        record.tombstone = self.is_null() && corrected_value.is_none();
        record.headers = self.original_headers().map(|(name, value)| (name.to_owned(), value.clone())).collect();

        let DeadLetterMetadata { topic, offset, timestamp_ms, .. } = &self.metadata;
        if ReplayTopic::of(to).is_some_and(|replays| replays.origin == topic) {
            record = record.header(ORIGINAL_HEADER, original_position(*offset, *timestamp_ms));
            if let Some(checked) = &self.checked {
                record = record.header(CHECKED_HEADER, checked.to_string());
            }
        }

        for (name, value) in self.record.headers().filter(|(name, _)| *name == REPLAYED_ID_HEADER) {
            record.headers.push((name.to_owned(), value.clone()));
        }
        let location_by_id = format!("{from}/{}/{}", self.partition(), self.offset());
        record.header(REPLAYED_ID_HEADER, location_by_id).header(REPLAYED_HEADER, self.location())
    }
}

impl fmt::Display for DeadLetterMetadata {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { group, topic, partition, offset, attempts, reason, .. } = self;
        let deleted = if self.is_topic_deleted { " (deleted)" } else { "" };
        write!(f, "offset {offset} of {topic}/{partition}{deleted}, given up by group {group}")?;
        if let Some(attempts) = attempts {
            write!(f, " after {attempts} {}", if *attempts == 1 { "delivery" } else { "deliveries" })?;
        }
        if let Some(policy) = &self.policy {
            write!(f, " ({policy})")?;
        }
        write!(f, ": {reason}")
    }
}

fn is_original(name: &str) -> bool {
    name == REPLAYED_HEADER || !name.starts_with(HEADER_PREFIX)
}

/// Parses a header that older releases don't write. The dead letter of a dead letter has two sets of metadata, and a
/// header of the earlier set must not fill a gap in the later one.
fn newest_header<T: FromStr>(record: &ConsumedRecord, wanted: &str) -> Option<T> {
    let last = record.headers().filter(|(name, _)| *name == wanted || *name == TOPIC_HEADER).last();
    let (_, value) = last.filter(|(name, _)| *name == wanted)?;
    std::str::from_utf8(value).ok()?.parse().ok()
}

/// Parses the partition and offset from a [`REPLAYED_HEADER`] header. The topic may have another name by now.
pub(super) fn parse_location(header: &[u8]) -> Option<Position> {
    let (_, location) = std::str::from_utf8(header).ok()?.split_once('/')?;
    let (partition, offset) = location.split_once('/')?;
    Some((partition.parse().ok()?, offset.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metadata_is_parsed_from_headers_and_needs_an_origin() {
        let headers: Vec<(&str, Bytes)> = [
            ("busbar-dlq-group", "billing"),
            ("busbar-dlq-topic", "orders"),
            ("busbar-dlq-partition", "3"),
            ("busbar-dlq-offset", "4711"),
            ("busbar-dlq-attempts", "5"),
            ("busbar-dlq-reason", "not an amount"),
            ("busbar-dlq-first", "soon"),
        ]
        .map(|(name, value)| (name, Bytes::from_static(value.as_bytes())))
        .into();
        let find = |name: &str| headers.iter().find(|(known, _)| *known == name).map(|(_, value)| value);
        let metadata = DeadLetterMetadata::of(find).expect("a letter");
        assert_eq!(
            (&*metadata.group, &*metadata.topic, metadata.partition, metadata.offset),
            ("billing", "orders", 3, 4711)
        );
        assert_eq!((metadata.attempts, metadata.first_ms, metadata.left_out_bytes), (Some(5), None, None));
        assert_eq!(
            metadata.to_string(),
            "offset 4711 of orders/3, given up by group billing after 5 deliveries: not an amount"
        );
        for missing in ["busbar-dlq-group", "busbar-dlq-topic", "busbar-dlq-partition", "busbar-dlq-offset"] {
            assert_eq!(
                DeadLetterMetadata::of(|name| find(name).filter(|_| name != missing)),
                None,
                "without {missing}"
            );
        }
    }

    #[test]
    fn a_replay_drops_the_metadata_and_keeps_the_location() {
        assert!(is_original("traceparent"));
        assert!(is_original(REPLAYED_HEADER));
        assert!(!is_original("busbar-dlq-reason"));
        assert!(!is_original(ENTRY_HEADER));
        assert_eq!(parse_location(b"orders.dlq/3/17"), Some((3, 17)));
        for wrong in ["orders.dlq/3", "orders.dlq/x/17", "orders.dlq/3/17/1", ""] {
            assert_eq!(parse_location(wrong.as_bytes()), None, "{wrong}");
        }
    }
}
