//! Block faults: lost writes, misdirected writes, wrong reads and unreadable blocks.
//!
//! A block holds parts of several entries of any group. These faults therefore only hit the run's weak machine, so that
//! each entry stays intact elsewhere. They only hit closed files: nothing records yet what the journal's last frames
//! held, so a node that loses them and is killed does not start again. A node also cannot start while the journal's
//! next block is unreadable, which may be in a recycled closed file. Unreadable journal blocks therefore recover.

use std::path::Path;

use busbar_storage::sim::{Loss, SimVfs, entries::closed};

use crate::rng::SimRng;

const BLOCK: usize = 4096;
/// The most blocks that one fault hits.
const BLOCKS: u64 = 3;

/// The kinds of block fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BlockFault {
    /// A write was lost: the block keeps its previous content.
    Stale,
    /// The block was written over another block instead of at its own position.
    Misdirected,
    /// Reads temporarily return the previous content.
    Misread,
    /// Reads fail: temporarily in the journal, and until the next write in a segment.
    Unreadable,
}

impl BlockFault {
    /// All kinds.
    pub(super) const ALL: [Self; 4] = [Self::Stale, Self::Misdirected, Self::Misread, Self::Unreadable];
}

/// Damages some blocks of closed log files. Returns false if no file is closed.
pub(super) fn corrupt(files: &SimVfs, block_fault: BlockFault, rng: &mut SimRng) -> bool {
    let paths = closed(&files.crashed_at(files.trace_len(), Loss::All));
    if paths.is_empty() {
        return false;
    }
    for _ in 0..rng.within(1..BLOCKS + 1) {
        let path = rng.pick(&paths);
        let content = files.content(path).unwrap_or_default();
        let block = rng.within(0..content.len().div_ceil(BLOCK).max(1) as u64);
        let at = block * BLOCK as u64;
        match block_fault {
            BlockFault::Stale => files.damage(path, at, previous_content(files, path, block)),
            BlockFault::Misdirected => {
                let other = rng.pick(&paths);
                let there = block_of(&content, block);
                files.damage(path, at, previous_content(files, path, block));
                files.damage(other, rng.within(0..block + 1) * BLOCK as u64, there);
            }
            BlockFault::Misread => files.misread_block(path, block, previous_content(files, path, block)),
            BlockFault::Unreadable => files.lose_block(path, block),
        }
    }
    true
}

/// Clears the temporary faults.
pub(super) fn repair(files: &SimVfs) {
    files.clear_misreads();
    files.paths().iter().filter(|path| is_journal(path)).for_each(|path| files.restore_blocks(path));
}

fn is_journal(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "journal")
}

fn block_of(content: &[u8], block: u64) -> Vec<u8> {
    content.chunks(BLOCK).nth(block as usize).map_or_else(|| vec![0; BLOCK], <[u8]>::to_vec)
}

/// A block's previous content: zeros in a segment. A recycled journal file has old frames, for which the same block of
/// another journal file stands in.
fn previous_content(files: &SimVfs, path: &Path, block: u64) -> Vec<u8> {
    let other = files.paths().into_iter().find(|other| is_journal(path) && is_journal(other) && other != path);
    block_of(&other.and_then(|other| files.content(&other)).unwrap_or_default(), block)
}
