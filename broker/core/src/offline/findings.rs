//! Translates the damage in a stopped node's log into partitions and offsets.
//!
//! A damaged entry can't tell its offsets, so they are derived from the readable entries around it. A shared Raft group
//! holds several partitions, and its entries have a section for each partition that they write to.

use std::ops::Range;

use busbar_machine::partition::SetHead;
use busbar_proto::PartitionId;
use busbar_storage::{Corruption, Entry, InspectedLog};

use super::Owner;
use crate::{
    controller::replicas::offset_range::{NEIGHBOURS_MAX, Offsets, SharedOffsets},
    raft::recovery::sections::offsets_in,
};

/// One damaged place in a data directory.
#[derive(Clone, Debug)]
pub struct Finding {
    /// The group that a log belongs to.
    pub owner: Owner,
    /// The unreadable entries; empty if no data is lost.
    pub entries: Range<u64>,
    /// The offsets of their records, for each partition that may have some. Never empty: if no partition can be named,
    /// one element has none.
    pub offsets: Vec<(Option<u32>, Offsets)>,
    /// File and position.
    pub place: String,
}

impl Finding {
    pub(super) fn new(owner: Owner, log: &InspectedLog, Corruption { entries, location, .. }: Corruption) -> Self {
        let before = entries.start.checked_sub(1).and_then(|index| peek(log, index));
        let after = peek(log, entries.end);

        // Without a catalog, only the entries show that a group is shared.
        let has_sections = |entry: &Entry| SetHead::decode(&entry.payload[..entry.head_len as usize]).is_ok();
        let is_shared = owner.partitions.len() > 1 || before.iter().chain(&after).any(has_sections);

        let mut offsets = Vec::new();
        if !is_shared {
            offsets.push((owner.sole_partition(), Offsets::between(before.as_ref(), after.as_ref())));
        } else if !entries.is_empty() {
            offsets = shared_offsets(&owner, log, &entries);
        }
        if offsets.is_empty() {
            offsets.push((None, Offsets::default()));
        }
        Self { owner, entries, offsets, place: location }
    }
}

fn peek(log: &InspectedLog, index: u64) -> Option<Entry> {
    log.read(index, index + 1, 1).ok()?.pop().filter(|entry| entry.head_len as usize <= entry.payload.len())
}

/// Searches backwards and forwards from the damaged `entries` for each partition's nearest offsets. A search ends early
/// only if the group's partitions are known. Otherwise any further entry may reveal another partition.
fn shared_offsets(owner: &Owner, log: &InspectedLog, entries: &Range<u64>) -> Vec<(Option<u32>, Offsets)> {
    let mut found = SharedOffsets::new(owner.partitions.iter().copied().map(PartitionId::new));
    let state = log.state();
    let knows_partitions = !owner.partitions.is_empty();

    for index in (state.first.unwrap_or(0)..entries.start).rev().take(NEIGHBOURS_MAX) {
        let Some(entry) = peek(log, index) else { continue };
        let lacks_start = found.note_before(offsets_in(&entry));
        if knows_partitions && !lacks_start {
            break;
        }
    }

    let log_end = state.last.map_or(0, |last| last.index + 1);
    for index in (entries.end..log_end).take(NEIGHBOURS_MAX) {
        let Some(entry) = peek(log, index) else { continue };
        let lacks_end = found.note_after(offsets_in(&entry));
        if knows_partitions && !lacks_end {
            break;
        }
    }

    found.affected().map(|(partition, offsets)| (Some(partition.get()), offsets)).collect()
}
