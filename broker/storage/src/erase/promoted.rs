//! Finds out whose entries a promoted journal file holds. Such a file keeps the bytes of all groups that wrote to it,
//! long after their own segments are gone.

use std::collections::BTreeMap;
use std::io;

use crate::frame::{HEADER, Kind, decode};
use crate::journal::header::{BLOCK, FileHeader, Parsed};
use crate::maintenance::spares::is_zero;
use crate::segment::file::Segment;
use crate::types::GroupId;
use crate::vfs::{Open, Vfs, VfsFile, read_vec};

/// Bytes per read of a file's unused end.
const READ_BYTES: usize = 1 << 20;

/// The lowest index of each group in a file. `None` if the file also holds bytes of unknown origin: damaged frames, or
/// leftovers of its earlier use.
pub(super) type Contents = Option<Vec<(GroupId, u64)>>;

/// Reads the frame headers of the file behind a promoted segment.
pub(super) fn contents(vfs: &dyn Vfs, segment: &Segment) -> io::Result<Contents> {
    let file = vfs.open(&segment.path, Open::Existing)?;
    let Parsed::Header(header) = FileHeader::parse(&read_vec(&*file, 0, BLOCK as usize)?) else { return Ok(None) };

    let mut lowest = BTreeMap::new();
    let mut pos = FileHeader::data_start(header.snapshot_bytes.into());
    while let Some(read) = decode(&read_vec(&*file, pos, HEADER)?, &segment.salt, pos) {
        let head = read.head;
        pos += head.size();
        if matches!(head.kind, Kind::Entry | Kind::Relocated) {
            let index = lowest.entry(head.group).or_insert(head.index);
            *index = head.index.min(*index);
        }
    }

    Ok(is_zero_from(&*file, pos)?.then(|| lowest.into_iter().collect()))
}

fn is_zero_from(file: &dyn VfsFile, pos: u64) -> io::Result<bool> {
    for pos in (pos..file.len()?).step_by(READ_BYTES) {
        if !is_zero(&read_vec(file, pos, READ_BYTES)?) {
            return Ok(false);
        }
    }
    Ok(true)
}
