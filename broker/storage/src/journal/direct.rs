//! Writes a small batch with direct I/O, durable on return. That takes one disk operation instead of two, and never has
//! to read an evicted page first.
//!
//! A direct write must be block-aligned in the file and in memory. The writer pads each batch to a block boundary
//! ([`crate::frame::Kind::Pad`]), so a block with durable data is never written again and a torn write cannot damage
//! acknowledged data.
//!
//! A direct write to a zero-filled or recycled file drops a whole unit of the page cache, with earlier entries.

use std::io::{self, IoSlice};
use std::sync::{Arc, LazyLock};

use bytes::Bytes;

use super::batch::Batch;
use crate::frame::{ALIGN, FrameHeader, HEADER, Kind};
use crate::types::GroupId;
use crate::vfs::VfsFile;

/// Unit and alignment of direct I/O.
pub(crate) const BLOCK: u64 = 4096;
/// Larger batches go through the page cache, because their cost depends on bytes and not on the number of operations.
const DIRECT_MAX: usize = 64 << 10;

static ZEROS: [u8; BLOCK as usize] = [0; BLOCK as usize];
/// The checksum of each multiple of [`ALIGN`] zeros. A small batch is mostly padding.
static ZERO_CRCS: LazyLock<Vec<u32>> =
    LazyLock::new(|| (0..=ZEROS.len()).step_by(ALIGN).map(|len| crc32fast::hash(&ZEROS[..len])).collect());

/// A Pad frame of `size` bytes. `size` is aligned like every frame, and at most one block plus a header.
pub(crate) fn pad_of(size: u64) -> (FrameHeader, Bytes) {
    let zeros = Bytes::from_static(&ZEROS[..size as usize - HEADER]);
    assert!(zeros.len().is_multiple_of(ALIGN), "a Pad frame of {size} bytes would get a wrong checksum");
    let len = zeros.len() as u32;
    let payload_crc = ZERO_CRCS[zeros.len() / ALIGN];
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

    /// Writes `batch` durably at `pos`. The caller has checked [`Direct::takes`].
    pub(crate) fn write(&mut self, batch: &Batch, pos: u64) -> io::Result<()> {
        let buf = &mut self.memory[self.base..];
        let mut at = 0;
        for slice in batch.slices() {
            buf[at..at + slice.len()].copy_from_slice(slice);
            at += slice.len();
        }
        self.file.write_at(&[IoSlice::new(&buf[..at])], pos)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pad_of_any_size_has_the_checksum_of_its_payload() {
        for size in (HEADER as u64..=BLOCK + HEADER as u64).step_by(ALIGN) {
            let (head, payload) = pad_of(size);
            assert_eq!((head.size(), head.payload_crc), (size, crc32fast::hash(&payload)));
        }
    }
}
