//! A segment's position file: where each entry's frame starts, so that a part of one entry can be read without its
//! neighbours. Only the logs that ask for it have one ([`crate::GroupLog::index_every_entry`]).
//!
//! ```text
//!  <segment>.positions: for each entry from the segment's first, a u32: its frame's offset / 8, or 0 if unknown
//! ```
//! The file is read on demand, in blocks. It has no checksum, because callers verify the parts that they read.
//! It is synced only when its segment is sealed: an entry without a position is found through the sparse index.

use std::collections::BTreeSet;
use std::io::{self, IoSlice};
use std::ops::Range;
use std::sync::Arc;

use parking_lot::Mutex;

use super::file::Segment;
use crate::frame::ALIGN;
use crate::shared::Core;
use crate::vfs::ranges::read_ranges;
use crate::vfs::{Open, Vfs, VfsFile, overwrite};

/// The extension of a position file.
pub(crate) const EXTENSION: &str = "positions";
/// Bytes for each entry.
const WIDTH: u64 = 4;
/// The entries in one block of the disk.
const BLOCK_ENTRIES: u64 = 4096 / WIDTH;

/// The positions of consecutive entries, encoded.
#[derive(Debug, Default)]
pub(crate) struct Positions(Vec<u8>);

impl Positions {
    /// Adds the next entry, whose frame starts at `pos`.
    pub(crate) fn push(&mut self, pos: u64) {
        self.0.extend(u32::try_from(pos / ALIGN as u64).unwrap_or(0).to_le_bytes());
    }

    /// Writes them for the entries from index `from`. The caller may sync the returned file.
    pub(crate) fn write(&self, vfs: &dyn Vfs, segment: &Segment, from: u64) -> io::Result<Arc<dyn VfsFile>> {
        let path = segment.positions_path();
        let file = match vfs.open(&path, Open::Existing) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => vfs.open(&path, Open::Fresh)?,
            opened => opened?,
        };
        overwrite(&*file, &[IoSlice::new(&self.0)], place(segment, from).start, false)?;
        Ok(file)
    }
}

/// The bytes of the file that belong to entry `index`.
fn place(segment: &Segment, index: u64) -> Range<u64> {
    let start = (index - segment.first).saturating_mul(WIDTH);
    start..start.saturating_add(WIDTH)
}

/// Part of a position file.
#[derive(Debug, Default)]
struct Block {
    /// The index of its first entry.
    first: u64,
    bytes: Vec<u8>,
}

impl Block {
    fn position(&self, index: u64) -> Option<u64> {
        let at = usize::try_from(index.checked_sub(self.first)?).ok()?;
        let (words, _) = self.bytes.as_chunks::<{ WIDTH as usize }>();
        let pos = u64::from(u32::from_le_bytes(*words.get(at)?)) * ALIGN as u64;
        (pos > 0).then_some(pos)
    }
}

/// Reads an open segment's positions. It keeps the last block, which saves most reads four system calls.
#[derive(Debug, Default)]
pub(crate) struct PositionReader {
    recent: Mutex<Block>,
}

impl PositionReader {
    /// The frame offset of each of these entries, where it is known. `last` is the segment's last entry.
    pub(crate) fn read(&self, core: &Core, segment: &Segment, last: u64, indexes: &[u64]) -> Vec<Option<u64>> {
        let recent = self.recent.lock();
        let known: Vec<Option<u64>> = indexes.iter().map(|index| recent.position(*index)).collect();
        drop(recent);
        if known.iter().all(Option::is_some) {
            return known;
        }
        let Ok(mut blocks) = read_blocks(core, segment, last, indexes) else { return known };
        let position = |index: &u64| {
            let at = blocks.partition_point(|block| block.first <= *index).checked_sub(1)?;
            blocks[at].position(*index)
        };
        let found = indexes.iter().map(position).collect();
        if let Some(block) = blocks.pop() {
            *self.recent.lock() = block;
        }
        found
    }
}

/// The blocks with these entries, ascending. They end with entry `last`: the next append overwrites whatever follows.
fn read_blocks(core: &Core, segment: &Segment, last: u64, indexes: &[u64]) -> io::Result<Vec<Block>> {
    let stored = indexes.iter().copied().filter(|index| *index <= last);
    let firsts: BTreeSet<u64> = stored.map(|index| index - (index - segment.first) % BLOCK_ENTRIES).collect();
    let range = |first: u64| {
        let last = last.min(first.saturating_add(BLOCK_ENTRIES - 1));
        place(segment, first).start..place(segment, last).end
    };
    let ranges: Vec<Range<u64>> = firsts.iter().copied().map(range).collect();
    let file = core.vfs.open(&segment.positions_path(), Open::Existing)?;
    let found = read_ranges(&core.buffers, &*file, &ranges)?;
    Ok(firsts.into_iter().zip(found).map(|(first, bytes)| Block { first, bytes: bytes.to_vec() }).collect())
}

/// Deletes the file before another segment takes the name. Returns whether there was one: the caller must then sync the
/// directory first.
pub(crate) fn remove(vfs: &dyn Vfs, segment: &Segment) -> io::Result<bool> {
    match vfs.remove_file(&segment.positions_path()) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        removed => removed.map(|()| true),
    }
}
