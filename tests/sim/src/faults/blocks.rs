//! Blocks that a disk keeps badly: it never wrote them, or in the wrong place, or does not read them as they are.
//!
//! A block holds parts of several entries, whosever they are. So this happens at the weak place only, and each entry is
//! intact elsewhere. And it happens to files that are closed: behind the journal's last frames nothing tells yet what stood
//! there, and a node that is killed then does not start again. Nor does it while the disk can't read the block that the journal
//! goes on in, which may be one of a closed file that is used again: so those of the journal come back.

use std::path::Path;

use busbar_storage::sim::{Loss, SimVfs, entries::closed};

use crate::dice::Dice;

const BLOCK: usize = 4096;
/// Blocks that are met at one time, at most.
const BLOCKS: u64 = 3;

/// What is wrong with a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Corruption {
    /// A write never got there: it holds what stood there before.
    Stale,
    /// It was written in the place of another one, and is not in its own.
    Misdirected,
    /// Reads give what stood there before, for a while.
    Misread,
    /// It can't be read: in the journal for a while, in a segment until it is written.
    Unreadable,
}

impl Corruption {
    /// All of them.
    pub(super) const ALL: [Self; 4] = [Self::Stale, Self::Misdirected, Self::Misread, Self::Unreadable];
}

/// Spoils some blocks of a log's files; false when none of them is closed.
pub(super) fn spoil(files: &SimVfs, corruption: Corruption, dice: &mut Dice) -> bool {
    let paths = closed(&files.crashed_at(files.trace_len(), Loss::All));
    if paths.is_empty() {
        return false;
    }
    for _ in 0..dice.within(1..BLOCKS + 1) {
        let path = dice.pick(&paths);
        let content = files.content(path).unwrap_or_default();
        let block = dice.within(0..content.len().div_ceil(BLOCK).max(1) as u64);
        let at = block * BLOCK as u64;
        match corruption {
            Corruption::Stale => files.damage(path, at, former(files, path, block)),
            Corruption::Misdirected => {
                let (other, there) = (dice.pick(&paths), block_of(&content, block));
                files.damage(path, at, former(files, path, block));
                files.damage(other, dice.within(0..block + 1) * BLOCK as u64, there);
            }
            Corruption::Misread => files.misread_block(path, block, former(files, path, block)),
            Corruption::Unreadable => files.lose_block(path, block),
        }
    }
    true
}

/// Ends what does not last.
pub(super) fn repair(files: &SimVfs) {
    files.read_well();
    files.paths().iter().filter(|path| is_journal(path)).for_each(|path| files.find_blocks(path));
}

fn is_journal(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "journal")
}

fn block_of(content: &[u8], block: u64) -> Vec<u8> {
    content.chunks(BLOCK).nth(block as usize).map_or_else(|| vec![0; BLOCK], <[u8]>::to_vec)
}

/// What stood in a block before: nothing in a segment; in a journal file what an earlier use has left, which looks like what
/// another file has there.
fn former(files: &SimVfs, path: &Path, block: u64) -> Vec<u8> {
    let other = files.paths().into_iter().find(|other| is_journal(path) && is_journal(other) && other != path);
    block_of(&other.and_then(|other| files.content(&other)).unwrap_or_default(), block)
}
