//! A segment's position file: where each entry's frame starts, so that a part of one entry can be read without its
//! neighbours. A log has position files only if it asks for them ([`crate::GroupLog::index_every_entry`]).
//!
//! ```text
//!  <segment>.positions: for each entry from the segment's first, a u32: its frame's offset / 8, or 0 if unknown
//! ```
//! The file is read on demand and takes no memory. It has no checksum, because callers verify the parts that they read.
//! The file is synced only when its segment is sealed, because an entry without a position is still found through the
//! sparse index.

use std::io::{self, IoSlice};
use std::ops::Range;
use std::sync::Arc;

use super::file::Segment;
use crate::frame::{ALIGN, u32_at};
use crate::shared::Core;
use crate::vfs::ranges::read_ranges;
use crate::vfs::{Open, Vfs, VfsFile, overwrite};

/// The extension of a position file.
pub(crate) const EXTENSION: &str = "positions";
/// Bytes for each entry.
const WIDTH: u64 = 4;

/// The positions of consecutive entries, encoded.
#[derive(Debug, Default)]
pub(crate) struct Positions(Vec<u8>);

impl Positions {
    /// Adds the next entry, whose frame starts at `pos`.
    pub(crate) fn push(&mut self, pos: u64) {
        self.0.extend(u32::try_from(pos / ALIGN as u64).unwrap_or(0).to_le_bytes());
    }

    /// Writes the positions to the segment's position file, for the entries from index `from`. The caller may sync the
    /// returned file.
    pub(crate) fn write(&self, vfs: &dyn Vfs, segment: &Segment, from: u64) -> io::Result<Arc<dyn VfsFile>> {
        let path = segment.positions_path();
        let file = match vfs.open(&path, Open::Existing) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => vfs.open(&path, Open::Fresh)?,
            opened => opened?,
        };

        let ends_data = false;
        overwrite(&*file, &[IoSlice::new(&self.0)], place(segment, from).start, ends_data)?;
        Ok(file)
    }
}

/// The bytes of the file that belong to entry `index`.
fn place(segment: &Segment, index: u64) -> Range<u64> {
    let start = (index - segment.first).saturating_mul(WIDTH);
    start..start.saturating_add(WIDTH)
}

/// The frame offset of each of these entries of the segment, where it is known.
pub(crate) fn read(core: &Core, segment: &Segment, indexes: impl Iterator<Item = u64>) -> Vec<Option<u64>> {
    let places: Vec<Range<u64>> = indexes.map(|index| place(segment, index)).collect();
    let file = core.vfs.open(&segment.positions_path(), Open::Existing);
    let found = file.and_then(|file| read_ranges(&core.buffers, &*file, &places));
    let Ok(found) = found else { return vec![None; places.len()] };

    let decode = |bytes: &[u8]| (bytes.len() as u64 == WIDTH).then(|| u64::from(u32_at(bytes, 0)) * ALIGN as u64);
    found.iter().map(|bytes| decode(bytes).filter(|pos| *pos > 0)).collect()
}

/// Deletes the position file before another segment takes the segment's name. Returns whether the file existed: the
/// caller must then sync the directory before the rename.
pub(crate) fn remove(vfs: &dyn Vfs, segment: &Segment) -> io::Result<bool> {
    match vfs.remove_file(&segment.positions_path()) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        removed => removed.map(|()| true),
    }
}
