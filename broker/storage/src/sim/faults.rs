//! What goes wrong with a disk besides the loss of what was not synced: it fills up, it refuses, it does not keep what it was
//! given, and it does not read what it has.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::path::Path;

use bytes::Bytes;

use super::SimVfs;
use super::disk::{Change, Inode};

/// Bytes that a disk loses, or reads wrong, together.
const BLOCK: u64 = 4096;

/// Numbers of the blocks that these bytes are in.
fn blocks(bytes: &Range<u64>) -> Range<u64> {
    if bytes.is_empty() { 0..0 } else { bytes.start / BLOCK..bytes.end.div_ceil(BLOCK) }
}

/// Blocks that are not read as they were written, by file and number.
#[derive(Debug, Default)]
pub(super) struct BadBlocks {
    /// Not at all, until one is written again as a whole.
    lost: BTreeSet<(Inode, u64)>,
    /// With this content, for now.
    misread: BTreeMap<(Inode, u64), Bytes>,
}

impl BadBlocks {
    /// What is left of it when the machine starts again.
    pub(super) fn after_reboot(&self) -> BadBlocks {
        BadBlocks { lost: self.lost.clone(), misread: BTreeMap::new() }
    }

    /// Puts into `buf`, which was read at `pos`, what the disk gives in truth.
    pub(super) fn read(&self, inode: Inode, pos: u64, buf: &mut [u8]) -> io::Result<()> {
        if self.lost.is_empty() && self.misread.is_empty() {
            return Ok(());
        }
        let end = pos + buf.len() as u64;
        for block in blocks(&(pos..end)) {
            if self.lost.contains(&(inode, block)) {
                return Err(unreadable());
            }
            let Some(other) = self.misread.get(&(inode, block)) else { continue };
            for (at, byte) in (block * BLOCK..end).zip(other).filter(|(at, _)| *at >= pos) {
                buf[(at - pos) as usize] = *byte;
            }
        }
        Ok(())
    }

    /// Whatever is written is read well from then on. But to write a part of a block the disk has to read the rest.
    pub(super) fn write(&mut self, inode: Inode, bytes: Range<u64>) -> io::Result<()> {
        let blocks = blocks(&bytes);
        let is_part = |block: u64| block * BLOCK < bytes.start || bytes.end < (block + 1) * BLOCK;
        if blocks.clone().any(|block| is_part(block) && self.lost.contains(&(inode, block))) {
            return Err(unreadable());
        }
        for block in blocks {
            self.lost.remove(&(inode, block));
            self.misread.remove(&(inode, block));
        }
        Ok(())
    }

    /// All of a file is read well, or it was emptied.
    pub(super) fn forget(&mut self, inode: Inode) {
        self.lost.retain(|(bad_blocks, _)| *bad_blocks != inode);
        self.misread.retain(|(bad_blocks, _), _| *bad_blocks != inode);
    }
}

/// What the system says of a block that the disk has given up.
pub(super) fn unreadable() -> io::Error {
    rustix::io::Errno::IO.into()
}

impl SimVfs {
    /// Gives a block of a file up: reading it fails from now on, and so does writing a part of it.
    pub fn lose_block(&self, path: &Path, block: u64) {
        let state = &mut *self.state.lock();
        state.bad_blocks.lost.extend(state.disk.names.get(path).map(|inode| (*inode, block)));
    }

    /// Gives all of a file back that was given up.
    pub fn find_blocks(&self, path: &Path) {
        let state = &mut *self.state.lock();
        if let Some(inode) = state.disk.names.get(path) {
            state.bad_blocks.forget(*inode);
        }
    }

    /// Reads of a block give `other` bytes, until it is written, the machine starts again, or [`SimVfs::read_well`].
    pub fn misread_block(&self, path: &Path, block: u64, other: impl Into<Bytes>) {
        let state = &mut *self.state.lock();
        state.bad_blocks.misread.extend(state.disk.names.get(path).map(|inode| ((*inode, block), other.into())));
    }

    /// Reads give what the disk has again.
    pub fn read_well(&self) {
        self.state.lock().bad_blocks.misread.clear();
    }

    /// Puts other bytes where a file has some, as a disk does that fails: no power loss brings back what was synced there.
    pub fn damage(&self, path: &Path, pos: u64, bytes: impl Into<Bytes>) {
        let mut state = self.state.lock();
        if let Some(inode) = state.disk.names.get(path).copied() {
            state.change(Change::Damage(inode, pos, bytes.into()));
        }
    }

    /// Flips one bit of a file, as [`SimVfs::damage`] does.
    pub fn flip_bit(&self, path: &Path, byte: u64, bit: u8) {
        let there = {
            let state = self.state.lock();
            let file = state.disk.names.get(path).and_then(|inode| state.disk.files.get(inode));
            file.and_then(|file| file.get(byte as usize)).copied()
        };
        if let Some(there) = there {
            self.damage(path, byte, vec![there ^ (1 << bit)]);
        }
    }

    /// Bytes the disk holds in all, or no limit.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.state.lock().capacity = bytes;
    }

    /// Syncs of files whose path contains this fail.
    pub fn fail_syncs(&self, part: Option<&str>) {
        self.state.lock().sync_fails = part.map(str::to_owned);
    }

    /// Writes to files whose path contains this fail.
    pub fn fail_writes(&self, part: Option<&str>) {
        self.state.lock().write_fails = part.map(str::to_owned);
    }

    /// Files can be opened for direct writes, but each such write is refused, as where blocks are larger.
    pub fn refuse_direct_writes(&self) {
        self.state.lock().refuses_direct = true;
    }

    /// Reads of files whose path contains this fail, also when the machine has started again.
    pub fn fail_reads(&self, part: Option<&str>) {
        self.state.lock().read_fails = part.map(str::to_owned);
    }
}

#[cfg(test)]
mod tests {
    use std::io::IoSlice;

    use super::*;
    use crate::sim::Loss;
    use crate::vfs::{Open, Vfs as _};

    /// What was written is still in the recording, and a crash begins with that.
    #[test]
    fn no_crash_mends_what_is_damaged() {
        let (vfs, path) = (SimVfs::new(), Path::new("/file"));
        vfs.create_dir_all(Path::new("/")).unwrap();
        vfs.record();
        let file = vfs.open(path, Open::Fresh).unwrap();
        file.write_at(&[IoSlice::new(&[7; 4])], 0).unwrap();
        file.sync_data().unwrap();
        vfs.sync_dir(Path::new("/")).unwrap();
        vfs.flip_bit(path, 1, 0);
        vfs.damage(path, 3, vec![9u8; 5]);
        for is_settled in [false, true] {
            if is_settled {
                vfs.settle();
            }
            for loss in [Loss::None, Loss::All, Loss::Some(3), Loss::TornLast(9)] {
                let found = vfs.crashed_at(vfs.trace_len(), loss).content(path);
                assert_eq!(found, Some(vec![7, 6, 7, 9]), "settled: {is_settled}, {loss:?}");
            }
        }
    }

    #[test]
    fn a_block_is_lost_or_read_wrong_until_it_is_written() {
        let (vfs, path) = (SimVfs::new(), Path::new("/file"));
        vfs.create_dir_all(Path::new("/")).unwrap();
        let file = vfs.open(path, Open::Fresh).unwrap();
        file.write_at(&[IoSlice::new(&[7; 12_000])], 0).unwrap();
        let read = |pos: u64, len: usize| {
            let mut bytes = vec![0; len];
            file.read_at(&mut bytes, pos).ok().map(|_| bytes)
        };
        vfs.misread_block(path, 0, vec![1u8; 4096]);
        vfs.lose_block(path, 1);
        assert_eq!((read(4094, 2), read(4095, 2), read(8192, 2)), (Some(vec![1, 1]), None, Some(vec![7, 7])));
        assert!(file.write_at(&[IoSlice::new(&[2; 4096])], 4095).is_err(), "the last byte of it can't be read");
        assert_eq!(read(4094, 2), Some(vec![1, 1]), "nothing was written");
        file.write_at(&[IoSlice::new(&[3; 4097])], 4095).unwrap();
        assert_eq!((read(4094, 3), read(8190, 4)), (Some(vec![7, 3, 3]), Some(vec![3, 3, 7, 7])));
        vfs.lose_block(path, 2);
        assert_eq!((read(12_000, 5), read(11_999, 1)), (Some(vec![0; 5]), None), "behind the end nothing is read");
        vfs.find_blocks(path);
        assert_eq!(read(11_999, 1), Some(vec![7]));
    }
}
