//! Describes what a log entry holds for each partition, without the records.

use busbar_machine::partition::SetHead;
use busbar_storage::Entry;

use super::Owner;
use crate::raft::adapter::convert;

/// A whole entry, or one section of an entry of a shared group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Part {
    /// The partition; `None` if it is unknown, or if the entry belongs to a whole shared group.
    pub partition: Option<u32>,
    /// The offset after its last record. A shared group has it only for sections with records.
    pub next_offset: Option<u64>,
    /// The size of the entry, or of the section in the entry's body.
    pub bytes: usize,
}

/// The parts of an entry in the log of `owner`.
pub fn parts_of(owner: &Owner, entry: &Entry) -> Vec<Part> {
    let head = entry.payload.get(..entry.head_len as usize).filter(|_| convert::is_normal(entry.kind));
    let Some(head) = head.and_then(|head| SetHead::decode(head).ok()) else {
        let next_offset = (owner.partitions.len() <= 1).then_some(entry.mark);
        return vec![Part { partition: owner.sole_partition(), next_offset, bytes: entry.payload.len() }];
    };

    let sections = head.ranges().map(|(section, range)| Part {
        partition: Some(section.partition.get()),
        next_offset: section.head.end_offset().map(|offset| offset.get()),
        bytes: range.len(),
    });
    sections.collect()
}
