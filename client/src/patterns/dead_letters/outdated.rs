//! Finds the replayed records whose key has got a later record while they waited in the replay topic.
//!
//! A replay looks for later records up to some offset of a compacted topic, and writes that offset into the replayed
//! record. The receiver reads on from there.
//!
//! Invariant: the receiver checks each delivery while it holds the lease. Under key order, no other record of the key
//! is delivered meanwhile, so a record that the check does not see is handled after the replayed one.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use busbar_proto::TopicId;
use futures::future::BoxFuture;
use parking_lot::Mutex;

use super::{DeadLetterError, candidate::key_hash, reader::Scan, record::CHECKED_HEADER};
use crate::{
    cluster::{Cluster, staleness::Staleness},
    consumer::{
        ConsumedRecord,
        bounds::{self, SpanEnd},
    },
    error::ClientError,
    patterns::{
        resumable::number_in,
        scan::{Span, id_of},
    },
};

/// The limit on remembered keys, of all partitions. Beyond it, each check reads its records again.
const KEYS_MAX: usize = 250_000;

/// Checks the replayed records of one receiver. It remembers what it has read, because replays come in bulk.
#[derive(Debug, Default)]
pub(crate) struct ReplayCheck(Mutex<BTreeMap<(TopicId, u32), Seen>>);

/// The last offset of each key among a partition's offsets `from..to`.
#[derive(Debug)]
struct Seen {
    from: u64,
    to: u64,
    last: BTreeMap<u128, u64>,
}

impl ReplayCheck {
    /// How long a record waits whose check has failed.
    pub(crate) const RETRY_DELAY: Duration = Duration::from_secs(5);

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
            let Some(later) = self.later_offset(cluster, record).await? else { return Ok(false) };
            let (replay_topic, partition, _) = record.stored_at();
            let offset = record.offset();
            tracing::warn!(
                replay_topic,
                partition,
                offset,
                later,
                "a replayed record is dropped, because it would undo a later record of its key"
            );
            Ok(true)
        })
    }

    async fn later_offset(
        &self,
        cluster: &Arc<Cluster>,
        record: &ConsumedRecord,
    ) -> Result<Option<u64>, DeadLetterError> {
        let Some(checked_end) = number_in::<u64>(record, CHECKED_HEADER) else { return Ok(None) };
        let Some(key) = record.key().map(|key| key_hash(key)) else { return Ok(None) };

        let chosen = [record.partition()];
        let finding = bounds::find(cluster, record.topic(), Some(&chosen[..]), SpanEnd::LastStableOffset);
        let (spans, described) = Staleness::allow(finding).await?;
        let no_offsets = || ClientError::Protocol("the description of a topic lacks a partition".to_owned());
        let stored = spans.first().copied().ok_or_else(no_offsets)?;
        let id = (id_of(&described)?, stored.partition);

        // The entry is taken out, so a cancelled check leaves none that is half updated.
        let known = self.0.lock().remove(&id).filter(|seen| (seen.from..=seen.to).contains(&checked_end));
        let mut seen = known.unwrap_or_else(|| Seen { from: checked_end, to: checked_end, last: BTreeMap::new() });
        let mut later = seen.last.get(&key).copied().filter(|offset| *offset >= checked_end);

        let unread = Span { from: seen.to.max(stored.from), ..stored };
        let mut scan = Scan::new(cluster, record.topic(), (unread.from < unread.to).then_some(unread));
        while let Some(found) = scan.next().await? {
            let Some(found_key) = found.key().map(|key| key_hash(key)) else { continue };
            if found_key == key {
                later = Some(found.offset());
            }
            if seen.last.len() < KEYS_MAX {
                seen.last.insert(found_key, found.offset());
                seen.to = found.offset().saturating_add(1);
            }
        }

        self.remember(id, seen);
        Ok(later)
    }

    fn remember(&self, id: (TopicId, u32), seen: Seen) {
        let mut all = self.0.lock();
        let others: usize = all.values().map(|other| other.last.len().max(1)).sum();
        if others + seen.last.len() > KEYS_MAX {
            all.clear();
        }
        all.insert(id, seen);
    }
}
