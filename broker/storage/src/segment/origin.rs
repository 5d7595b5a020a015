//! A segment's origin and file name. A segment is either written by the engine, or is a journal file that was promoted
//! for a few groups ([`crate::maintenance`]).
//!
//! ```text
//!   <first>.log           written as a segment
//!   <first>.<origin>.log  a promoted file; <origin> is <slot>-<generation>-<start>-<bytes>. Slot and generation give
//!                         its salt. The group's frames begin at `start`, total `bytes`, and lie between others
//!   <first>.<origin>.end  its end: 0 SegmentEnd · 64 crc u32 of (salt, bytes 0..64) · 68 zero u32
//! ```
//! The name holds everything needed to read the file, because the file's header may be damaged. A promoted file is
//! never appended to, since the journal needs it unchanged while both links exist. So its end is stored in a separate
//! file, and is recovered by a scan if that file is lost.
//!
//! Invariant: if two files start with the same entry, the written segment is complete and supersedes the promoted one.

use std::io::{self, IoSlice};
use std::path::Path;
use std::sync::Arc;

use crate::frame::{FileSalt, u32_at};
use crate::hard_state::{SEGMENT_END, SegmentEnd};
use crate::types::GroupId;
use crate::vfs::{Open, Vfs, VfsFile, read_vec};

/// How a segment file was created. Written segments sort first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Origin {
    Written,
    Journal {
        slot: u32,
        generation: u64,
        /// The offset of the group's first entry.
        start: u64,
        /// The total size of the group's frames; 0 if the file name omits the size.
        bytes: u64,
    },
}

impl Origin {
    /// Whether the segment end recorded in the journal applies to a file of this origin.
    pub(crate) fn ends_at(&self, end: &SegmentEnd) -> bool {
        !end.promoted || *self != Origin::Written
    }

    /// The total size of the group's frames in a promoted file, if its name has that size.
    pub(crate) fn frame_bytes(&self) -> Option<u64> {
        match *self {
            Origin::Journal { bytes, .. } if bytes > 0 => Some(bytes),
            _ => None,
        }
    }

    /// Parses a file name into the first index and the origin. Returns `None` for other files.
    pub(crate) fn parse(name: &str) -> Option<(u64, Origin)> {
        let name = name.strip_suffix(".log")?;
        let Some((first, journal)) = name.split_once('.') else { return Some((name.parse().ok()?, Origin::Written)) };

        let mut parts = journal.split('-').map(|part| u64::from_str_radix(part, 16).ok());
        let slot = parts.next()??;
        let generation = parts.next()??;
        let start = parts.next()??;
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

    /// The salt of the file's frames.
    pub(crate) fn salt(&self, group: GroupId, first: u64) -> FileSalt {
        match self {
            Origin::Written => FileSalt::segment(group, first),
            Origin::Journal { slot, generation, .. } => FileSalt::journal(*slot, *generation),
        }
    }
}

/// Writes a promoted segment's `.end` file. The caller must sync the returned file.
pub(crate) fn write_end(vfs: &dyn Vfs, path: &Path, salt: &FileSalt, end: &SegmentEnd) -> io::Result<Arc<dyn VfsFile>> {
    let mut bytes = [0; SEGMENT_END + 8];
    bytes[..SEGMENT_END].copy_from_slice(&end.encode());
    let crc = salt.crc(0, &bytes[..SEGMENT_END]);
    bytes[SEGMENT_END..SEGMENT_END + 4].copy_from_slice(&crc.to_le_bytes());

    let file = vfs.open(path, Open::Fresh)?;
    file.write_at(&[IoSlice::new(&bytes)], 0)?;
    Ok(file)
}

/// Reads an `.end` file. Returns `None` if it is missing or damaged.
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
    fn file_names_encode_the_origin() {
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
    fn an_end_file_round_trips_or_is_rejected() {
        let vfs = SimVfs::new();
        let path = Path::new("/d/x.end");
        vfs.create_dir_all(Path::new("/d")).unwrap();
        let salt = FileSalt::journal(1, 2);
        let end = SegmentEnd { bytes: 4096, chain: 7, ..SegmentEnd::empty(5) };
        assert_eq!(read_end(&vfs, path, &salt).unwrap(), None);
        write_end(&vfs, path, &salt, &end).unwrap();
        assert_eq!(read_end(&vfs, path, &salt).unwrap(), Some(end));
        assert_eq!(read_end(&vfs, path, &FileSalt::journal(1, 3)).unwrap(), None, "another generation");
        let mut bytes = vfs.content(path).unwrap();
        bytes[9] ^= 1;
        vfs.set_content(path, bytes);
        assert_eq!(read_end(&vfs, path, &salt).unwrap(), None);
    }
}
