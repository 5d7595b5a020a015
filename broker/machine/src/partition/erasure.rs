//! Removes the records below a log start from a batch or an entry that also has retained records.
//!
//! As in compaction, a batch is thinned or becomes a placeholder, and keeps its summary. So offsets, the producer table
//! and the entry's fingerprint stay the same.
//!
//! Purging the log removes only whole entries, so deleted records would otherwise stay in storage. Fewer records can
//! compress to more bytes, so callers pass `spare_bytes`: how far the entry may grow within its size limit.

use busbar_proto::{Offset, limits};
use bytes::Bytes;

use super::{
    entry::{BatchSummary, EntryHead},
    keyed::KeyedEntry,
    records::{OpenBatch, OpenError},
};

/// Why deleted records have to stay in a batch.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ErasureError {
    /// The producer has stored malformed records.
    #[error("the batch at the log start can't be decoded: {0}")]
    Undecodable(#[from] OpenError),
    /// Fewer records can compress to more bytes.
    #[error("the rest of the batch at the log start can't be compressed within the size limit")]
    TooLarge,
    /// The entry's body has another length than its head declares.
    #[error("the entry at the log start does not match its summary")]
    MalformedEntry,
}

/// The result of [`erase_in_entry`].
#[derive(Debug, Default)]
pub struct ErasedEntry {
    /// The new head and body; `None` if nothing was removed.
    pub replacement: Option<(EntryHead, Bytes)>,
    /// Set if deleted records remain.
    pub error: Option<ErasureError>,
}

/// Whether a batch may still hold records below `log_start`. Only opening the batch shows whether it is thinned already.
pub fn may_have_deleted(summary: &BatchSummary, log_start: Offset) -> bool {
    summary.base_offset < log_start && !summary.is_compacted()
}

/// The batch without the records below `log_start`: empty if no record is left, and `None` if none is removed. The batch
/// may grow by `spare_bytes`.
///
/// # Errors
/// The batch has to stay whole.
pub fn erase_in_batch(
    summary: &BatchSummary,
    batch: &[u8],
    log_start: Offset,
    spare_bytes: usize,
) -> Result<Option<Bytes>, ErasureError> {
    if !may_have_deleted(summary, log_start) {
        return Ok(None);
    }
    if summary.next_offset() <= log_start {
        return Ok(Some(Bytes::new()));
    }

    let open = OpenBatch::new(Bytes::copy_from_slice(batch), limits::RECORDS_BYTES_MAX)?;
    if open.records().next().is_none_or(|first| first.offset >= log_start) {
        return Ok(None);
    }
    // Compaction may have removed all later records.
    if open.records_from(log_start).next().is_none() {
        return Ok(Some(Bytes::new()));
    }

    let thinned = open.thinned_to(open.records_from(log_start));
    let fitting = thinned.filter(|thinned| thinned.len() <= batch.len() + spare_bytes);
    fitting.map(Some).ok_or(ErasureError::TooLarge)
}

/// Removes the records below `log_start` from one partition's part of an entry. Any growth is taken from `spare_bytes`.
pub fn erase_in_entry(head: &EntryHead, body: &[u8], log_start: Offset, spare_bytes: &mut usize) -> ErasedEntry {
    let &EntryHead::Batches { epoch, stamped_ms, ref batches } = head else { return ErasedEntry::default() };
    let Some(entry) = KeyedEntry::new(batches, body) else {
        return ErasedEntry { replacement: None, error: Some(ErasureError::MalformedEntry) };
    };

    let mut error = None;
    let mut replacements = Vec::with_capacity(batches.len());
    for batch in entry.batches() {
        match erase_in_batch(&batch.summary, batch.bytes, log_start, *spare_bytes) {
            Ok(new) => {
                *spare_bytes -= new.as_ref().map_or(0, |new| new.len().saturating_sub(batch.bytes.len()));
                replacements.push(new);
            }
            // A batch that has to stay whole must not keep the deleted batches before it.
            Err(cause) => {
                error = Some(cause);
                replacements.push(None);
            }
        }
    }

    let replaced = entry.replaced(&replacements);
    let replacement = replaced.map(|(batches, body)| (EntryHead::Batches { epoch, stamped_ms, batches }, body));
    ErasedEntry { replacement, error }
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
            let erased = erase_in_entry(&head, &body, Offset::new(start), &mut 1_000);
            assert_eq!(erased.error, None);

            let (new_head, new_body) = erased.replacement.unwrap();
            assert_eq!(new_head.end_offset(), head.end_offset());
            assert_eq!(stored_offsets(new_body.clone()), (start..6).collect::<Vec<_>>());

            let again = erase_in_entry(&new_head, &new_body, Offset::new(start), &mut 1_000);
            assert_eq!(again.error, None);
            assert_eq!(again.replacement, None);
        }
    }

    #[test]
    fn an_undecodable_batch_is_reported_and_keeps_no_earlier_batch() {
        let (head, mut body) = entry();
        *body.last_mut().unwrap() ^= 1;

        let erased = erase_in_entry(&head, &body, Offset::new(4), &mut 1_000);
        assert!(matches!(erased.error, Some(ErasureError::Undecodable(_))), "{erased:?}");
        assert_eq!(erased.replacement.unwrap().1, body[body.len() / 2..]);
    }
}
