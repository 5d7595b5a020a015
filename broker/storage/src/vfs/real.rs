//! [`Vfs`] on the operating system's files. Linux and other Unix systems.

use std::collections::BTreeMap;
use std::fs::{DirBuilder, File, OpenOptions, TryLockError};
use std::io::{self, IoSlice};
use std::os::fd::{AsFd as _, BorrowedFd};
#[cfg(target_os = "linux")]
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::fs::{DirBuilderExt as _, FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use super::{Open, SEPARATE_BUFFER_BYTES, Vfs, VfsFile, VfsLock, syncfs};
use crate::error::is_forbidden;

/// Maximum number of buffers in one `pwritev` call (the kernel's limit).
const SLICES_MAX: usize = 1024;
/// The alignment at which a write is split. A split inside a block could make the kernel read that block.
const SPLIT_BYTES: usize = SEPARATE_BUFFER_BYTES / 2;
/// The most bytes in one prefetch call. The kernel cuts a longer request to the device's read-ahead size.
#[cfg(target_os = "linux")]
const PREFETCH_BYTES: u64 = 64 << 10;

/// The file system of the machine.
#[derive(Debug, Default)]
pub struct RealVfs {
    /// Open handles of the directories used for `syncfs`. The kernel reports to each descriptor the writeback errors
    /// since it was opened. A new descriptor would miss errors that another caller has already seen.
    synced: Mutex<BTreeMap<PathBuf, Arc<File>>>,
    /// See [`RealVfs::for_reading`].
    is_for_reading: bool,
}

impl RealVfs {
    /// For a tool that only reads, perhaps from a read-only volume: existing files are opened without write access, and
    /// a lock needs none.
    pub fn for_reading() -> Self {
        Self { is_for_reading: true, ..Self::default() }
    }
}

#[derive(Debug)]
struct RealFile(File);

#[derive(Debug)]
struct RealLock {
    /// `None` if there is no lock file, and none can be created.
    _held: Option<File>,
}

impl VfsLock for RealLock {}

impl RealLock {
    /// Locks a file that can't be written. The lock is shared, because NFS grants an exclusive one only to a writer. It
    /// still excludes a node that uses the same volume through a writable mount.
    fn without_writing(path: &Path) -> io::Result<Option<Box<dyn VfsLock>>> {
        match File::open(path) {
            Ok(file) => Self::take(file, File::try_lock_shared),
            // A running node would have created the file.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Some(Box::new(Self { _held: None }))),
            Err(error) => Err(error),
        }
    }

    fn take(file: File, try_lock: fn(&File) -> Result<(), TryLockError>) -> io::Result<Option<Box<dyn VfsLock>>> {
        match try_lock(&file) {
            Ok(()) => Ok(Some(Box::new(Self { _held: Some(file) }))),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }
}

impl Vfs for RealVfs {
    fn open(&self, path: &Path, how: Open) -> io::Result<Arc<dyn VfsFile>> {
        let mut options = OpenOptions::new();
        options.read(true).write(how == Open::Fresh || !self.is_for_reading);
        if how == Open::Fresh {
            options.create(true).truncate(true);
        }
        Ok(Arc::new(RealFile(options.open(path)?)))
    }

    fn open_direct(&self, path: &Path, durable: bool) -> Option<Arc<dyn VfsFile>> {
        #[cfg(target_os = "linux")]
        {
            // Not rustix's DSYNC, which is O_SYNC on Linux: each write would also wait for the file's timestamps to
            // reach the file system's journal.
            let flags = libc::O_DIRECT | if durable { libc::O_DSYNC } else { 0 };
            let file = OpenOptions::new().read(true).write(!self.is_for_reading).custom_flags(flags).open(path).ok()?;
            Some(Arc::new(RealFile(file)))
        }
        #[cfg(not(target_os = "linux"))]
        {
            let _ = (path, durable);
            None
        }
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(dir)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in std::fs::read_dir(dir)? {
            names.push(entry?.file_name().to_string_lossy().into_owned());
        }
        Ok(names)
    }

    fn file_len(&self, path: &Path) -> io::Result<u64> {
        Ok(std::fs::metadata(path)?.len())
    }

    fn is_name_of(&self, path: &Path, file: &dyn VfsFile) -> io::Result<bool> {
        let named = rustix::fs::stat(path)?;
        let open = rustix::fs::fstat(file.descriptor().ok_or(io::ErrorKind::Unsupported)?)?;
        Ok((named.st_dev, named.st_ino) == (open.st_dev, open.st_ino))
    }

    fn check_access(&self, path: &Path) -> io::Result<()> {
        // `access` wakes no program that watches for writers. But it ignores capabilities, so only an open may refuse.
        let allowed = rustix::fs::access(path, rustix::fs::Access::READ_OK | rustix::fs::Access::WRITE_OK);
        allowed.or_else(|_| self.open(path, Open::Existing).map(drop))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        std::fs::rename(from, to)
    }

    fn link(&self, file: &Path, name: &Path) -> io::Result<()> {
        std::fs::hard_link(file, name)
    }

    fn links(&self, path: &Path) -> io::Result<u64> {
        Ok(std::fs::metadata(path)?.nlink())
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        std::fs::remove_file(path)
    }

    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        std::fs::remove_dir(dir)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        File::open(dir)?.sync_all()
    }

    fn device(&self, path: &Path) -> io::Result<u64> {
        Ok(std::fs::metadata(path)?.dev())
    }

    fn prepare_sync_all(&self, dir: &Path) -> io::Result<bool> {
        let handle = File::open(dir)?;
        let is_reliable = syncfs::is_reliable(&handle)?;
        if is_reliable {
            self.synced.lock().insert(dir.to_owned(), Arc::new(handle));
        }
        Ok(is_reliable)
    }

    fn sync_all(&self, dir: &Path) -> io::Result<()> {
        let handle = self.synced.lock().get(dir).cloned();
        syncfs::sync(&*handle.ok_or(io::ErrorKind::Unsupported)?)
    }

    fn available_bytes(&self, dir: &Path) -> io::Result<u64> {
        let stat = rustix::fs::statvfs(dir)?;
        Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
    }

    fn total_bytes(&self, dir: &Path) -> io::Result<u64> {
        let stat = rustix::fs::statvfs(dir)?;
        Ok(usable_bytes(&stat))
    }

    fn lock(&self, path: &Path) -> io::Result<Option<Box<dyn VfsLock>>> {
        match OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path) {
            Ok(file) => RealLock::take(file, File::try_lock),
            Err(error) if self.is_for_reading && is_forbidden(&error) => RealLock::without_writing(path),
            Err(error) => Err(error),
        }
    }

    #[cfg(target_os = "linux")]
    fn pipe(&self) -> io::Result<Box<dyn super::VfsPipe>> {
        Ok(Box::new(super::pipe::RealPipe::open()?))
    }
}

impl VfsFile for RealFile {
    fn read_at(&self, buf: &mut [u8], pos: u64) -> io::Result<usize> {
        let mut done = 0;
        while done < buf.len() {
            match self.0.read_at(&mut buf[done..], pos + done as u64) {
                Ok(0) => break,
                Ok(n) => done += n,
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                // With direct I/O, the read after a short last block is unaligned. That is the end of the file.
                Err(e) if e.kind() == io::ErrorKind::InvalidInput && done > 0 => break,
                Err(e) => return Err(e),
            }
        }
        Ok(done)
    }

    fn read_appending(&self, buf: &mut Vec<u8>, mut pos: u64) -> io::Result<()> {
        while buf.len() < buf.capacity() {
            match rustix::io::pread(&self.0, rustix::buffer::spare_capacity(buf), pos) {
                Ok(0) => break,
                Ok(n) => pos += n as u64,
                Err(rustix::io::Errno::INTR) => {}
                Err(e) => return Err(e.into()),
            }
        }
        Ok(())
    }

    #[cfg(target_os = "linux")]
    fn read_cached(&self, buf: &mut [u8], pos: u64) -> super::Residency {
        let flags = rustix::io::ReadWriteFlags::NOWAIT;
        match rustix::io::preadv2(&self.0, &mut [io::IoSliceMut::new(buf)], pos, flags) {
            Ok(read) if read == buf.len() => super::Residency::Cached,
            Ok(_) | Err(rustix::io::Errno::AGAIN) => super::Residency::Missed,
            Err(_) => super::Residency::Unknown,
        }
    }

    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        Some(self.0.as_fd())
    }

    fn write_at(&self, bufs: &[IoSlice<'_>], mut pos: u64) -> io::Result<()> {
        let mut owned: Vec<IoSlice<'_>> = bufs.to_vec();
        let mut rest = &mut owned[..];
        IoSlice::advance_slices(&mut rest, 0); // drops leading empty buffers
        while !rest.is_empty() {
            let written = rustix::io::pwritev(&self.0, &next_call(rest, pos), pos);
            match written {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(n) => {
                    pos += n as u64;
                    IoSlice::advance_slices(&mut rest, n);
                }
                Err(rustix::io::Errno::INTR) => {}
                Err(e) => return Err(e.into()),
            }
        }
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        self.0.sync_data()
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.set_len(len)
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        #[cfg(target_os = "linux")]
        {
            rustix::fs::fallocate(&self.0, rustix::fs::FallocateFlags::empty(), 0, len).map_err(|error| match error {
                rustix::io::Errno::OPNOTSUPP | rustix::io::Errno::NOSYS => io::ErrorKind::Unsupported.into(),
                other => other.into(),
            })
        }
        #[cfg(not(target_os = "linux"))]
        {
            let _ = len;
            Err(io::ErrorKind::Unsupported.into())
        }
    }

    #[cfg(target_os = "linux")]
    fn prefetch(&self, pos: u64, len: u64) {
        for at in (pos..pos + len).step_by(PREFETCH_BYTES as usize) {
            let len = std::num::NonZeroU64::new(PREFETCH_BYTES.min(pos + len - at));
            let _ = rustix::fs::fadvise(&self.0, at, len, rustix::fs::Advice::WillNeed);
        }
    }

    #[cfg(target_os = "linux")]
    fn drop_page_cache(&self, bytes: std::ops::Range<u64>) {
        if let Some(len) = std::num::NonZeroU64::new(bytes.end - bytes.start) {
            let _ = rustix::fs::fadvise(&self.0, bytes.start, Some(len), rustix::fs::Advice::DontNeed);
        }
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }
}

/// The prefix of `bufs` that one system call writes at `pos`. If `bufs` has two long buffers, the prefix ends near the
/// end of the first. The page cache allocates units of up to a call's length and drops only whole units, so one group's
/// entry would otherwise keep its neighbours in memory.
fn next_call<'a>(bufs: &'a [IoSlice<'a>], pos: u64) -> Vec<IoSlice<'a>> {
    let bufs = &bufs[..bufs.len().min(SLICES_MAX)];
    let mut long_bufs = bufs.iter().enumerate().filter(|(_, buf)| buf.len() >= SEPARATE_BUFFER_BYTES);
    let Some((first_long_at, first_long)) = long_bufs.next() else { return bufs.to_vec() };
    if long_bufs.next().is_none() {
        return bufs.to_vec();
    }

    // End the call at the last aligned file position within the first long buffer.
    let first_long_end = pos + bufs[..=first_long_at].iter().map(|buf| buf.len() as u64).sum::<u64>();
    let unaligned_bytes = (first_long_end % SPLIT_BYTES as u64) as usize;
    let mut call = bufs[..first_long_at].to_vec();
    call.push(IoSlice::new(&first_long[..first_long.len() - unaligned_bytes]));
    call
}

/// Reserved blocks are neither used nor available. Leaving them out makes a disk as full as `df` says.
fn usable_bytes(stat: &rustix::fs::StatVfs) -> u64 {
    let reserved = stat.f_bfree.saturating_sub(stat.f_bavail);
    stat.f_blocks.saturating_sub(reserved).saturating_mul(stat.f_frsize)
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn a_reader_needs_no_write_access_and_still_excludes_a_node() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("LOCK");
        assert!(RealLock::without_writing(&path).unwrap().is_some());
        assert!(!path.exists());

        let node = RealVfs::default().lock(&path).unwrap();
        assert!(RealLock::without_writing(&path).unwrap().is_none());
        drop(node);
        let _reader = RealLock::without_writing(&path).unwrap().unwrap();
        assert!(RealVfs::default().lock(&path).unwrap().is_none());

        let file = RealVfs::for_reading().open(&path, Open::Existing).unwrap();
        assert!(file.write_at(&[IoSlice::new(b"x")], 0).is_err());
    }

    #[test]
    fn the_size_of_a_disk_leaves_out_reserved_blocks() {
        let mut stat = rustix::fs::statvfs("/").unwrap();
        stat.f_frsize = 4096;
        stat.f_blocks = 100;
        stat.f_bfree = 30;
        stat.f_bavail = 25;

        assert_eq!(usable_bytes(&stat), 95 * 4096);
    }

    #[test]
    fn a_write_of_long_buffers_is_split_at_aligned_offsets_and_arrives_whole() {
        let bytes: Vec<u8> = (0..500_000_u32).map(|at| (at % 251) as u8).collect();
        let bufs = [0..80, 80..200_000, 200_000..350_001, 350_001..500_000].map(|range| IoSlice::new(&bytes[range]));
        assert_eq!(7 + next_call(&bufs, 7).iter().map(|buf| buf.len()).sum::<usize>(), 3 * SPLIT_BYTES);
        let file = tempfile::NamedTempFile::new().unwrap();
        RealVfs::default().open(file.path(), Open::Existing).unwrap().write_at(&bufs, 7).unwrap();
        assert!(std::fs::read(file.path()).unwrap()[7..] == bytes[..]);
    }

    #[test]
    fn each_separate_buffer_takes_a_call_of_its_own() {
        let zeros = vec![0; SEPARATE_BUFFER_BYTES];
        let bufs = [IoSlice::new(&zeros); 4];
        for written in 0..bufs.len() {
            let call = next_call(&bufs[written..], (written * SEPARATE_BUFFER_BYTES) as u64);
            assert_eq!(call.iter().map(|buf| buf.len()).collect::<Vec<_>>(), [SEPARATE_BUFFER_BYTES]);
        }
    }

    #[test]
    fn a_durable_write_waits_for_its_data_and_not_for_the_files_times() {
        let dir = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        let path = dir.path().join("file");
        std::fs::write(&path, [0; 4096]).unwrap();
        let _open = RealVfs::default().open_direct(&path, true).expect("the checkout's file system has O_DIRECT");
        let is_it = |entry: &std::fs::DirEntry| std::fs::read_link(entry.path()).is_ok_and(|target| target == path);
        let open = std::fs::read_dir("/proc/self/fd").unwrap().flatten().find(is_it).expect("it is open");
        let about = std::fs::read_to_string(Path::new("/proc/self/fdinfo").join(open.file_name())).unwrap();
        let flags = about.lines().find_map(|line| line.strip_prefix("flags:")).expect("flags").trim();
        let flags = i32::from_str_radix(flags, 8).expect("an octal number");
        assert_eq!(flags & libc::O_SYNC, libc::O_DSYNC);
    }
}
