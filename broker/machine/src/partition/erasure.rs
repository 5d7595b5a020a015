//! Removes the [`Unwanted`] records from a batch or an entry that also has retained records.
//!
//! As in compaction, a batch is thinned or becomes a placeholder, and keeps its summary. So offsets, the producer table
//! and the entry's fingerprint stay the same.
//!
//! Purging the log removes only whole entries, so deleted records would otherwise stay in storage. Fewer records can
//! compress to more bytes, so callers pass `spare_bytes`: how far the entry may grow within its size limit.
//!
//! Invariants:
//! - Only the log start removes a transaction's marker, because readers need it for the records that stay.
//! - Keys are read from the records. A digest comes from a producer, and may misstate them.

use busbar_proto::{Offset, batch::BatchHeader, compaction::KeyHash, limits};
use bytes::Bytes;

pub use super::unwanted::{KeyTag, PartitionRule, Rule, Salt, Unwanted};
use super::{
    entry::{BatchSummary, EntryHead},
    keyed::KeyedEntry,
    records::{OpenBatch, OpenError, RawRecord},
};

/// Why unwanted records have to stay in a batch.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ErasureError {
    /// The producer has stored malformed records.
    #[error("the batch can't be decoded: {0}")]
    Undecodable(#[from] OpenError),
    /// Fewer records can compress to more bytes.
    #[error("the rest of the batch can't be compressed within the size limit")]
    TooLarge,
    /// The entry's body has another length than its head declares.
    #[error("the entry does not match its summary")]
    MalformedEntry,
}

/// The result of [`erase_in_batch`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Thinned {
    /// The rest of the batch; empty if no record is left.
    pub batch: Bytes,
    /// The number of removed records.
    pub removed: u32,
}

/// The result of [`erase_in_entry`].
#[derive(Debug, Default)]
pub struct ErasedEntry {
    /// The new head and body; `None` if nothing was removed.
    pub replacement: Option<(EntryHead, Bytes)>,
    /// Set if unwanted records may remain.
    pub error: Option<ErasureError>,
    /// The number of removed records.
    pub removed: u64,
    /// The half-open ranges of the batches that have to stay whole.
    pub stuck: Vec<(Offset, Offset)>,
}

/// Whether a batch may still hold unwanted records. Only opening the batch shows whether it does.
pub fn may_have_deleted(summary: &BatchSummary, unwanted: &Unwanted) -> bool {
    if summary.is_compacted() {
        false
    } else if summary.is_marker() {
        summary.base_offset < unwanted.log_start
    } else {
        unwanted.may_touch(summary.base_offset..summary.next_offset())
    }
}

/// The batch without its unwanted records; `None` if it has none. The batch may grow by `spare_bytes`. One whose offsets
/// are all unwanted goes without being decoded.
///
/// # Errors
/// The batch has to stay whole.
pub fn erase_in_batch(
    summary: &BatchSummary,
    batch: &[u8],
    unwanted: &Unwanted,
    spare_bytes: usize,
) -> Result<Option<Thinned>, ErasureError> {
    if !may_have_deleted(summary, unwanted) {
        return Ok(None);
    }
    if unwanted.covers(summary.base_offset..summary.next_offset()) {
        // The summary also counts the records that compaction has removed.
        let removed = BatchHeader::parse(batch).map_or(summary.record_count, |header| header.record_count);
        return Ok(Some(Thinned { batch: Bytes::new(), removed }));
    }

    let open = OpenBatch::new(Bytes::copy_from_slice(batch), limits::RECORDS_BYTES_MAX)?;
    let is_unwanted = |record: &RawRecord<'_>| unwanted.has(record.offset, record.key.map(KeyHash::of));
    let gone: Vec<Offset> = open.records().filter(is_unwanted).map(|record| record.offset).collect();
    let removed = gone.len() as u32;
    if removed == 0 {
        return Ok(None);
    }
    if removed == open.header().record_count {
        return Ok(Some(Thinned { batch: Bytes::new(), removed }));
    }

    let thinned = open.thinned(|record| gone.binary_search(&record.offset).is_err());
    let fitting = thinned.filter(|thinned| thinned.len() <= batch.len().saturating_add(spare_bytes));
    fitting.map(|batch| Some(Thinned { batch, removed })).ok_or(ErasureError::TooLarge)
}

/// Removes the unwanted records from one partition's part of an entry. Any growth is taken from `spare_bytes`.
pub fn erase_in_entry(head: &EntryHead, body: &[u8], unwanted: &Unwanted, spare_bytes: &mut usize) -> ErasedEntry {
    let mut erased = ErasedEntry::default();
    let &EntryHead::Batches { epoch, stamped_ms, ref batches } = head else { return erased };
    let offsets_of = |batch: &BatchSummary| (batch.base_offset, batch.next_offset());
    let Some(entry) = KeyedEntry::new(batches, body) else {
        let stuck = batches.iter().filter(|batch| may_have_deleted(batch, unwanted)).map(offsets_of).collect();
        return ErasedEntry { error: Some(ErasureError::MalformedEntry), stuck, ..erased };
    };

    let mut replacements = Vec::with_capacity(batches.len());
    for batch in entry.batches() {
        match erase_in_batch(&batch.summary, batch.bytes, unwanted, *spare_bytes) {
            Ok(None) => replacements.push(None),
            Ok(Some(thinned)) => {
                *spare_bytes -= thinned.batch.len().saturating_sub(batch.bytes.len());
                erased.removed += u64::from(thinned.removed);
                replacements.push(Some(thinned.batch));
            }
            // A batch that has to stay whole must not keep the unwanted records of the others.
            Err(cause) => {
                erased.error = Some(cause);
                erased.stuck.push(offsets_of(&batch.summary));
                replacements.push(None);
            }
        }
    }

    let replaced = entry.replaced(&replacements);
    erased.replacement = replaced.map(|(batches, body)| (EntryHead::Batches { epoch, stamped_ms, batches }, body));
    erased
}

#[cfg(test)]
mod tests {
    use busbar_proto::{
        Term,
        batch::{self, BatchBuilder, BatchOptions, Compression, NO_HEADERS, ProducerState},
    };

    use super::*;

    /// An entry with the offsets 0 to 5, in two compressed batches.
    fn entry() -> (EntryHead, Vec<u8>) {
        let mut batches = Vec::new();
        let mut body = Vec::new();
        for base_offset in [0, 3].map(Offset::new) {
            let mut builder = BatchBuilder::new(BatchOptions { compression: Compression::Zstd, max_bytes: 1 << 20 });
            for _ in 0..3 {
                builder.push(1, None, Some(&[7; 500]), NO_HEADERS).unwrap();
            }
            let mut bytes = builder.build(ProducerState::NONE).to_vec();
            batch::stamp(&mut bytes, base_offset, 1);

            batches.push(BatchSummary::of(&batch::verify_stored(&bytes).unwrap(), base_offset));
            body.extend(bytes);
        }
        (EntryHead::Batches { epoch: Term::new(1), stamped_ms: 0, batches }, body)
    }

    fn stored_offsets(body: Bytes) -> Vec<u64> {
        let records = batch::split(body).flat_map(|found| batch::records(found.unwrap().1).unwrap());
        records.map(|record| record.unwrap().offset.get()).collect()
    }

    #[test]
    fn exactly_the_deleted_records_are_removed_and_only_once() {
        let (head, body) = entry();
        for start in 1..=6 {
            let erased = erase_in_entry(&head, &body, &Unwanted::below(Offset::new(start)), &mut 1_000);
            assert_eq!(erased.error, None);

            let (new_head, new_body) = erased.replacement.unwrap();
            assert_eq!(new_head.end_offset(), head.end_offset());
            assert_eq!(stored_offsets(new_body.clone()), (start..6).collect::<Vec<_>>());

            let again = erase_in_entry(&new_head, &new_body, &Unwanted::below(Offset::new(start)), &mut 1_000);
            assert_eq!(again.error, None);
            assert_eq!(again.replacement, None);
        }
    }

    #[test]
    fn an_undecodable_batch_is_reported_and_keeps_no_earlier_batch() {
        let (head, mut body) = entry();
        *body.last_mut().unwrap() ^= 1;

        let erased = erase_in_entry(&head, &body, &Unwanted::below(Offset::new(4)), &mut 1_000);
        assert!(matches!(erased.error, Some(ErasureError::Undecodable(_))), "{erased:?}");
        assert_eq!(erased.replacement.unwrap().1, body[body.len() / 2..]);
    }
}
