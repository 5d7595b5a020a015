//! The file system abstraction. All of the engine's file access goes through [`Vfs`] and [`VfsFile`].
//!
//! The contract is the weakest that POSIX allows. A write is durable only after `sync_data` returns. A create, rename
//! or unlink is durable only after `sync_dir` on its directory. [`real::RealVfs`] uses the operating system.
//! [`crate::sim::SimVfs`] works in memory and can lose exactly what the contract allows.
//!
//! A bad block fails every read until it is overwritten. That is not a failure of the whole disk, so this module
//! presents it to its callers as corrupt bytes.

use std::io::{self, IoSlice};
use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::path::Path;
use std::sync::Arc;

pub(crate) mod buffers;
#[cfg(target_os = "linux")]
mod pipe;
pub(crate) mod ranges;
pub(crate) mod read_only;
pub mod real;
mod syncfs;
pub(crate) mod uncached;

/// Buffers of this length in one [`VfsFile::write_at`] get separate units of the page cache, which drops only whole units.
pub(crate) const SEPARATE_BUFFER_BYTES: usize = 128 << 10;

/// How a file is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Open {
    /// The file must exist.
    Existing,
    /// The file is created if it is missing, and truncated otherwise.
    Fresh,
}

/// Whether bytes are in the page cache.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Residency {
    /// Nothing has checked, or the file system does not tell.
    #[default]
    Unknown,
    /// Reading them does not wait for the disk.
    Cached,
    /// At least some must come from the disk.
    Missed,
}

/// A pipe that refers to pages of files. The kernel does not evict those pages, but later writes to them do show.
pub trait VfsPipe: Send + Sync {
    /// Appends the first bytes of a range, and returns their number. [`io::ErrorKind::WouldBlock`] if the pipe is full.
    fn fill(&mut self, file: &dyn VfsFile, bytes: Range<u64>) -> io::Result<usize>;
    /// Moves up to `len` bytes to a socket without waiting, and returns their number.
    fn send(&mut self, socket: BorrowedFd<'_>, len: usize) -> io::Result<usize>;
    /// Moves bytes into `buf`. The pipe must have enough.
    fn read_exact(&mut self, buf: &mut [u8]) -> io::Result<()>;
}

/// An exclusive lock on a directory, released on drop.
pub trait VfsLock: Send + Sync {}

/// A file system.
pub trait Vfs: Send + Sync + std::fmt::Debug {
    /// Opens a file for reading and writing.
    fn open(&self, path: &Path, how: Open) -> io::Result<Arc<dyn VfsFile>>;
    /// Opens an existing file for I/O that bypasses the page cache. If `durable`, writes are durable when they return.
    /// `None` where that is not possible.
    fn open_direct(&self, path: &Path, durable: bool) -> Option<Arc<dyn VfsFile>>;
    /// Creates a directory and its parents, for this user alone. Existing directories stay as they are.
    fn create_dir_all(&self, dir: &Path) -> io::Result<()>;
    /// The names in a directory, in no particular order.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;
    /// Length of a file in bytes, without opening it.
    fn file_len(&self, path: &Path) -> io::Result<u64>;
    /// Whether `path` still leads to the open `file`, and not to another file that has taken its name.
    fn is_name_of(&self, path: &Path, _file: &dyn VfsFile) -> io::Result<bool> {
        self.file_len(path).map(|_| true)
    }
    /// Fails if [`Vfs::open`] would not find the file, or not be allowed to open it.
    fn check_access(&self, path: &Path) -> io::Result<()> {
        self.file_len(path).map(drop)
    }
    /// Renames a file, replacing the target.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Creates a hard link. Fails if the file system has no hard links or the name exists.
    fn link(&self, file: &Path, name: &Path) -> io::Result<()>;
    /// The number of hard links to a file.
    fn links(&self, path: &Path) -> io::Result<u64>;
    /// Unlinks a file. Open handles stay usable.
    fn remove_file(&self, path: &Path) -> io::Result<()>;
    /// Removes an empty directory.
    fn remove_dir(&self, dir: &Path) -> io::Result<()>;
    /// Makes the creates, renames and unlinks in a directory durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;
    /// Identifies the file system that holds `path`. Follows symbolic links.
    fn device(&self, path: &Path) -> io::Result<u64>;
    /// Whether [`Vfs::sync_all`] on `dir` makes everything durable and reports each failed write. Call it before the
    /// first write that such a sync must cover.
    fn prepare_sync_all(&self, dir: &Path) -> io::Result<bool>;
    /// Syncs all data and directories on the file system of `dir`, and on no other. Cheaper than syncing many files one
    /// by one.
    fn sync_all(&self, dir: &Path) -> io::Result<()>;
    /// Bytes an unprivileged process can still write on the file system of `dir`.
    fn available_bytes(&self, dir: &Path) -> io::Result<u64>;
    /// The size of the file system of `dir`, if it has one, without the space that is reserved for root.
    fn total_bytes(&self, _dir: &Path) -> io::Result<u64> {
        Err(io::ErrorKind::Unsupported.into())
    }
    /// Takes an exclusive lock on a lock file, creating it if needed. Returns `None` if the lock is held already.
    fn lock(&self, path: &Path) -> io::Result<Option<Box<dyn VfsLock>>>;
    /// Opens an empty pipe.
    fn pipe(&self) -> io::Result<Box<dyn VfsPipe>> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

/// An open file. All positions are absolute; handles carry no cursor and may be shared between threads.
pub trait VfsFile: Send + Sync + std::fmt::Debug {
    /// Reads up to `buf.len()` bytes; fewer only at the end of the file.
    fn read_at(&self, buf: &mut [u8], pos: u64) -> io::Result<usize>;
    /// Like [`VfsFile::read_at`], into the spare capacity of `buf`, which need not be zeroed first. After an error,
    /// what was appended is unspecified.
    fn read_appending(&self, buf: &mut Vec<u8>, pos: u64) -> io::Result<()> {
        // `resize` would write byte by byte in the tests' profile.
        let mut bytes = vec![0; buf.capacity() - buf.len()];
        let got = self.read_at(&mut bytes, pos)?;
        buf.extend_from_slice(&bytes[..got]);
        Ok(())
    }
    /// Fills `buf` if all of those bytes are in the page cache. Never waits for the disk, but may start to load them.
    fn read_cached(&self, _buf: &mut [u8], _pos: u64) -> Residency {
        Residency::Unknown
    }
    /// Whether these bytes seem to be in the page cache. Never waits for the disk.
    fn residency(&self, bytes: Range<u64>) -> Residency {
        // Probe one byte for the whole range. Take the middle byte, because the ends share pages with neighbouring
        // ranges, and a miss right behind a cached page makes the kernel read ahead.
        self.read_cached(&mut [0], bytes.start.midpoint(bytes.end))
    }
    /// The operating system's handle, if the file has one.
    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        None
    }
    /// Writes all buffers, one after the other, at `pos`.
    fn write_at(&self, bufs: &[IoSlice<'_>], pos: u64) -> io::Result<()>;
    /// Makes the content durable (not the name).
    fn sync_data(&self) -> io::Result<()>;
    /// Truncates the file or extends it with zeros.
    fn set_len(&self, len: u64) -> io::Result<()>;
    /// Extends the file to `len` bytes, which are allocated but not written. The new bytes read as zeros.
    ///
    /// # Errors
    /// [`io::ErrorKind::Unsupported`] if the file system cannot preallocate. The file is unchanged then.
    fn allocate(&self, len: u64) -> io::Result<()> {
        let _ = len;
        Err(io::ErrorKind::Unsupported.into())
    }
    /// Starts to load these bytes into the page cache, and no others. Does not wait.
    fn prefetch(&self, _pos: u64, _len: u64) {}
    /// Hints that these bytes can be dropped from the page cache.
    fn drop_page_cache(&self, _bytes: Range<u64>) {}
    /// Length in bytes.
    fn len(&self) -> io::Result<u64>;
    /// True when the file is empty.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }
}

/// Reads `len` bytes at `pos`, or fewer at the end of the file. Bad blocks are returned as filler bytes, which fail
/// their checksums and are repaired like any other damage. Fails if no part of a large file is readable: then the disk
/// is unavailable, perhaps only briefly.
pub(crate) fn read_vec(file: &dyn VfsFile, pos: u64, len: usize) -> io::Result<Vec<u8>> {
    read_with_prefix(file, &[], pos, len)
}

/// Like [`read_vec`], with `before` copied to the front of the result.
pub(crate) fn read_with_prefix(file: &dyn VfsFile, before: &[u8], pos: u64, len: usize) -> io::Result<Vec<u8>> {
    let mut buf = Vec::with_capacity(before.len() + len);
    buf.extend_from_slice(before);
    match file.read_appending(&mut buf, pos) {
        Err(error) if is_unreadable(&error) => {
            buf.resize(before.len() + len, 0);
            let got = read_by_block(file, pos, &mut buf[before.len()..], error)?;
            buf.truncate(before.len() + got);
        }
        read => read?,
    }
    Ok(buf)
}

/// The usual unit of disk damage, and the page size.
const BLOCK: u64 = 4096;
/// More bad blocks than this in one read indicate a failing disk. Each bad block can take seconds to read.
const UNREADABLE_MAX: usize = 16;
/// A file of up to this size, such as a compacted segment, may consist of bad blocks only.
const SMALL_FILE_BYTES: u64 = 4 * BLOCK;
/// The filler for unreadable bytes.
const LOST: u8 = 0xDB;

/// Whether the error indicates a bad block: EIO, or ENODATA and EILSEQ, which Linux returns for direct I/O.
pub(crate) fn is_unreadable(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(5 | 61 | 84))
}

/// Retries a read that failed with `error` block by block, and puts filler bytes in place of the bad blocks. Returns
/// `error` if the whole disk seems unavailable, so that a passing outage is not treated as damage.
fn read_by_block(file: &dyn VfsFile, pos: u64, buf: &mut [u8], error: io::Error) -> io::Result<usize> {
    let file_len = file.len()?;
    let len = usize::try_from(file_len.saturating_sub(pos)).unwrap_or(usize::MAX).min(buf.len());

    let mut done = 0;
    let mut lost = 0;
    let mut is_disk_available = false;
    while done < len {
        let at = pos + done as u64;
        let next = done + (BLOCK - at % BLOCK) as usize;
        let block = &mut buf[done..next.min(len)];
        match file.read_at(block, at) {
            Ok(_) => is_disk_available = true,
            Err(error) if lost < UNREADABLE_MAX && is_unreadable(&error) => {
                block.fill(LOST);
                lost += 1;
            }
            Err(error) => return Err(error),
        }
        done = next;
    }

    // In a small file, bad blocks cannot be distinguished from an unavailable disk.
    if is_disk_available || file_len <= SMALL_FILE_BYTES {
        return Ok(len);
    }

    // No block of this read was readable, so try other parts of the file.
    for probe_at in [0, file_len / 2, file_len - 1] {
        if file.read_at(&mut [0], probe_at).is_ok() {
            return Ok(len);
        }
    }
    Err(error)
}

/// Writes all buffers at `pos`, even over a bad block.
///
/// A partial block write makes the kernel read the block first, which fails for a bad block. This function then writes
/// whole blocks, which makes them readable again; their other bytes remain damaged. With `ends_data`, the write is the
/// end of the file's data: the bytes after it are unused, but the bytes before it were durable and must be readable.
pub(crate) fn overwrite(file: &dyn VfsFile, bufs: &[IoSlice<'_>], pos: u64, ends_data: bool) -> io::Result<()> {
    match file.write_at(bufs, pos) {
        Err(error) if is_unreadable(&error) => {}
        written => return written,
    }

    let bytes = bufs.iter().map(|buf| &**buf).collect::<Vec<_>>().concat();
    let end = pos + bytes.len() as u64;
    let old_file_len = file.len()?;
    let blocks_start = pos - pos % BLOCK;
    let blocks_end = end.next_multiple_of(BLOCK);
    let blocks_len = (blocks_end - blocks_start) as usize;
    let prefix_len = (pos - blocks_start) as usize;

    let mut blocks;
    if ends_data {
        blocks = vec![0; blocks_len];
        // This read fails on a bad block. `read_vec` would replace the durable prefix by filler bytes.
        file.read_at(&mut blocks[..prefix_len], blocks_start)?;
    } else {
        blocks = read_vec(file, blocks_start, blocks_len)?;
        blocks.resize(blocks_len, 0);
    }

    blocks[prefix_len..prefix_len + bytes.len()].copy_from_slice(&bytes);
    file.write_at(&[IoSlice::new(&blocks)], blocks_start)?;

    // The padding of the last block must not lengthen the file.
    if blocks_end > old_file_len {
        file.set_len(old_file_len.max(end))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::SimVfs;

    /// A file of 20,000 bytes whose second block, of five, is bad.
    fn file_with_a_bad_block() -> (SimVfs, Arc<dyn VfsFile>, Vec<u8>) {
        let vfs = SimVfs::new();
        let path = Path::new("/file");
        vfs.create_dir_all(Path::new("/")).unwrap();
        let bytes: Vec<u8> = (0..20_000).map(|at: u32| (at % 100) as u8).collect();
        let file = vfs.open(path, Open::Fresh).unwrap();
        file.write_at(&[IoSlice::new(&bytes)], 0).unwrap();
        vfs.lose_block(path, 1);
        (vfs, file, bytes)
    }

    #[test]
    fn a_lost_block_is_damage_and_a_lost_disk_an_error() {
        let (vfs, file, mut bytes) = file_with_a_bad_block();
        bytes[4096..8192].fill(LOST);
        for (pos, len) in [(0, 5), (4000, 200), (5000, 10), (8000, 500), (0, 30_000), (19_990, 50)] {
            let want = &bytes[pos..(pos + len).min(bytes.len())];
            assert!(read_vec(&*file, pos as u64, len).unwrap() == want, "{len} at {pos}");
        }
        vfs.fail_reads(Some("file"));
        assert!(read_vec(&*file, 0, 9_000).is_err_and(|error| is_unreadable(&error)));
    }

    #[test]
    fn a_small_file_without_a_good_block_is_damaged() {
        let (vfs, file, _) = file_with_a_bad_block();
        file.set_len(6_000).unwrap();
        vfs.lose_block(Path::new("/file"), 0);
        assert!(read_vec(&*file, 0, 9_000).unwrap() == [LOST; 6_000]);
    }

    #[test]
    fn a_lost_block_is_written_as_a_whole() {
        let (_, file, mut bytes) = file_with_a_bad_block();
        let new = [IoSlice::new(&[1; 5]), IoSlice::new(&[2; 5])];
        assert!(overwrite(&*file, &new, 5000, true).is_err(), "the preceding bytes must not be overwritten");
        overwrite(&*file, &new, 5000, false).unwrap();
        bytes[4096..8192].fill(LOST);
        bytes[5000..5005].fill(1);
        bytes[5005..5010].fill(2);
        assert!(read_vec(&*file, 0, 20_000).unwrap() == bytes);
    }
}
