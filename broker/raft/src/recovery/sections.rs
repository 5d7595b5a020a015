//! The offsets in the entries of a shared group, for messages about a log whose state machine can't be asked.

use std::{collections::BTreeMap, io, ops::Range};

use busbar_machine::partition::{EntryHead, SetHead};
use busbar_proto::PartitionId;
use busbar_storage::{Entry, GroupLog, ReadMode};

use crate::adapter::convert;

/// Bytes per read.
const READ_BYTES: usize = 1 << 20;

/// The offsets of each section with records. Sections that a deposed leader stamped are left out, because they are
/// rejected. Empty for any entry that is not shared.
///
/// A section's `epoch` is the term in which a leader assigned its offsets. If the entry was appended in another term,
/// the state machine stores none of those records. An entry's *head* is the summary before its records.
pub fn offsets_in(entry: &Entry) -> Vec<(PartitionId, Range<u64>)> {
    if !convert::is_normal(entry.kind) {
        return Vec::new();
    }
    let Some(head_bytes) = entry.payload.get(..entry.head_len as usize) else { return Vec::new() };
    let Ok(head) = SetHead::decode(head_bytes) else { return Vec::new() };

    let mut offsets = Vec::new();
    for section in head.sections {
        if let EntryHead::Batches { epoch, batches, .. } = section.head
            && epoch.get() == entry.term
            && let (Some(first), Some(last)) = (batches.first(), batches.last())
        {
            offsets.push((section.partition, first.base_offset.get()..last.next_offset().get()));
        }
    }
    offsets
}

/// The offsets of each partition that has records in `log` from the entry `from` on. Cancel safe.
pub async fn offsets_from(log: &GroupLog, mut from: u64) -> io::Result<BTreeMap<PartitionId, Range<u64>>> {
    let mut found = BTreeMap::new();
    let end = log.state().last.map_or(0, |last| last.index + 1);
    while from < end {
        for entry in log.read(from, end, READ_BYTES, ReadMode::HeadOnly).await.map_err(io::Error::other)? {
            from = entry.index + 1;
            for (partition, offsets) in offsets_in(&entry) {
                found.entry(partition).and_modify(|known: &mut Range<u64>| known.end = offsets.end).or_insert(offsets);
            }
        }
    }
    Ok(found)
}

#[cfg(test)]
pub(crate) mod tests {
    use busbar_machine::partition::BatchSummary;
    use busbar_proto::{Offset, ProducerEpoch, ProducerId, Sequence, Term};
    use bytes::BufMut as _;

    use super::*;

    /// A shared entry of term 3 with one batch for each of these partitions and offsets.
    pub(crate) fn entry(sections: &[(u32, Range<u64>)]) -> Entry {
        let section = |(partition, offsets): &(u32, Range<u64>)| {
            let batch = BatchSummary {
                base_offset: Offset::new(offsets.start),
                record_count: (offsets.end - offsets.start) as u32,
                producer_id: ProducerId::new(7),
                producer_epoch: ProducerEpoch::new(0),
                base_sequence: Sequence::new(0),
                max_timestamp_ms: 50,
                bytes: 90,
                digest_bytes: 0,
                key_bytes: 0,
                resumes: false,
                kind: Default::default(),
            };
            let head = EntryHead::Batches { epoch: Term::new(3), stamped_ms: 60, batches: vec![batch] };
            (PartitionId::new(*partition), head)
        };
        let payload = SetHead::new(8, sections.iter().map(section)).assemble(|_, out| out.put_bytes(1, 90));
        Entry { term: 3, index: 1, kind: 1, mark: 0, time_ms: 50, head_len: payload.head_len, payload: payload.bytes }
    }

    #[test]
    fn only_sections_of_the_entrys_term_have_offsets() {
        let entry = entry(&[(1, 4..6), (5, 0..1)]);
        assert_eq!(offsets_in(&entry), [(PartitionId::new(1), 4..6), (PartitionId::new(5), 0..1)]);
        assert_eq!(offsets_in(&Entry { term: 4, ..entry }), []);
    }
}
