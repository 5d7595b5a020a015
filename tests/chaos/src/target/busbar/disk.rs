//! The full-disk fault. All nodes share the machine's disk, so it is never really filled. The nodes are configured to
//! keep half of the free space in reserve, and a ballast file takes the rest. Its blocks are allocated, not written.

use std::{env::temp_dir, fs::File};

use anyhow::Context as _;
use rustix::fs::{FallocateFlags, fallocate, statfs, statvfs};
use tempfile::tempfile_in;

/// How far the free space drops below the nodes' reserve.
const MARGIN_BYTES: u64 = 256 << 20;
/// The magic number of tmpfs, where allocated blocks use memory.
const TMPFS: u64 = 0x0102_1994;

/// The disk that holds the nodes' directories.
#[derive(Debug)]
pub(super) struct Disk {
    reserve: u64,
    is_memory: bool,
    /// The ballast file. It is unlinked, so it disappears however this process exits.
    ballast: Option<File>,
}

fn free_bytes() -> anyhow::Result<u64> {
    let disk = statvfs(temp_dir()).context("query the file system")?;
    Ok(disk.f_bavail * disk.f_frsize)
}

impl Disk {
    pub(super) fn measure() -> anyhow::Result<Self> {
        let is_memory = statfs(temp_dir()).context("query the file system")?.f_type as u64 == TMPFS;
        Ok(Self { reserve: free_bytes()? / 2, is_memory, ballast: None })
    }

    /// The bytes that the nodes must keep free.
    pub(super) fn reserve(&self) -> u64 {
        self.reserve
    }

    /// Fills the disk. Returns false if that is not possible.
    pub(super) fn fill(&mut self) -> anyhow::Result<bool> {
        if self.is_memory || self.ballast.is_some() {
            return Ok(false);
        }
        let bytes = free_bytes()?.saturating_sub(self.reserve) + MARGIN_BYTES;
        let ballast = tempfile_in(temp_dir())?;
        // Some file systems don't support `fallocate`.
        let is_filled = fallocate(&ballast, FallocateFlags::empty(), 0, bytes).is_ok();
        self.ballast = is_filled.then_some(ballast);
        Ok(is_filled)
    }

    pub(super) fn free(&mut self) {
        self.ballast = None;
    }
}
