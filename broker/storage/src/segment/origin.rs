//! Where a segment's file comes from: it was written as one, or it was a file of the journal in which a few groups had nearly
//! everything, and became a segment of each of them as it is ([`crate::takeover`]).
//!
//! ```text
//!   <first>.log           written as a segment
//!   <first>.<origin>.log  a journal file; <origin> is <slot>-<generation>-<start>-<bytes>: its frames are tied to that slot
//!                         and generation, the group's begin at `start`, take `bytes`, and others stand between them
//!   <first>.<origin>.end  where it ends: 0 SegmentEnd · 64 crc u32 of (seed, bytes 0..64) · 68 zero u32
//! ```
//! The name says all that is needed to read the file, as its first bytes may rot. Nothing is ever written into a journal file
//! that became a segment: as long as it has its other name, too, the journal needs it as it was. So its end stands beside it;
//! where that is lost, it is found by the frames.
//!
//! Invariant: of two files that begin with the same entry, the one written as a segment is whole, and the other one is replaced.

use std::io::{self, IoSlice};
use std::path::Path;
use std::sync::Arc;

use crate::frame::{FileSalt, u32_at};
use crate::hard_state::{SEGMENT_END, SegmentEnd};
use crate::types::GroupId;
use crate::vfs::{Open, Vfs, VfsFile, read_vec};

/// See the module. Those written as segments come first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Origin {
    Written,
    Journal {
        slot: u32,
        generation: u64,
        /// Where the group's first entry stands.
        start: u64,
        /// Of the group's frames; 0 in names that don't say it.
        bytes: u64,
    },
}

impl Origin {
    /// Whether what the journal says of a segment's end is said of the file from here.
    pub(crate) fn ends_at(&self, end: &SegmentEnd) -> bool {
        !end.promoted || *self != Origin::Written
    }

    /// The first entry and the origin that a file's name tells; `None` for other files.
    pub(crate) fn parse(name: &str) -> Option<(u64, Origin)> {
        let name = name.strip_suffix(".log")?;
        let Some((first, journal)) = name.split_once('.') else { return Some((name.parse().ok()?, Origin::Written)) };
        let mut parts = journal.split('-').map(|part| u64::from_str_radix(part, 16).ok());
        let (slot, generation, start) = (parts.next()??, parts.next()??, parts.next()??);
        let bytes = parts.next().unwrap_or(Some(0))?;
        let origin = Origin::Journal { slot: u32::try_from(slot).ok()?, generation, start, bytes };
        parts.next().is_none().then_some((first.parse().ok()?, origin))
    }

    /// The name of a segment that begins with entry `first`.
    pub(crate) fn name(&self, first: u64) -> String {
        match self {
            Origin::Written => format!("{first:020}.log"),
            Origin::Journal { slot, generation, start, bytes } => {
                let bytes = if *bytes == 0 { String::new() } else { format!("-{bytes:x}") };
                format!("{first:020}.{slot:04x}-{generation:x}-{start:x}{bytes}.log")
            }
        }
    }

    /// What ties its frames to it.
    pub(crate) fn salt(&self, group: GroupId, first: u64) -> FileSalt {
        match self {
            Origin::Written => FileSalt::segment(group, first),
            Origin::Journal { slot, generation, .. } => FileSalt::journal(*slot, *generation),
        }
    }
}

/// Writes where a journal file ends as a segment; it is to be synced.
pub(crate) fn write_end(vfs: &dyn Vfs, path: &Path, salt: &FileSalt, end: &SegmentEnd) -> io::Result<Arc<dyn VfsFile>> {
    let mut bytes = [0; SEGMENT_END + 8];
    bytes[..SEGMENT_END].copy_from_slice(&end.encode());
    let crc = salt.crc(0, &bytes[..SEGMENT_END]);
    bytes[SEGMENT_END..SEGMENT_END + 4].copy_from_slice(&crc.to_le_bytes());
    let file = vfs.open(path, Open::Fresh)?;
    file.write_at(&[IoSlice::new(&bytes)], 0)?;
    Ok(file)
}

/// Reads it; `None` where it is lost.
pub(crate) fn read_end(vfs: &dyn Vfs, path: &Path, salt: &FileSalt) -> io::Result<Option<SegmentEnd>> {
    let bytes = match vfs.open(path, Open::Existing) {
        Ok(file) => read_vec(&*file, 0, SEGMENT_END + 8)?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    let is_whole = bytes.len() == SEGMENT_END + 8 && u32_at(&bytes, SEGMENT_END) == salt.crc(0, &bytes[..SEGMENT_END]);
    Ok(is_whole.then(|| SegmentEnd::decode(&bytes)).flatten())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::SimVfs;

    #[test]
    fn a_name_says_where_a_segment_comes_from() {
        let journal = |bytes| Origin::Journal { slot: 3, generation: 0x1_0000_002a, start: 12288, bytes };
        for (origin, name) in [
            (Origin::Written, "00000000000000001000.log"),
            (journal(0), "00000000000000001000.0003-10000002a-3000.log"),
            (journal(0x1ff0), "00000000000000001000.0003-10000002a-3000-1ff0.log"),
        ] {
            assert_eq!(origin.name(1000), name);
            assert_eq!(Origin::parse(name), Some((1000, origin)));
        }
        let strange =
            ["1000.index", "x.log", "1000.3-4.log", "1000.3-4-5-6-7.log", "1000.g-4-5.log", "1000.1ffffffff-4-5.log"];
        strange.iter().for_each(|name| assert_eq!(Origin::parse(name), None, "{name}"));
    }

    #[test]
    fn an_end_is_read_as_it_was_written_or_not_at_all() {
        let (vfs, path) = (SimVfs::new(), Path::new("/d/x.end"));
        vfs.create_dir_all(Path::new("/d")).unwrap();
        let (salt, end) = (FileSalt::journal(1, 2), SegmentEnd { bytes: 4096, chain: 7, ..SegmentEnd::empty(5) });
        assert_eq!(read_end(&vfs, path, &salt).unwrap(), None);
        write_end(&vfs, path, &salt, &end).unwrap();
        assert_eq!(read_end(&vfs, path, &salt).unwrap(), Some(end));
        assert_eq!(read_end(&vfs, path, &FileSalt::journal(1, 3)).unwrap(), None, "of another use of the file");
        let mut bytes = vfs.content(path).unwrap();
        bytes[9] ^= 1;
        vfs.set_content(path, bytes);
        assert_eq!(read_end(&vfs, path, &salt).unwrap(), None);
    }
}
