//! The fingerprint of an entry. A replica that has forgotten its vote can let two leaders have the same term, and then
//! a term and an index no longer identify an entry.
//!
//! A fingerprint covers the entry's time and head, which has the leader's clock and the producers' sequences. It is
//! the same on all replicas, whatever compaction or retention has removed. Blank and membership entries have none.

use std::time::Duration;

use busbar_machine::partition::{EntryHead, Section, SetHead};
use busbar_storage::{Entry, GroupLog, Position, ReadMode};
use bytes::Bytes;

use crate::adapter::convert;

/// How many entries without a fingerprint a search skips. Each election adds one.
pub(super) const LOOKBACK_ENTRIES: u64 = 32;
/// How long the read of a fingerprint may take. A damaged entry can take longer, and replication then continues without
/// the fingerprint.
const READ_TIMEOUT: Duration = Duration::from_secs(1);

/// The fingerprint of the entry with this time, and with a head of `head_len` bytes at the start of `payload`.
pub(super) fn compute(time_ms: i64, head_len: u32, payload: &[u8]) -> u32 {
    let head = payload.get(..head_len as usize).unwrap_or(payload);
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&time_ms.to_le_bytes());
    hasher.update(with_placeholders(head).as_deref().unwrap_or(head));
    hasher.finalize()
}

/// The head that an entry has once all its batches are removed; `None` if it can't have batches.
fn with_placeholders(head: &[u8]) -> Option<Bytes> {
    if let Ok(SetHead { set_size, sections }) = SetHead::decode(head) {
        return Some(SetHead { set_size, sections: sections.iter().map(Section::removed).collect() }.encode());
    }
    let EntryHead::Batches { epoch, stamped_ms, batches } = EntryHead::decode(head).ok()? else { return None };
    let batches = batches.into_iter().map(|batch| batch.compacted()).collect();
    Some(EntryHead::Batches { epoch, stamped_ms, batches }.encode())
}

pub(super) fn of(entry: &Entry) -> Option<u32> {
    convert::is_normal(entry.kind).then(|| compute(entry.time_ms, entry.head_len, &entry.payload))
}

/// The head of one entry. `None` if it is not in the log or can't be read now. Cancel safe.
pub(super) async fn read_head(log: &GroupLog, index: u64) -> Option<Entry> {
    let read = log.read(index, index.checked_add(1)?, 0, ReadMode::HeadOnly);
    tokio::time::timeout(READ_TIMEOUT, read).await.ok()?.ok()?.pop()
}

/// The last entry up to `index` that has a fingerprint, and that fingerprint. Cancel safe.
pub(crate) async fn last_to(log: &GroupLog, index: u64) -> Option<(Position, u32)> {
    for index in (index.saturating_sub(LOOKBACK_ENTRIES)..=index).rev() {
        let entry = read_head(log, index).await?;
        if let Some(fingerprint) = of(&entry) {
            return Some((entry.position(), fingerprint));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use busbar_machine::partition::BatchSummary;
    use busbar_proto::{Offset, ProducerEpoch, ProducerId, Sequence, Term};

    use super::*;
    use crate::recovery::sections::tests::entry;

    #[test]
    fn compaction_keeps_the_fingerprint_and_another_batch_changes_it() {
        let batch = BatchSummary {
            base_offset: Offset::new(4),
            record_count: 2,
            producer_id: ProducerId::new(7),
            producer_epoch: ProducerEpoch::new(0),
            base_sequence: Sequence::new(0),
            max_timestamp_ms: 50,
            bytes: 90,
            digest_bytes: 8,
            key_bytes: 20,
            resumes: false,
            kind: Default::default(),
        };
        let of = |stamped_ms, batch| {
            let head = EntryHead::Batches { epoch: Term::new(3), stamped_ms, batches: vec![batch] }.encode();
            compute(50, head.len() as u32, &head)
        };
        assert_eq!(of(60, batch), of(60, batch.compacted()));
        assert_ne!(of(60, batch), of(61, batch));
        assert_ne!(of(60, batch), of(60, BatchSummary { producer_id: ProducerId::new(8), ..batch }));
    }

    #[test]
    fn removing_a_section_keeps_the_fingerprint_and_another_partition_changes_it() {
        let whole = entry(&[(1, 4..6), (5, 0..1)]);
        let (head, body) = whole.payload.split_at(whole.head_len as usize);
        for removed in [&[1][..], &[5], &[1, 5]] {
            let is_removed = |section: &Section| removed.contains(&section.partition.get());
            let rest = SetHead::decode(head).unwrap().without(body, is_removed).unwrap();
            assert_eq!(of(&Entry { head_len: rest.head_len, payload: rest.bytes, ..whole.clone() }), of(&whole));
        }
        assert_ne!(of(&entry(&[(1, 4..6), (6, 0..1)])), of(&whole));
        assert_ne!(of(&entry(&[(1, 4..6), (5, 0..2)])), of(&whole));
    }
}
