//! Reads runs of consecutive entries from a journal file and verifies their checksums.
//!
//! All groups write to the same files, so other groups' frames lie between a run's entries. A slot is an entry's
//! location, and its `tag` names the file. A file may be recycled between a plan and its read, so `RunError::Bad` alone
//! does not prove damage.

use std::sync::Arc;

use bytes::Bytes;

use super::file::JournalFile;
use crate::frame::{FileSalt, FrameHeader, HEADER, Kind, decode};
use crate::group::Group;
use crate::group::slots::Slot;
use crate::group::state::GroupState;
use crate::shared::Core;
use crate::vfs::read_vec;

/// Maximum size of one disk read.
pub(crate) const RUN_MAX: u64 = 4 << 20;

/// The most bytes of other frames that may lie between two entries of a run.
const GAP_MAX: u64 = 16 << 10;

/// Consecutive entries in one journal file.
#[derive(Debug)]
pub(crate) struct Run {
    pub(crate) file: Arc<JournalFile>,
    pub(crate) first: u64,
    pub(crate) slots: Vec<Slot>,
}

/// A journal run could not be read.
#[derive(Debug)]
pub(crate) enum RunError {
    /// This entry's frame is missing or damaged.
    Bad(u64),
    Io(std::io::Error),
}

impl Run {
    /// Plans the longest run from `from` whose entries are close together in one file, below `to` and within `bytes`.
    /// Returns `None` if the file has left the ring.
    pub(crate) fn plan(core: &Core, inner: &GroupState, from: u64, to: u64, bytes: u64) -> Option<Run> {
        let first = *inner.slots.get(from)?;
        let file = core.ring.find(first.tag)?;
        let mut slots = vec![first];
        let mut end = first.pos() + first.size();

        for index in from + 1..to.min(inner.slots.end()) {
            let Some(slot) = inner.slots.get(index) else { break };
            let near = slot.tag == first.tag && slot.pos() >= end && slot.pos() - end <= GAP_MAX;
            if !near || slot.pos() + slot.size() - first.pos() > bytes.min(RUN_MAX) {
                break;
            }
            end = slot.pos() + slot.size();
            slots.push(*slot);
        }

        Some(Run { file, first: from, slots })
    }

    /// Reads and verifies the run. Returns the frames before the first bad one, or fails if there are none.
    pub(crate) fn read(&self, group: &Group) -> Result<Vec<(FrameHeader, Bytes)>, RunError> {
        let Some((first, last)) = self.slots.first().zip(self.slots.last()) else { return Ok(Vec::new()) };
        let start = first.pos();
        let end = last.pos() + last.size();
        let bytes = read_vec(&*self.file.file, start, (end - start) as usize).map_err(RunError::Io)?;
        let bytes = Bytes::from(bytes);
        let salt = self.file.salt();

        let mut frames = Vec::with_capacity(self.slots.len());
        for (index, slot) in (self.first..).zip(&self.slots) {
            let at = (slot.pos() - start) as usize;
            let frame = bytes.get(at..).unwrap_or_default();
            let Some(head) = verify_frame(frame, &salt, group, index, slot) else { break };
            let payload_start = at + HEADER;
            frames.push((head, bytes.slice(payload_start..payload_start + slot.len as usize)));
        }

        if frames.is_empty() {
            return Err(RunError::Bad(self.first));
        }
        Ok(frames)
    }
}

/// The header of the frame at the start of `bytes`, if that frame is intact and is the group's entry `index`. `slot`
/// has that entry's offset, term and length.
fn verify_frame(bytes: &[u8], salt: &FileSalt, group: &Group, index: u64, slot: &Slot) -> Option<FrameHeader> {
    let head = decode(bytes, salt, slot.pos())?.head;
    let is_of_group = matches!(head.kind, Kind::Entry | Kind::Relocated) && head.group == group.id;
    let is_expected = is_of_group && head.index == index && head.term == slot.term && head.len == slot.len;
    if !is_expected {
        return None;
    }
    let payload = bytes.get(HEADER..HEADER + slot.len as usize)?;
    (crc32fast::hash(payload) == head.payload_crc).then_some(head)
}
