//! The seam to the disk: everything the engine does to files goes through [`Vfs`] and [`VfsFile`].
//!
//! The contract is POSIX at its least helpful: a write is durable only after `sync_data` returned, a created, renamed
//! or removed name only after `sync_dir` of its folder. [`real::RealVfs`] maps it to the operating system,
//! [`crate::sim::SimVfs`] keeps it in memory and can lose exactly what the contract allows to be lost.
//!
//! A disk that has lost a place says so whenever it is read, until it is written. That is no failure of the disk as a whole, and
//! to all above this file no more than wrong bytes.

use std::io::{self, IoSlice};
use std::path::Path;
use std::sync::Arc;

pub(crate) mod read_only;
pub mod real;
pub(crate) mod uncached;

/// How a file is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Open {
    /// It must exist.
    Existing,
    /// Created when missing, emptied when not.
    Fresh,
}

/// Held as long as the folder must not be opened by anyone else; released when dropped.
pub trait VfsLock: Send + Sync {}

/// A file system.
pub trait Vfs: Send + Sync + std::fmt::Debug {
    /// Opens a file for reading and writing.
    fn open(&self, path: &Path, how: Open) -> io::Result<Arc<dyn VfsFile>>;
    /// Opens an existing file so that writes bypass the page cache and, if `durable`, are durable when they return.
    /// `None` where that is not possible.
    fn open_direct(&self, path: &Path, durable: bool) -> Option<Arc<dyn VfsFile>>;
    /// Creates a folder and its parents; existing ones are fine.
    fn create_dir_all(&self, dir: &Path) -> io::Result<()>;
    /// Names in a folder, in no particular order.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;
    /// Length of a file in bytes, without opening it.
    fn file_len(&self, path: &Path) -> io::Result<u64>;
    /// Renames a file, replacing the target.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Gives a file one more name; an error where the file system has no such thing, or the name is taken.
    fn link(&self, file: &Path, name: &Path) -> io::Result<()>;
    /// How many names a file has.
    fn links(&self, path: &Path) -> io::Result<u64>;
    /// Removes a name of a file, and with the last one the file. Open handles stay usable.
    fn remove_file(&self, path: &Path) -> io::Result<()>;
    /// Removes an empty folder.
    fn remove_dir(&self, dir: &Path) -> io::Result<()>;
    /// Makes created, renamed and removed names of a folder durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;
    /// Makes everything on the file system of `dir` durable, content and names, in one go: cheaper than syncing many
    /// files one by one.
    fn sync_all(&self, dir: &Path) -> io::Result<()>;
    /// Bytes an unprivileged process can still write on the file system of `dir`.
    fn available_bytes(&self, dir: &Path) -> io::Result<u64>;
    /// Takes an exclusive lock on a lock file, creating it; `None` when someone else holds it.
    fn lock(&self, path: &Path) -> io::Result<Option<Box<dyn VfsLock>>>;
}

/// An open file. All positions are absolute; handles carry no cursor and may be shared between threads.
pub trait VfsFile: Send + Sync + std::fmt::Debug {
    /// Reads up to `buf.len()` bytes; fewer only at the end of the file.
    fn read_at(&self, buf: &mut [u8], pos: u64) -> io::Result<usize>;
    /// Writes all buffers, one after the other, at `pos`.
    fn write_at(&self, bufs: &[IoSlice<'_>], pos: u64) -> io::Result<()>;
    /// Makes the content durable (not the name).
    fn sync_data(&self) -> io::Result<()>;
    /// Cuts or extends with zeros.
    fn set_len(&self, len: u64) -> io::Result<()>;
    /// Extends a new file with zeros for which the disk has set blocks aside, without writing them.
    ///
    /// # Errors
    /// [`io::ErrorKind::Unsupported`] where the file system can't; the file is as it was.
    fn allocate(&self, len: u64) -> io::Result<()> {
        let _ = len;
        Err(io::ErrorKind::Unsupported.into())
    }
    /// Its pages are not needed in memory any more. A hint.
    fn drop_page_cache(&self) {}
    /// Length in bytes.
    fn len(&self) -> io::Result<u64>;
    /// True when the file is empty.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }
}

/// Reads `len` bytes at `pos`; fewer only at the end of the file. In the place of what the disk can't give back stand other
/// bytes: no checksum takes them for right, so that is damage like any other, and is mended like it. It stays an error where
/// nothing of the file can be read: then the disk is gone, perhaps for a moment.
pub(crate) fn read_vec(file: &dyn VfsFile, pos: u64, len: usize) -> io::Result<Vec<u8>> {
    read_with_prefix(file, &[], pos, len)
}

/// The same, with `before` in front of it.
pub(crate) fn read_with_prefix(file: &dyn VfsFile, before: &[u8], pos: u64, len: usize) -> io::Result<Vec<u8>> {
    let mut buf = vec![0; before.len() + len];
    let (there, wanted) = buf.split_at_mut(before.len());
    there.copy_from_slice(before);
    let got = match file.read_at(wanted, pos) {
        Err(error) if is_unreadable(&error) => read_by_block(file, pos, wanted, error)?,
        got => got?,
    };
    buf.truncate(before.len() + got);
    Ok(buf)
}

/// What disks lose at once, as a rule, and unit of the system's cache.
const BLOCK: u64 = 4096;
/// Longer stretches are no bad place on a disk but a disk that fails. Each block may take it seconds.
const UNREADABLE_MAX: usize = 16;
/// In the place of each byte that can't be read.
const LOST: u8 = 0xDB;

/// True when the disk has lost what it held at a place, and only that: EIO, and what else Linux calls it past the page cache.
pub(crate) fn is_unreadable(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(5 | 61 | 84))
}

/// Reads block by block what can't be read at once for this `error`.
fn read_by_block(file: &dyn VfsFile, pos: u64, buf: &mut [u8], error: io::Error) -> io::Result<usize> {
    let bytes = file.len()?;
    let len = usize::try_from(bytes.saturating_sub(pos)).unwrap_or(usize::MAX).min(buf.len());
    let (mut done, mut lost, mut is_there) = (0, 0, false);
    while done < len {
        let at = pos + done as u64;
        let next = done + (BLOCK - at % BLOCK) as usize;
        let block = &mut buf[done..next.min(len)];
        match file.read_at(block, at) {
            Ok(_) => is_there = true,
            Err(error) if lost < UNREADABLE_MAX && is_unreadable(&error) => {
                block.fill(LOST);
                lost += 1;
            }
            Err(error) => return Err(error),
        }
        done = next;
    }
    // A file of one block can't tell the one from the other.
    let reads = |at: u64| file.read_at(&mut [0], at).is_ok();
    let is_there = is_there || bytes <= BLOCK || [0, bytes / 2, bytes - 1].into_iter().any(reads);
    if is_there { Ok(len) } else { Err(error) }
}

/// Writes all buffers at `pos`. Of a block that is written in part the system reads the rest first: one that the disk has lost
/// is written as a whole, which makes it good again. What else was in it stays damage, and is nobody's behind what is `last` in
/// a file; but what stands before that was durable, and must be readable.
pub(crate) fn overwrite(file: &dyn VfsFile, bufs: &[IoSlice<'_>], pos: u64, last: bool) -> io::Result<()> {
    match file.write_at(bufs, pos) {
        Err(error) if is_unreadable(&error) => {}
        written => return written,
    }
    let bytes = bufs.iter().map(|buf| &**buf).collect::<Vec<_>>().concat();
    let (start, end, len) = (pos - pos % BLOCK, pos + bytes.len() as u64, file.len()?);
    let (before, whole) = ((pos - start) as usize, (end.next_multiple_of(BLOCK) - start) as usize);
    let mut blocks = if last { Vec::new() } else { read_vec(file, start, whole)? };
    blocks.resize(whole, 0);
    if last {
        file.read_at(&mut blocks[..before], start)?;
    }
    blocks[before..before + bytes.len()].copy_from_slice(&bytes);
    file.write_at(&[IoSlice::new(&blocks)], start)?;
    if start + whole as u64 > len { file.set_len(len.max(end)) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::SimVfs;

    /// 10,000 bytes, and the second of their three blocks is lost.
    fn file_with_a_hole() -> (SimVfs, Arc<dyn VfsFile>, Vec<u8>) {
        let (vfs, path) = (SimVfs::new(), Path::new("/file"));
        vfs.create_dir_all(Path::new("/")).unwrap();
        let bytes: Vec<u8> = (0..10_000).map(|at: u32| (at % 100) as u8).collect();
        let file = vfs.open(path, Open::Fresh).unwrap();
        file.write_at(&[IoSlice::new(&bytes)], 0).unwrap();
        vfs.lose_block(path, 1);
        (vfs, file, bytes)
    }

    #[test]
    fn a_lost_block_is_damage_and_a_lost_disk_an_error() {
        let (vfs, file, mut bytes) = file_with_a_hole();
        bytes[4096..8192].fill(LOST);
        for (pos, len) in [(0, 5), (4000, 200), (5000, 10), (8000, 500), (0, 20_000), (9_990, 50)] {
            let want = &bytes[pos..(pos + len).min(bytes.len())];
            assert!(read_vec(&*file, pos as u64, len).unwrap() == want, "{len} at {pos}");
        }
        vfs.fail_reads(Some("file"));
        assert!(read_vec(&*file, 0, 9_000).is_err_and(|error| is_unreadable(&error)));
    }

    #[test]
    fn a_lost_block_is_written_as_a_whole() {
        let (_, file, mut bytes) = file_with_a_hole();
        let new = [IoSlice::new(&[1; 5]), IoSlice::new(&[2; 5])];
        assert!(overwrite(&*file, &new, 5000, true).is_err(), "what stands before it must not be lost");
        overwrite(&*file, &new, 5000, false).unwrap();
        bytes[4096..8192].fill(LOST);
        bytes[5000..5005].fill(1);
        bytes[5005..5010].fill(2);
        assert!(read_vec(&*file, 0, 20_000).unwrap() == bytes);
    }
}
