//! Writes a small batch with direct I/O, durable on return. That takes one disk operation instead of two, and never has
//! to read an evicted page first.
//!
//! A direct write must be block-aligned in the file and in memory. The writer pads each batch to a block boundary
//! ([`crate::frame::Kind::Pad`]), so a block with durable data is never written again and a torn write cannot damage
//! acknowledged data.

use std::io::{self, IoSlice};
use std::sync::Arc;

use bytes::Bytes;

use crate::frame::{FrameHeader, HEADER, Kind};
use crate::types::GroupId;
use crate::vfs::VfsFile;

/// Unit and alignment of direct I/O.
pub(crate) const BLOCK: u64 = 4096;
/// Larger batches go through the page cache, because their cost depends on bytes and not on the number of operations.
const DIRECT_MAX: usize = 64 << 10;

/// A Pad frame of `size` bytes. `size` is at most one block plus a header.
pub(crate) fn pad_of(size: u64) -> (FrameHeader, Bytes) {
    let zeros = Bytes::from_static(&[0; BLOCK as usize]).slice(..size as usize - HEADER);
    let (len, payload_crc) = (zeros.len() as u32, crc32fast::hash(&zeros));
    (FrameHeader { len, payload_crc, ..FrameHeader::bare(Kind::Pad, GroupId::default()) }, zeros)
}

/// A file opened for direct writes, and aligned memory to write from.
pub(crate) struct Direct {
    file: Arc<dyn VfsFile>,
    memory: Vec<u8>,
    /// Where the aligned part of `memory` begins.
    base: usize,
}

impl Direct {
    pub(crate) fn new(file: Arc<dyn VfsFile>) -> Direct {
        let memory = vec![0; DIRECT_MAX + BLOCK as usize];
        let base = memory.as_ptr().align_offset(BLOCK as usize).min(BLOCK as usize);
        Direct { file, memory, base }
    }

    /// Whether a batch of `len` bytes at `pos` is aligned and small enough for a direct write.
    pub(crate) fn takes(pos: u64, len: usize) -> bool {
        len <= DIRECT_MAX && pos.is_multiple_of(BLOCK) && (len as u64).is_multiple_of(BLOCK)
    }

    /// Whether the error only means that the device or file system does not support direct writes. No data is in doubt
    /// then, and the write can be repeated through the page cache.
    pub(crate) fn is_unsupported(error: &io::Error) -> bool {
        matches!(error.kind(), io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported)
    }

    /// Writes `slices` durably at `pos`. The caller has checked [`Direct::takes`].
    pub(crate) fn write(&mut self, slices: &[IoSlice<'_>], pos: u64) -> io::Result<()> {
        let buf = &mut self.memory[self.base..];
        let mut at = 0;
        for slice in slices {
            buf[at..at + slice.len()].copy_from_slice(slice);
            at += slice.len();
        }
        self.file.write_at(&[IoSlice::new(&buf[..at])], pos)
    }
}
