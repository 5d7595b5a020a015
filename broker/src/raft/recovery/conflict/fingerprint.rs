//! The fingerprint of an entry. A replica that has forgotten its vote can let two leaders have the same term, and then
//! a term and an index no longer identify an entry.
//!
//! A fingerprint covers the entry's time and head, which has the leader's clock and the producers' sequences. It is
//! the same on all replicas, whatever compaction has removed. Blank and membership entries have none.

use std::time::Duration;

use busbar_machine::partition::EntryHead;
use busbar_storage::{Entry, GroupLog, Position, ReadMode};

use crate::raft::adapter::convert;

/// How many entries without a fingerprint a search skips. Each election adds one.
pub(super) const LOOKBACK_ENTRIES: u64 = 32;
/// Replication goes on without a fingerprint that takes longer to read, as that of a damaged entry can.
const READ_TIMEOUT: Duration = Duration::from_secs(1);

/// The fingerprint of the entry with this time, and with a head of `head_len` bytes at the start of `payload`.
pub(super) fn compute(time_ms: i64, head_len: u32, payload: &[u8]) -> u32 {
    let head = payload.get(..head_len as usize).unwrap_or(payload);
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&time_ms.to_le_bytes());
    match EntryHead::decode(head) {
        Ok(EntryHead::Batches { epoch, stamped_ms, batches }) => {
            let batches = batches.into_iter().map(|batch| batch.compacted()).collect();
            hasher.update(&EntryHead::Batches { epoch, stamped_ms, batches }.encode());
        }
        _ => hasher.update(head),
    }
    hasher.finalize()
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
        };
        let of = |stamped_ms, batch| {
            let head = EntryHead::Batches { epoch: Term::new(3), stamped_ms, batches: vec![batch] }.encode();
            compute(50, head.len() as u32, &head)
        };
        assert_eq!(of(60, batch), of(60, batch.compacted()));
        assert_ne!(of(60, batch), of(61, batch));
        assert_ne!(of(60, batch), of(60, BatchSummary { producer_id: ProducerId::new(8), ..batch }));
    }
}
