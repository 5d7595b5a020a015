//! Compares dead letters with the records that they name as their originals.
//!
//! Every group member that may read a topic can write to its dead-letter topic, and a replay publishes with the rights
//! of its caller. So in a cluster that enforces ACLs, a dead letter returns to the topic in its headers only if
//! that topic has the same record at that offset. The dead letter of a corrected replay is compared with that replay,
//! which only a principal that may publish to the topic can have written. Once the original is deleted, the broker's
//! [seal](busbar_delivery::seal) stands in for it.

use std::{collections::BTreeMap, sync::Arc};

use busbar_delivery::{
    dead_letter::{ORIGINAL_HEADER, original_position},
    seal::{Sealed, is_kept},
    times::{DELIVER_AT, EXPIRES_AT},
};
use busbar_proto::{ErrorCode, Reason, derived::ReplayTopic, ops::CheckSealRequest};
use bytes::Bytes;

use super::{
    error::DeadLetterError,
    reader::Scan,
    record::DeadLetterRecord,
    replayed::{ReplayId, index_replays, replay_id},
};
use crate::{
    cluster::Cluster,
    consumer::ConsumedRecord,
    error::{ClientError, ConsumeError},
    patterns::scan::{Span, bounds},
};

/// The limit on partitions that are open for reading at one time.
const CURSORS_MAX: usize = 8;
/// The limit on topics whose offsets are remembered.
const TOPICS_MAX: usize = 1024;
/// Up to this many records are skipped by reading on, instead of opening the partition again.
const SKIPPED_MAX: u64 = 4096;

/// The result for one dead letter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Original {
    Same,
    /// The original record differs, was removed, or may not be read, and the dead letter has no valid seal.
    Unverified,
    TopicGone,
}

/// Reads original records.
pub(super) struct Originals {
    cluster: Arc<Cluster>,
    /// The offsets of each topic, or the result for all its dead letters.
    topics: BTreeMap<String, Result<Vec<Span>, Original>>,
    cursors: BTreeMap<(String, u32), Cursor>,
    /// The offsets of the records in partitions of replay topics.
    replays: BTreeMap<(String, u32), BTreeMap<ReplayId, u64>>,
}

struct Cursor {
    scan: Scan,
    next_offset: u64,
}

impl Originals {
    pub(super) fn new(cluster: Arc<Cluster>) -> Self {
        Self { cluster, topics: BTreeMap::new(), cursors: BTreeMap::new(), replays: BTreeMap::new() }
    }

    /// Reads the record that `letter` names as its original, and compares the two. A missing, undecodable or forbidden
    /// original is a result and not an error, so that one such dead letter does not stop the replay.
    pub(super) async fn compare(&mut self, letter: &DeadLetterRecord) -> Result<Original, DeadLetterError> {
        let original = self.compare_at(letter, &letter.metadata().topic, letter.metadata().offset).await?;
        if original != Original::Unverified {
            return Ok(original);
        }
        if self.has_valid_seal(letter).await? {
            return Ok(Original::Same);
        }

        let Some((topic, offset)) = self.find_replay(letter).await? else { return Ok(original) };
        let is_same = self.compare_at(letter, &topic, offset).await? == Original::Same;
        Ok(if is_same { Original::Same } else { original })
    }

    /// Whether a broker has seen the dead letter's record at the position that the letter names.
    async fn has_valid_seal(&mut self, letter: &DeadLetterRecord) -> Result<bool, ClientError> {
        let metadata = letter.metadata();
        let origin = letter.origin();
        let Some((topic, current)) = metadata.topic_id.zip(origin.id()) else { return Ok(false) };
        // A restored topic has its source's key, but not the records that the source has got since.
        let is_plausible = metadata.offset < origin.shared_end() && !has_times(letter);
        let Some(seal) = letter.seal().filter(|_| is_plausible) else { return Ok(false) };

        let sealed = Sealed {
            topic,
            partition: metadata.partition,
            offset: metadata.offset,
            key: letter.original_key().map(|key| &key[..]),
            value: (!letter.is_null()).then(|| &letter.value()[..]),
        };
        let digest = sealed.digest(letter.headers().map(|(name, value)| (name, &value[..])));
        let mut request = CheckSealRequest::default();
        request.topic_id = Bytes::copy_from_slice(current.as_bytes());
        request.digest = Bytes::copy_from_slice(&digest);
        request.seal = seal;
        match self.cluster.ask("check a dead letter's seal", &request).await {
            Ok(checked) => Ok(checked.is_valid),
            Err(error) if is_denied(&error) || error.reason() == Some(Reason::UnknownTopic) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// The replay topic and the offset of the replay that has become this dead letter, if the caller may read it.
    async fn find_replay(&mut self, letter: &DeadLetterRecord) -> Result<Option<(String, u64)>, DeadLetterError> {
        let metadata = letter.metadata();
        let position = original_position(metadata.offset, metadata.timestamp_ms);
        let names_its_original = letter.header(ORIGINAL_HEADER).is_some_and(|named| named == position.as_bytes());
        let Some(id) = replay_id(letter).filter(|_| names_its_original) else { return Ok(None) };
        let replays = ReplayTopic { origin: &metadata.topic, group: &metadata.group };
        let Ok(topic) = replays.name() else { return Ok(None) };

        let key = (topic.to_string(), metadata.partition);
        if !self.replays.contains_key(&key) {
            let index = match index_replays(&self.cluster, &key.0, key.1).await {
                Err(error) if is_unreadable(&error) => BTreeMap::new(),
                index => index?,
            };
            if self.replays.len() >= CURSORS_MAX {
                self.replays.pop_first();
            }
            self.replays.insert(key.clone(), index);
        }
        Ok(self.replays[&key].get(&id).map(|offset| (topic.to_string(), *offset)))
    }

    async fn compare_at(
        &mut self,
        letter: &DeadLetterRecord,
        topic: &str,
        offset: u64,
    ) -> Result<Original, DeadLetterError> {
        let partition = letter.metadata().partition;
        let has_offset = |span: &&Span| span.partition == partition && (span.from..span.to).contains(&offset);
        let span = match self.spans(topic).await? {
            Ok(spans) => spans.iter().find(has_offset).copied(),
            Err(result_for_topic) => return Ok(*result_for_topic),
        };
        let Some(span) = span else { return Ok(Original::Unverified) };

        match self.read(topic, Span { from: offset, ..span }).await {
            Ok(Some(original)) if is_same(letter, &original) => Ok(Original::Same),
            Err(error) if !is_unreadable(&error) => Err(error),
            Ok(_) | Err(_) => Ok(Original::Unverified),
        }
    }

    /// The offsets that each partition of `topic` holds, cached. The inner error is for a deleted or forbidden topic.
    async fn spans(&mut self, topic: &str) -> Result<&Result<Vec<Span>, Original>, ClientError> {
        if !self.topics.contains_key(topic) {
            let spans = match bounds(&self.cluster, topic).await {
                Ok((spans, _)) => Ok(spans),
                Err(error) if error.reason() == Some(Reason::UnknownTopic) => Err(Original::TopicGone),
                Err(error) if is_denied(&error) => Err(Original::Unverified),
                Err(error) => return Err(error),
            };

            if self.topics.len() >= TOPICS_MAX {
                self.topics.clear();
            }
            self.topics.insert(topic.to_owned(), spans);
        }
        Ok(&self.topics[topic])
    }

    /// The record at the start of `span`, unless compaction has removed it.
    async fn read(&mut self, topic: &str, span: Span) -> Result<Option<ConsumedRecord>, DeadLetterError> {
        let key = (topic.to_owned(), span.partition);
        if let Some(mut cursor) = self.cursors.remove(&key)
            && cursor.is_shortly_before(span.from)
        {
            // An error may concern a skipped record, so the read is repeated below with a new cursor.
            if let Ok(found) = cursor.advance_to(span.from).await {
                self.cursors.insert(key, cursor);
                return Ok(found);
            }
        }

        let mut cursor = Cursor { scan: Scan::new(&self.cluster, topic, [span]), next_offset: span.from };
        let found = cursor.advance_to(span.from).await?;

        if self.cursors.len() >= CURSORS_MAX {
            self.cursors.pop_first();
        }
        self.cursors.insert(key, cursor);
        Ok(found)
    }
}

impl Cursor {
    fn is_shortly_before(&self, offset: u64) -> bool {
        self.next_offset <= offset && offset - self.next_offset <= SKIPPED_MAX
    }

    /// Reads on to `offset`. Returns `None` if no record has that offset.
    async fn advance_to(&mut self, offset: u64) -> Result<Option<ConsumedRecord>, DeadLetterError> {
        while let Some(record) = self.scan.next().await? {
            self.next_offset = record.offset() + 1;
            if record.offset() >= offset {
                return Ok((record.offset() == offset).then_some(record));
            }
        }
        // The scan has ended. This value keeps the cursor from being used again.
        self.next_offset = u64::MAX;
        Ok(None)
    }
}

/// Whether a record is forbidden or undecodable, so that another attempt would not help.
fn is_unreadable(error: &DeadLetterError) -> bool {
    is_forbidden(error) || matches!(error, DeadLetterError::Consume(ConsumeError::Undecodable { .. }))
}

/// Whether the caller may not read a topic.
pub(super) fn is_forbidden(error: &DeadLetterError) -> bool {
    match error {
        DeadLetterError::Client(error) => is_denied(error),
        DeadLetterError::Consume(ConsumeError::Refused { refusal, .. }) => {
            refusal.error_code() == Some(ErrorCode::PermissionDenied)
        }
        _ => false,
    }
}

pub(super) fn is_denied(error: &ClientError) -> bool {
    matches!(error, ClientError::Refused(refusal) if refusal.error_code() == Some(ErrorCode::PermissionDenied))
}

/// A dead letter has its time headers under other names, so a replay never sets them.
fn has_times(letter: &DeadLetterRecord) -> bool {
    letter.header(DELIVER_AT).is_some() || letter.header(EXPIRES_AT).is_some()
}

fn is_same(letter: &DeadLetterRecord, original: &ConsumedRecord) -> bool {
    let is_kept = |(name, _): &(&str, &Bytes)| is_kept(name);
    letter.original_key() == original.key()
        && letter.value() == original.value()
        && letter.is_null() == original.is_null()
        && letter.headers().filter(is_kept).eq(original.headers().filter(is_kept))
        && !has_times(letter)
}
