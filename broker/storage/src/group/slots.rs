//! The index of one group's entries in the journal: for each entry, its file and offset.
//!
//! All groups share the journal, and each use of a journal file has the next generation number. An entry is lost if
//! recovery knows that the log had the entry, but finds it in no file. Such an entry keeps a slot until another replica
//! supplies a copy. A mark is a number from the caller that never decreases along the log.

use std::collections::VecDeque;

use crate::frame::size_of;

/// The location of an entry in the journal, or a marker that the entry is lost. Costs 40 bytes per entry in the
/// journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Slot {
    pub(crate) term: u64,
    pub(crate) mark: u64,
    pub(crate) time_ms: i64,
    /// Low half of the file's generation; 0 for a lost entry.
    pub(crate) tag: u32,
    /// Position of the frame, in units of 8 bytes.
    pos8: u32,
    pub(crate) len: u32,
}

impl Slot {
    pub(crate) fn new(generation: u64, pos: u64, entry: (u64, u64, i64), len: u32) -> Slot {
        let (term, mark, time_ms) = entry;
        Slot { term, mark, time_ms, tag: generation as u32, pos8: (pos / 8) as u32, len }
    }

    /// The slot of an entry that is in no file. `mark` is an upper bound. The entry may have any time, so it matches
    /// every search by time, also after it has moved to a segment.
    pub(crate) fn lost(term: u64, mark: u64) -> Slot {
        Slot::new(0, 0, (term, mark, i64::MAX), 0)
    }

    /// Whether the entry is in no file.
    pub(crate) fn is_lost(&self) -> bool {
        self.tag == 0
    }

    /// Position of the frame in its file.
    pub(crate) fn pos(&self) -> u64 {
        u64::from(self.pos8) * 8
    }

    /// Bytes of the frame.
    pub(crate) fn size(&self) -> u64 {
        size_of(self.len as usize)
    }
}

/// The slots of the contiguous entries that live in the journal.
#[derive(Debug, Default)]
pub(crate) struct Slots {
    /// The index of the first slot. Earlier entries have moved to the group's segment files, or are purged.
    pub(crate) base: u64,
    run: VecDeque<Slot>,
    bytes: u64,
}

impl Slots {
    pub(crate) fn from_run(base: u64, run: VecDeque<Slot>) -> Slots {
        let bytes = run.iter().map(Slot::size).sum();
        Slots { base, run, bytes }
    }

    pub(crate) fn end(&self) -> u64 {
        self.base + self.run.len() as u64
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn get(&self, index: u64) -> Option<&Slot> {
        self.run.get(usize::try_from(index.checked_sub(self.base)?).ok()?)
    }

    pub(super) fn get_mut(&mut self, index: u64) -> Option<&mut Slot> {
        self.run.get_mut(usize::try_from(index.checked_sub(self.base)?).ok()?)
    }

    /// Points entry `index` from the file `from` to `slot`. Returns false if the entry was truncated or replaced
    /// meanwhile.
    ///
    /// An entry is written to the journal again when its file is about to be recycled, or when a repair has fetched a
    /// copy. `from` is the old slot's `tag`.
    pub(crate) fn moved(&mut self, index: u64, from: u32, slot: Slot) -> bool {
        let Some(here) = self.get_mut(index).filter(|here| here.tag == from && here.term == slot.term) else {
            return false;
        };
        let before = std::mem::replace(here, slot).size();
        self.bytes = self.bytes - before + slot.size(); // another replica's copy may differ in length
        true
    }

    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = (u64, &Slot)> + ExactSizeIterator {
        let base = self.base;
        self.run.iter().enumerate().map(move |(i, slot)| (base + i as u64, slot))
    }

    pub(super) fn push(&mut self, slot: Slot) {
        self.bytes += slot.size();
        self.run.push_back(slot);
    }

    /// Keeps indexes below `end`.
    pub(super) fn truncate_to(&mut self, end: u64) {
        while self.end() > end.max(self.base) {
            self.bytes -= self.run.pop_back().map_or(0, |slot| slot.size());
        }
    }

    /// Keeps indexes from `base` on. If none remain, the run restarts at `base`.
    pub(super) fn drop_below(&mut self, base: u64) {
        while self.base < base {
            match self.run.pop_front() {
                Some(slot) => {
                    self.bytes -= slot.size();
                    self.base += 1;
                }
                None => self.base = base,
            }
        }

        if self.run.capacity() > 1024 && self.run.capacity() / 4 > self.run.len() {
            self.run.shrink_to(self.run.len() * 2);
        }
    }

    /// First index whose mark is above `mark`.
    pub(crate) fn find_mark(&self, mark: u64) -> Option<u64> {
        let at = self.run.partition_point(|slot| slot.mark <= mark);
        (at < self.run.len()).then(|| self.base + at as u64)
    }

    /// First index from `from` on whose time is at least `time_ms`.
    pub(crate) fn find_time(&self, from: u64, time_ms: i64) -> Option<u64> {
        let skip = usize::try_from(from.saturating_sub(self.base)).ok()?;
        self.iter().skip(skip).find(|(_, slot)| slot.time_ms >= time_ms).map(|(index, _)| index)
    }
}
