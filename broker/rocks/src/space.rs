//! The disk space that lets the store open and write on a full disk.
//!
//! RocksDB needs free space to open, and retention can't delete a segment before a checkpoint is stored. So the store's
//! directory holds a reserve file, which is deleted when the disk is full and created again when there is room.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::MetadataExt as _,
    path::Path,
};

pub(crate) const RESERVE_FILE: &str = "reserve";
/// The size of the reserve: enough to flush both write buffers and start a new manifest. The reserve is smaller than
/// the smallest journal file, so the journal cannot take the released space.
pub(crate) const RESERVE_BYTES: u64 = 15 << 20;

/// Free bytes on the file system of `dir`. Unlimited if that is unknown, so that the next write decides.
pub(crate) fn free_bytes(dir: &Path) -> u64 {
    rustix::fs::statvfs(dir).map_or(u64::MAX, |stat| stat.f_bavail.saturating_mul(stat.f_frsize))
}

/// Creates the reserve file if it is missing and the disk has room for it twice.
pub(crate) fn restore_reserve(dir: &Path) {
    let path = dir.join(RESERVE_FILE);
    // Count blocks, because a backup tool may have made the file sparse.
    let is_there = fs::metadata(&path).is_ok_and(|file| file.blocks() * 512 >= RESERVE_BYTES);
    if !is_there
        && free_bytes(dir) >= 2 * RESERVE_BYTES
        && let Err(error) = File::create(&path).and_then(|file| allocate(&file))
    {
        tracing::debug!(path = %path.display(), %error, "can't allocate the state store's reserve");
    }
}

#[cfg(target_os = "linux")]
fn allocate(file: &File) -> io::Result<()> {
    Ok(rustix::fs::fallocate(file, rustix::fs::FallocateFlags::empty(), 0, RESERVE_BYTES)?)
}

#[cfg(not(target_os = "linux"))]
fn allocate(_: &File) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Deletes the reserve file, so that RocksDB can use its space.
pub(crate) fn release_reserve(dir: &Path) {
    if fs::remove_file(dir.join(RESERVE_FILE)).is_ok() {
        tracing::warn!(dir = %dir.display(), "the disk is full: the state store uses its reserve");
    }
}

/// Frees the blocks that a killed process had preallocated beyond the ends of RocksDB's logs. The store must be closed.
pub(crate) fn release_preallocated(dir: &Path) {
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.ends_with(".log") || name.starts_with("MANIFEST-") {
            let file = File::options().write(true).open(entry.path());
            if let Err(error) = file.and_then(|file| file.set_len(file.metadata()?.len())) {
                tracing::debug!(name, %error, "can't free preallocated blocks");
            }
        }
    }
}
