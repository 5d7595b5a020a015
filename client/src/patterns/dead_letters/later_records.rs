//! Finds the dead letters whose key has a later record in a compacted topic. A replay would undo that record: in the
//! topic itself, or in the copy that a group keeps of it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use busbar_proto::{Reason, TopicName, v1};

use super::{
    DeadLetterError,
    candidate::{Candidate, Position, key_hash},
    originals::{is_denied, is_forbidden},
    reader::Scan,
    record::REPLAYED_HEADER,
    survey::Omission,
    target::Target,
};
use crate::{
    cluster::{Cluster, staleness::Staleness},
    error::ClientError,
    missing_topic,
    patterns::scan::{Span, stable_bounds},
};

/// The last record of a key.
#[derive(Clone, Copy)]
struct Last {
    offset: u64,
    timestamp_ms: i64,
    is_replay: bool,
}

/// What one partition holds of the candidates' keys and original records.
#[derive(Default)]
struct Held {
    last: BTreeMap<u128, Last>,
    originals: BTreeSet<u64>,
}

/// Reads each partition that a candidate concerns once, from the oldest original on.
pub(super) async fn find(
    cluster: &Arc<Cluster>,
    target: &Target,
    candidates: &[Candidate],
) -> Result<Vec<(Position, Omission)>, DeadLetterError> {
    // The flag says that the topic is the candidates' origin.
    let mut by_topic: BTreeMap<(&str, bool), BTreeMap<u32, Vec<&Candidate>>> = BTreeMap::new();
    for candidate in candidates.iter().filter(|candidate| candidate.key.is_some()) {
        let (topic, partition) = match target.foreign_topic(&candidate.topic, candidate.origin) {
            Some(topic) => ((topic, false), candidate.target_partition),
            None if candidate.origin.is_deleted() => continue,
            None => ((candidate.topic.as_str(), true), candidate.partition),
        };
        by_topic.entry(topic).or_default().entry(partition).or_default().push(candidate);
    }

    let mut omitted = Vec::new();
    for ((topic, is_origin), by_partition) in by_topic {
        for span in compacted_spans(cluster, topic).await? {
            let Some(candidates) = by_partition.get(&span.partition) else { continue };
            let oldest = candidates.iter().map(|it| it.offset.min(it.origin.shared_end())).min();
            let from = oldest.filter(|_| is_origin).map_or(span.from, |oldest| oldest.max(span.from));

            let held = match read(cluster, topic, Span { from, ..span }, candidates).await {
                Err(error) if is_forbidden(&error) => {
                    omitted.extend(candidates.iter().map(|candidate| (candidate.position, Omission::Unreadable)));
                    continue;
                }
                held => held?,
            };
            for candidate in candidates {
                let has_later = if is_origin { held.has_replaced(candidate, span) } else { held.has_newer(candidate) };
                if has_later {
                    omitted.push((candidate.position, Omission::Superseded));
                }
            }
        }
    }
    Ok(omitted)
}

/// The offsets of a topic's partitions if it is compacted. A replay reports a missing or hidden topic later.
async fn compacted_spans(cluster: &Arc<Cluster>, topic: &str) -> Result<Vec<Span>, ClientError> {
    if topic.parse::<TopicName>().is_err() {
        return Ok(Vec::new());
    }

    // The metadata comes first, because the offsets need a leader for each partition.
    let described = match Staleness::allow(missing_topic::metadata(cluster, topic)).await {
        Err(error) if error.reason() == Some(Reason::UnknownTopic) || is_denied(&error) => return Ok(Vec::new()),
        described => described?,
    };
    let is_compacted = |config: v1::TopicConfig| matches!(config.cleanup(), v1::Cleanup::Compact | v1::Cleanup::Both);
    if !described.topics.iter().any(|topic| topic.config.is_some_and(is_compacted)) {
        return Ok(Vec::new());
    }
    Ok(stable_bounds(cluster, topic).await?.0)
}

async fn read(
    cluster: &Arc<Cluster>,
    topic: &str,
    span: Span,
    candidates: &[&Candidate],
) -> Result<Held, DeadLetterError> {
    let keys: BTreeSet<u128> = candidates.iter().filter_map(|candidate| candidate.key).collect();
    let offsets: BTreeSet<u64> = candidates.iter().map(|candidate| candidate.offset).collect();

    let mut held = Held::default();
    let mut scan = Scan::new(cluster, topic, (span.from < span.to).then_some(span));
    while let Some(record) = scan.next().await? {
        let offset = record.offset();
        if offsets.contains(&offset) {
            held.originals.insert(offset);
        }
        if let Some(key) = record.key().map(|key| key_hash(key)).filter(|key| keys.contains(key)) {
            let is_replay = record.header(REPLAYED_HEADER).is_some();
            held.last.insert(key, Last { offset, timestamp_ms: record.timestamp_ms(), is_replay });
        }
    }
    Ok(held)
}

impl Held {
    /// Whether the candidate's own partition, whose offsets are `stored`, has or had a later record of its key.
    fn has_replaced(&self, candidate: &Candidate, stored: Span) -> bool {
        // If a restore has lost the original, all records that were published since the restore are later.
        let shared_end = candidate.origin.shared_end();
        let first_later = candidate.offset.saturating_add(1).min(shared_end);
        let has_later = self.last_of(candidate).is_some_and(|last| last.offset >= first_later);

        // Compaction removes a value only for a later record, which may be a tombstone that is gone too. It removes a
        // tombstone also without one.
        let should_be_stored = (stored.from..stored.to.min(shared_end)).contains(&candidate.offset);
        let was_compacted = should_be_stored && !self.originals.contains(&candidate.offset);
        has_later || (was_compacted && !candidate.is_tombstone)
    }

    /// Whether another topic than the origin has a later record of the key. Only the timestamps can tell, and that of
    /// a replayed record is the time of its replay.
    fn has_newer(&self, candidate: &Candidate) -> bool {
        self.last_of(candidate).is_some_and(|last| !last.is_replay && last.timestamp_ms > candidate.timestamp_ms)
    }

    fn last_of(&self, candidate: &Candidate) -> Option<Last> {
        self.last.get(&candidate.key?).copied()
    }
}
