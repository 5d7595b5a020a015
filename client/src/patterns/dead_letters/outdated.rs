//! Finds the records of a key that have arrived since a replay has looked for later records in a compacted topic.
//!
//! The replay notes how far it has looked, and writes that into a record for a replay topic. The receiver reads on from
//! there. A replay that publishes to the compacted topic itself reads on before each journal entry.
//!
//! Invariant: the receiver checks each delivery while it holds the lease. Under key order, no other record of the key
//! in that partition is delivered meanwhile, so a record that the check does not see is handled after the replayed one.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
    time::Duration,
};

use busbar_proto::{TopicId, partition_of_key};
use futures::future::BoxFuture;
use parking_lot::Mutex;

use super::{
    DeadLetterError, DeadLetterRecord,
    candidate::{Position, key_hash},
    later_records::settled_spans,
    reader::Scan,
    record::{CHECKED_HEADER, REPLAYED_HEADER},
};
use crate::{
    cluster::{Cluster, growth, staleness::Staleness},
    consumer::{
        ConsumedRecord,
        bounds::{self, SpanEnd},
    },
    patterns::{
        resumable::number_in,
        scan::{Span, id_of},
    },
};

/// The limit on remembered keys, of all partitions. Beyond it, each check reads its records again.
const KEYS_MAX: usize = 250_000;
/// The word for [`Checked::had_value`].
const HAD_VALUE: &str = "value";

/// How far a replay has looked for later records of a key. Its text is like `0:17 3:5 value`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Checked {
    /// Each partition that may hold the key, with the offset up to which it has no later record.
    pub(super) ends: Vec<(u32, u64)>,
    /// The original was still stored, and is no tombstone. Compaction removes such a record only for a later one.
    pub(super) had_value: bool,
}

impl fmt::Display for Checked {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut words = Vec::from_iter(self.ends.iter().map(|(partition, end)| format!("{partition}:{end}")));
        words.extend(self.had_value.then(|| HAD_VALUE.to_owned()));
        f.write_str(&words.join(" "))
    }
}

impl std::str::FromStr for Checked {
    type Err = std::convert::Infallible;

    /// Ignores unknown words.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let end_of = |word: &str| {
            let (partition, end) = word.split_once(':')?;
            Some((partition.parse().ok()?, end.parse().ok()?))
        };
        let ends = text.split(' ').filter_map(end_of).collect();
        Ok(Self { ends, had_value: text.split(' ').any(|word| word == HAD_VALUE) })
    }
}

impl Checked {
    pub(super) fn end_of(&self, partition: u32) -> Option<u64> {
        self.ends.iter().find(|(checked, _)| *checked == partition).map(|(_, end)| *end)
    }
}

/// Checks the records of one receiver or one replay. It remembers what it has read, because replays come in bulk.
#[derive(Debug, Default)]
pub(crate) struct ReplayCheck {
    seen: Mutex<BTreeMap<(TopicId, u32), Seen>>,
    /// Set for a replay, which must not take its own records for later ones.
    skips_replays: bool,
}

/// The last record of each key among a partition's offsets `from..to`.
#[derive(Debug, Default)]
struct Seen {
    from: u64,
    to: u64,
    last: BTreeMap<u128, Last>,
    /// Some offsets held no record, so compaction may have removed one.
    has_gaps: bool,
}

#[derive(Clone, Copy, Debug)]
struct Last {
    offset: u64,
    timestamp_ms: i64,
}

impl ReplayCheck {
    /// How long a record waits whose check has failed.
    pub(crate) const RETRY_DELAY: Duration = Duration::from_secs(5);

    pub(super) fn for_replay() -> Self {
        Self { skips_replays: true, ..Self::default() }
    }

    /// Whether the record is a replay from a compacted topic.
    pub(crate) fn applies_to(record: &ConsumedRecord) -> bool {
        record.is_replay() && record.header(CHECKED_HEADER).is_some()
    }

    /// Whether the record must be dropped, which is logged. Cancel safe.
    pub(crate) fn is_outdated<'a>(
        &'a self,
        cluster: &'a Arc<Cluster>,
        record: &'a ConsumedRecord,
    ) -> BoxFuture<'a, Result<bool, DeadLetterError>> {
        Box::pin(async move {
            if !self.has_later(cluster, record).await? {
                return Ok(false);
            }
            let (replay_topic, partition, _) = record.stored_at();
            let offset = record.offset();
            tracing::warn!(
                replay_topic,
                partition,
                offset,
                "a replayed record is dropped, because it would undo a later record of its key"
            );
            Ok(true)
        })
    }

    async fn has_later(&self, cluster: &Arc<Cluster>, record: &ConsumedRecord) -> Result<bool, DeadLetterError> {
        let Some(checked) = number_in::<Checked>(record, CHECKED_HEADER) else { return Ok(false) };
        let Some(key) = record.key() else { return Ok(false) };
        let topic = record.topic();
        let own = [record.partition()];
        let finding = bounds::find(cluster, topic, Some(&own[..]), SpanEnd::LastStableOffset);
        let (mut spans, described) = Staleness::allow(finding).await?;
        let id = id_of(&described)?;

        // Each growth may have moved the key.
        let counts = growth::partition_counts(cluster, id).await?;
        let mut others = BTreeSet::from_iter(counts.iter().skip(1).map(|count| partition_of_key(key, *count).get()));
        others.remove(&record.partition());
        if !others.is_empty() {
            let others = Vec::from_iter(others);
            let finding = bounds::find(cluster, topic, Some(&others[..]), SpanEnd::LastStableOffset);
            spans.extend(Staleness::allow(finding).await?.0);
        }

        let keys = BTreeSet::from([key_hash(key)]);
        for stored in spans {
            let end = checked.end_of(stored.partition);
            let found = self.read(cluster, (topic, id), stored, end.unwrap_or(0), &keys).await?;
            // A partition that the replay has not read may also hold older records. Only the timestamps can tell.
            if found.last.values().any(|last| end.is_some() || last.timestamp_ms > record.timestamp_ms()) {
                return Ok(true);
            }

            // The later record may be a tombstone that compaction has removed, together with the original.
            let may_be_removed = checked.had_value && found.has_gaps && stored.partition == record.partition();
            if may_be_removed && (stored.from..stored.to).contains(&record.offset()) {
                let original = Span { from: record.offset(), to: record.offset() + 1, ..stored };
                let mut scan = Scan::new(cluster, topic, [original]);
                if scan.next().await?.is_none() {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// The dead letters whose key has got a record in `topic` since their check, and how far the others are checked
    /// now.
    pub(super) async fn overtaken(
        &self,
        cluster: &Arc<Cluster>,
        topic: (&str, TopicId),
        letters: &[DeadLetterRecord],
    ) -> Result<(BTreeSet<Position>, Checked), DeadLetterError> {
        let mut by_partition: BTreeMap<u32, Vec<(Position, u128, u64)>> = BTreeMap::new();
        for letter in letters {
            let Some((checked, key)) = letter.checked.as_ref().zip(letter.original_key()) else { continue };
            for &(partition, end) in &checked.ends {
                by_partition.entry(partition).or_default().push((letter.position(), key_hash(key), end));
            }
        }
        let mut overtaken = BTreeSet::new();
        let mut checked = Checked::default();
        if by_partition.is_empty() {
            return Ok((overtaken, checked));
        }

        let partitions: BTreeSet<u32> = by_partition.keys().copied().collect();
        for stored in settled_spans(cluster, topic.0, partitions).await? {
            let Some(wanted) = by_partition.get(&stored.partition) else { continue };
            let keys = BTreeSet::from_iter(wanted.iter().map(|(_, key, _)| *key));
            let from = wanted.iter().map(|(_, _, end)| *end).min().unwrap_or(0);
            let found = self.read(cluster, topic, stored, from, &keys).await?;
            for (letter, key, end) in wanted {
                let last = found.last.get(key).filter(|last| last.offset >= *end);
                overtaken.extend(last.map(|_| *letter));
            }
            checked.ends.push((stored.partition, stored.to));
        }
        Ok((overtaken, checked))
    }

    /// What the `stored` offsets hold of these keys, from the offset `from` on.
    async fn read(
        &self,
        cluster: &Arc<Cluster>,
        (topic, topic_id): (&str, TopicId),
        stored: Span,
        from: u64,
        keys: &BTreeSet<u128>,
    ) -> Result<Seen, DeadLetterError> {
        // The entry is taken out, so a cancelled check leaves none that is half updated.
        let id = (topic_id, stored.partition);
        let known = self.seen.lock().remove(&id).filter(|seen| (seen.from..=seen.to).contains(&from));
        let mut seen = known.unwrap_or_else(|| Seen { from, to: from, ..Seen::default() });
        let mut last: BTreeMap<u128, Last> = keys.iter().filter_map(|key| Some((*key, *seen.last.get(key)?))).collect();
        last.retain(|_, last| last.offset >= from);

        let unread = Span { from: seen.to.max(stored.from), ..stored };
        let mut scan = Scan::new(cluster, topic, (unread.from < unread.to).then_some(unread));
        let mut records = 0;
        while let Some(record) = scan.next().await? {
            records += 1;
            let is_skipped = self.skips_replays && record.header(REPLAYED_HEADER).is_some();
            let key = record.key().filter(|_| !is_skipped).map(|key| key_hash(key));
            let found = key.map(|key| (key, Last { offset: record.offset(), timestamp_ms: record.timestamp_ms() }));
            last.extend(found.filter(|(key, _)| keys.contains(key)));
            if seen.last.len() < KEYS_MAX {
                seen.last.extend(found);
                seen.to = record.offset().saturating_add(1);
            }
        }
        seen.has_gaps |= records < unread.to.saturating_sub(unread.from);

        let found = Seen { from, to: stored.to, last, has_gaps: seen.has_gaps };
        self.remember(id, seen);
        Ok(found)
    }

    fn remember(&self, id: (TopicId, u32), seen: Seen) {
        let mut all = self.seen.lock();
        let others: usize = all.values().map(|other| other.last.len().max(1)).sum();
        if others + seen.last.len() > KEYS_MAX {
            all.clear();
        }
        all.insert(id, seen);
    }
}
