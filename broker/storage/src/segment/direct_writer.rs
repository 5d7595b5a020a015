//! Writes long runs to a segment with direct I/O.
//!
//! The entries of a group that expects no readers are read late, if ever. A buffered write would allocate new pages
//! and evict others. On a virtual machine whose free memory is returned to the host, that cost more than all other work
//! of a broker under full load (docs/internals/decisions/0009).
//!
//! ```text
//!            start                                    end
//!   ┌──────────┼───────────────────┬───────────────────┼────────┐
//!   │ kept     │ the run           │                   │ zeros  │   all of it in whole blocks
//!   └──────────┴───────────────────┴───────────────────┴────────┘
//! ```
//! The first block may hold the end of earlier data, which is read and written back unchanged, as the kernel would do.
//! The zeros after the end are unused, like everything after a growing segment's end. Nothing is durable until the
//! segment is synced.
//!
//! Long runs still pass through the journal first, because synced writes to a growing file are slower than to a
//! recycled one. Promotion avoids the second write.

use std::io::{self, IoSlice};
use std::sync::Arc;

use super::file::Segment;
use crate::journal::direct::{BLOCK, Direct};
use crate::shared::Core;
use crate::vfs::VfsFile;

/// Bytes of one write.
const CHUNK: usize = 1 << 20;

/// An aligned buffer, and the segment that was written last.
#[derive(Default)]
pub(crate) struct DirectWriter {
    memory: Vec<u8>,
    /// Where the aligned part of `memory` begins.
    base: usize,
    file: Option<(Arc<Segment>, Arc<dyn VfsFile>)>,
    /// The file system does not support direct writes.
    refused: bool,
}

impl DirectWriter {
    /// Writes `slices` (`len` bytes in total) at offset `start` of `segment`, whose buffered handle is `file`. Returns
    /// false, having written nothing, if the caller should use the page cache. That is better for short runs, because
    /// many of them share one file system sync.
    pub(crate) fn write(
        &mut self,
        core: &Core,
        (segment, file): (&Arc<Segment>, &dyn VfsFile),
        (start, len): (u64, u64),
        slices: &[IoSlice<'_>],
    ) -> io::Result<bool> {
        if self.refused || !core.options.direct_io || len < core.options.direct_run_bytes {
            return Ok(false);
        }

        let Some(direct) = self.open(core, segment) else {
            self.refused = true;
            return Ok(false);
        };

        match self.write_blocks(&*direct, file, start, slices) {
            Ok(()) => Ok(true),
            Err(error) if Direct::is_unsupported(&error) => {
                tracing::warn!(%error, "the disk rejects direct writes: segments will use the page cache");
                self.refused = true;
                self.file = None;
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }

    /// Closes the cached handle, so that the segment can be closed or deleted.
    pub(crate) fn forget(&mut self) {
        self.file = None;
    }

    /// Opens the segment for direct I/O. The handle is cached by segment and not by path, because paths are reused.
    fn open(&mut self, core: &Core, segment: &Arc<Segment>) -> Option<Arc<dyn VfsFile>> {
        if let Some((known, file)) = &self.file
            && Arc::ptr_eq(known, segment)
        {
            return Some(Arc::clone(file));
        }

        let durable = false;
        let file = core.vfs.open_direct(&segment.path, durable)?;
        self.file = Some((Arc::clone(segment), Arc::clone(&file)));
        Some(file)
    }

    fn write_blocks(
        &mut self,
        direct: &dyn VfsFile,
        file: &dyn VfsFile,
        start: u64,
        slices: &[IoSlice<'_>],
    ) -> io::Result<()> {
        if self.memory.is_empty() {
            self.memory = vec![0; CHUNK + BLOCK as usize];
            self.base = self.memory.as_ptr().align_offset(BLOCK as usize).min(BLOCK as usize);
        }

        let buf = &mut self.memory[self.base..self.base + CHUNK];
        let mut pos = start - start % BLOCK;
        let mut filled = (start - pos) as usize;
        if file.read_at(&mut buf[..filled], pos)? < filled {
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "a segment is shorter than its recorded length"));
        }

        for slice in slices {
            let mut rest: &[u8] = slice;
            while !rest.is_empty() {
                let (now, later) = rest.split_at(rest.len().min(CHUNK - filled));
                buf[filled..filled + now.len()].copy_from_slice(now);
                filled += now.len();
                rest = later;
                if filled == CHUNK {
                    direct.write_at(&[IoSlice::new(buf)], pos)?;
                    pos += CHUNK as u64;
                    filled = 0;
                }
            }
        }

        let whole = filled.next_multiple_of(BLOCK as usize);
        buf[filled..whole].fill(0);
        if whole > 0 { direct.write_at(&[IoSlice::new(&buf[..whole])], pos) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::sim::SimVfs;
    use crate::vfs::{Open, Vfs as _, read_vec};

    #[test]
    fn runs_of_any_length_at_any_offset_preserve_earlier_bytes() {
        let vfs = SimVfs::new();
        let dir = Path::new("/d");
        let path = Path::new("/d/segment");
        vfs.create_dir_all(dir).unwrap();
        let file = vfs.open(path, Open::Fresh).unwrap();
        let direct = vfs.open_direct(path, false).unwrap();
        let mut direct_writer = DirectWriter::default();
        let mut want = Vec::new();
        let chunk = CHUNK as u64;
        for (number, len) in [1, 4095, 4096, chunk - 8192, 8, chunk, 3 * chunk + 17, 5000].into_iter().enumerate() {
            let run: Vec<u8> = (0..len).map(|at| (at * 7 + number as u64) as u8).collect();
            let (a, b) = run.split_at(run.len() / 3);
            let slices = [IoSlice::new(a), IoSlice::new(&[]), IoSlice::new(b)];
            // The simulated file system rejects unaligned direct writes.
            direct_writer.write_blocks(&*direct, &*file, want.len() as u64, &slices).unwrap();
            want.extend_from_slice(&run);
            let end = want.len().next_multiple_of(BLOCK as usize);
            let found = read_vec(&*file, 0, end + 1).unwrap();
            assert_eq!(found.len(), end);
            assert!(found[..want.len()] == want[..], "run {number}");
            assert!(found[want.len()..].iter().all(|byte| *byte == 0), "run {number}");
        }
        let short = vfs.open(Path::new("/d/short"), Open::Fresh).unwrap();
        let lost = direct_writer.write_blocks(&*direct, &*short, 100, &[IoSlice::new(&[1; 10])]);
        assert_eq!(lost.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
    }
}
