//! Finds the dead letters whose key has a later record in a compacted topic. A replay would undo that record: in the
//! topic itself, or in the copy that a group keeps of it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use busbar_proto::{Reason, TopicId, TopicName, v1};

use super::{
    DeadLetterError, DeadLetterFilter, DeadLetters,
    candidate::{Candidate, Position, key_hash},
    journal::History,
    originals::{is_denied, is_forbidden},
    outdated::Checked,
    reader::Scan,
    record::{REPLAYED_HEADER, parse_location},
    rights::Rights,
    survey::Omission,
    target::Target,
};
use crate::{
    admin::Permission,
    cluster::{Cluster, growth, staleness::Staleness},
    error::ClientError,
    missing_topic,
    patterns::scan::{Span, bounds, stable_bounds},
};

/// How often a partition is asked whether its open transactions have ended.
const TRANSACTION_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The latest records of a key.
#[derive(Clone, Copy, Default)]
struct Last {
    offset: u64,
    /// The highest timestamp among the records that are no replays. That of a replay is the time of the replay.
    published_ms: Option<i64>,
    /// The dead letter of the last replay.
    replayed: Option<Position>,
}

/// What one partition holds of the candidates' keys and original records.
#[derive(Default)]
struct Held {
    last: BTreeMap<u128, Last>,
    originals: BTreeSet<u64>,
}

/// Reads each partition that a candidate concerns once, from the oldest original on. Notes in `checked` how far it has
/// looked for each candidate.
pub(super) async fn find(
    dead: &DeadLetters,
    target: &Target,
    candidates: &[Candidate],
    checked: &mut BTreeMap<Position, Checked>,
) -> Result<Vec<(Position, Omission)>, DeadLetterError> {
    let cluster = &dead.cluster;
    // The flag says that the topic is the candidates' origin.
    let mut by_topic: BTreeMap<(&str, bool), Vec<&Candidate>> = BTreeMap::new();
    for candidate in candidates.iter().filter(|candidate| candidate.key.is_some()) {
        let topic = match target.foreign_topic(&candidate.topic, candidate.origin) {
            Some(topic) => (topic, false),
            None if candidate.origin.is_deleted() => continue,
            None => (candidate.topic.as_str(), true),
        };
        by_topic.entry(topic).or_default().push(candidate);
    }

    let mut omitted = Vec::new();
    for ((topic, is_origin), candidates) in by_topic {
        let Some(id) = id_if_compacted(cluster, topic).await? else { continue };
        // An empty partition is not read below, but the replay must be able to see what arrives there.
        if target.reaches_all_groups()
            && !Rights::fetch(cluster).await?.has(Permission::Subscribe(topic.to_owned())).await?
        {
            omitted.extend(candidates.iter().map(|candidate| (candidate.position, Omission::Unreadable)));
            continue;
        }
        let counts = growth::partition_counts(cluster, id).await?;
        let by_partition = partitions_of(&candidates, &counts, is_origin);

        for span in settled_spans(cluster, topic, by_partition.keys().copied().collect()).await? {
            let Some(candidates) = by_partition.get(&span.partition) else { continue };
            let has_original = |candidate: &Candidate| is_origin && candidate.partition == span.partition;
            let start_of = |it: &Candidate| if has_original(it) { it.offset.min(it.origin.shared_end()) } else { 0 };
            let from = candidates.iter().copied().map(start_of).min().unwrap_or(0).max(span.from);

            let held = match read(cluster, topic, Span { from, ..span }, candidates).await {
                Err(error) if is_forbidden(&error) => {
                    omitted.extend(candidates.iter().map(|candidate| (candidate.position, Omission::Unreadable)));
                    continue;
                }
                held => held?,
            };
            let replayed = if is_origin { BTreeMap::new() } else { replayed_letters(dead, &held).await? };
            for &candidate in candidates {
                let has_later = if has_original(candidate) {
                    held.has_replaced(candidate, span)
                } else {
                    let other = candidate.key.and_then(|key| replayed.get(&key));
                    held.has_newer(candidate) || other.is_some_and(|other| is_newer(other, candidate))
                };
                if has_later {
                    omitted.push((candidate.position, Omission::Superseded));
                    continue;
                }
                let checked = checked.entry(candidate.position).or_default();
                checked.ends.push((span.partition, span.to));
                checked.had_value |= has_original(candidate) && held.has_value_of(candidate);
            }
        }
    }
    Ok(omitted)
}

/// The candidates by the partitions that may have records of their keys, in a topic that has had these partition
/// `counts`. A growth moves keys, so a later record may be in another partition than the original.
fn partitions_of<'a>(
    candidates: &[&'a Candidate],
    counts: &[u32],
    is_origin: bool,
) -> BTreeMap<u32, Vec<&'a Candidate>> {
    // Until the origin has grown, a key stays where its producer has put it.
    let counts = if is_origin { counts.get(1..).unwrap_or_default() } else { counts };

    let mut by_partition: BTreeMap<u32, Vec<&Candidate>> = BTreeMap::new();
    for &candidate in candidates {
        let mut partitions: BTreeSet<u32> = counts.iter().map(|count| candidate.partition_by_key(*count)).collect();
        partitions.extend(is_origin.then_some(candidate.partition));
        for partition in partitions {
            by_partition.entry(partition).or_default().push(candidate);
        }
    }
    by_partition
}

/// A topic's id if it is compacted. A replay reports a missing or hidden topic later.
async fn id_if_compacted(cluster: &Arc<Cluster>, topic: &str) -> Result<Option<TopicId>, ClientError> {
    if topic.parse::<TopicName>().is_err() {
        return Ok(None);
    }

    // The metadata comes first, because the offsets need a leader for each partition.
    let described = match Staleness::allow(missing_topic::metadata(cluster, topic)).await {
        Err(error) if error.reason() == Some(Reason::UnknownTopic) || is_denied(&error) => return Ok(None),
        described => described?,
    };
    let is_compacted = |config: v1::TopicConfig| matches!(config.cleanup(), v1::Cleanup::Compact | v1::Cleanup::Both);
    let compacted = described.topics.iter().find(|topic| topic.config.is_some_and(is_compacted));
    Ok(compacted.and_then(|topic| TopicId::from_slice(&topic.id)))
}

/// The readable offsets of a topic, once they include all that its `partitions` hold now. An open transaction hides
/// every record behind it, so this waits for those that are open now.
pub(super) async fn settled_spans(
    cluster: &Arc<Cluster>,
    topic: &str,
    partitions: BTreeSet<u32>,
) -> Result<Vec<Span>, ClientError> {
    let (mut stored, _) = bounds(cluster, topic).await?;
    stored.retain(|span| partitions.contains(&span.partition));
    let ends: BTreeMap<u32, u64> = stored.iter().map(|span| (span.partition, span.to)).collect();

    let deadline = cluster.env.now() + cluster.request_timeout;
    loop {
        let (spans, _) = stable_bounds(cluster, topic).await?;
        let held_back = spans.iter().find(|span| ends.get(&span.partition).is_some_and(|end| span.to < *end));
        let Some(partition) = held_back.map(|span| span.partition) else { return Ok(spans) };
        if cluster.env.now() >= deadline {
            let what = format!("look for later records in partition {partition} of {topic:?}");
            let last = "an open transaction hides them: replay again when it has ended".to_owned();
            return Err(ClientError::Timeout { what, waited: cluster.request_timeout, last });
        }
        crate::time::sleep(TRANSACTION_POLL_INTERVAL).await;
    }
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
            let last = held.last.entry(key).or_default();
            last.offset = offset;
            match record.header(REPLAYED_HEADER) {
                Some(location) => last.replayed = parse_location(location),
                None => last.published_ms = last.published_ms.max(Some(record.timestamp_ms())),
            }
        }
    }
    Ok(held)
}

/// By key, the dead letter that was last replayed to a partition. Only it tells how old the replayed record is.
async fn replayed_letters(dead: &DeadLetters, held: &Held) -> Result<BTreeMap<u128, Candidate>, DeadLetterError> {
    let positions: Vec<Position> = held.last.values().filter_map(|last| last.replayed).collect();
    let mut by_key = BTreeMap::new();
    if positions.is_empty() {
        return Ok(by_key);
    }

    let mut letters = dead.read_with(History::default(), DeadLetterFilter::all().among(positions)).await?;
    while let Some(letter) = letters.next().await? {
        let candidate = Candidate::of(&letter);
        if let Some(key) = candidate.key
            && held.last_of(&candidate).is_some_and(|last| last.replayed == Some(candidate.position))
        {
            by_key.insert(key, candidate);
        }
    }
    Ok(by_key)
}

/// Whether the original of `one` was stored after that of `other`.
fn is_newer(one: &Candidate, other: &Candidate) -> bool {
    if (&one.topic, one.origin, one.partition) == (&other.topic, other.origin, other.partition) {
        return one.offset > other.offset;
    }
    one.timestamp_ms > other.timestamp_ms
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

    /// Whether the candidate's own partition still has the original, and that is no tombstone.
    fn has_value_of(&self, candidate: &Candidate) -> bool {
        let is_stored = candidate.offset < candidate.origin.shared_end() && self.originals.contains(&candidate.offset);
        is_stored && !candidate.is_tombstone
    }

    /// Whether another partition than the original's has a later record of the key. Only the timestamps can tell.
    fn has_newer(&self, candidate: &Candidate) -> bool {
        self.last_of(candidate).is_some_and(|last| last.published_ms > Some(candidate.timestamp_ms))
    }

    fn last_of(&self, candidate: &Candidate) -> Option<Last> {
        self.last.get(&candidate.key?).copied()
    }
}
