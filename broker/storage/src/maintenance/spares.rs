//! Creates, enlarges, zero-fills and deletes the spare files of the journal ring.
//!
//! The writer may be waiting for a spare, so `queue.wake` follows each one that becomes available.
//!
//! Rejected options:
//! - Zero-filling with direct I/O: the first pass would allocate the pages while acknowledgements wait. Buffered
//!   filling only slows a new cluster's first seconds.
//! - Replacing preallocated files with filled ones: with the `discard` mount option, a deletion trims block by block.
//! - Direct I/O into preallocated files is slower than writing them through the page cache.
//! - `FALLOC_FL_WRITE_ZEROES` needs Linux 6.17 and a disk that supports it.

use std::io::{self, IoSlice};
use std::path::Path;
use std::time::{Duration, Instant};

use crate::journal::file::{Spare, file_name};
use crate::journal::header::BLOCK;
use crate::shared::Core;
use crate::vfs::{Open, SEPARATE_BUFFER_BYTES, Vfs, read_vec};

/// Bytes of zeros written between two syncs of a new file, when the ring is short of files.
const ZERO_STEP: u64 = 4 << 20;

/// Like `ZERO_STEP`, when there is no urgency. The step is smaller, so the journal's next sync waits less for the disk.
const ZERO_STEP_QUIET: u64 = 512 << 10;

/// Adds a file to the ring: zero-filled, or only preallocated if the ring is busy.
///
/// Zero-filling makes the file's later syncs cheaper, but takes disk time that a busy journal needs. The ring wants
/// files larger than `usual` when many groups write, so that each group's part is worth hard-linking as a segment. Such
/// files are created only by preallocation.
pub(crate) fn add_file(core: &Core) -> io::Result<()> {
    let usual = core.options.file_bytes;
    let free = core.vfs.available_bytes(&core.journal_dir()).unwrap_or(u64::MAX);
    // Fail early: a write that fills the disk would take the last space from all other users.
    if free < usual {
        return Err(io::ErrorKind::StorageFull.into());
    }

    let ring = &core.ring;
    let dir = core.journal_dir();
    let wanted = ring.file_bytes(usual);
    let bytes = if core.has_space_for(wanted) { wanted } else { usual };

    if ring.defers_zero_fill() {
        let spare = match preallocate(&*core.vfs, &dir, ring.new_slot(), bytes) {
            Err(error) if is_full(&error) && bytes > usual => {
                let permanently = false;
                ring.disable_large_files(permanently);
                preallocate(&*core.vfs, &dir, ring.new_slot(), usual)?
            }
            spare => spare?,
        };
        if let Some(spare) = spare {
            ring.added(spare);
            core.queue.wake();
            return Ok(());
        }

        let permanently = true; // the file system cannot preallocate
        ring.disable_large_files(permanently);
    }

    add_zero_filled(core)
}

fn add_zero_filled(core: &Core) -> io::Result<()> {
    let dir = core.journal_dir();
    let mut worked = Duration::ZERO;
    let mut pace = |took, written| {
        worked += took;
        core.pace_after(took, written);
        if core.ring.is_urgent() { ZERO_STEP } else { ZERO_STEP_QUIET }
    };

    let slot = core.ring.new_slot();
    let spare = new_file(&*core.vfs, &dir, slot, core.options.file_bytes, &mut pace).inspect_err(|_| {
        let _ = core.vfs.remove_file(&dir.join(file_name(slot)).with_extension("new"));
    })?;

    core.ring.note_zeroed(spare.bytes, worked);
    core.ring.added(spare);
    core.queue.wake();
    Ok(())
}

/// Extends a spare to more than `needed` bytes. Returns false if the disk has no space for that.
pub(crate) fn enlarge(core: &Core, spare: &mut Spare, needed: u64) -> io::Result<bool> {
    // Leave room for the small frames that follow a large entry.
    let bytes = (needed + core.options.file_bytes / 8).next_multiple_of(BLOCK);
    if core.vfs.available_bytes(&core.journal_dir()).is_ok_and(|free| free < bytes - spare.bytes) {
        return Ok(false);
    }

    match spare.file.allocate(bytes) {
        Err(error) if is_full(&error) => return spare.file.set_len(spare.bytes).map(|()| false),
        Err(error) if error.kind() == io::ErrorKind::Unsupported => spare.file.set_len(bytes)?,
        allocated => allocated?,
    }

    // Sync the new length first: recovery ignores a header that states more bytes than its file has.
    spare.file.sync_data()?;
    spare.bytes = bytes;
    Ok(true)
}

/// Writes zeros over a spare's preallocated blocks. Stops early if the ring urgently needs the file.
pub(crate) fn zero_fill(core: &Core, mut spare: Spare) -> io::Result<()> {
    let ring = &core.ring;
    let usual = core.options.file_bytes;
    let zeros = vec![0; ZERO_STEP_QUIET as usize];
    let mut result = Ok(());

    // An enlarged file that was never used shrinks to the configured size.
    if spare.bytes > usual && spare.filled_to == 0 {
        result = spare.file.set_len(usual);
        if result.is_ok() {
            spare.bytes = usual;
        }
    }

    while spare.filled_to < spare.bytes && result.is_ok() && !ring.is_urgent() && !ring.is_stopping() {
        let len = ZERO_STEP_QUIET.min(spare.bytes - spare.filled_to);
        let began = Instant::now();
        result = spare.file.write_at(&[IoSlice::new(&zeros[..len as usize])], spare.filled_to);
        result = result.and_then(|()| spare.file.sync_data());
        if result.is_ok() {
            spare.filled_to += len;
            // Drop the cached pages so that the next step reuses them, which is cheaper than allocating new pages.
            spare.file.drop_page_cache(0..spare.bytes);
            core.pace_after(began.elapsed(), len);
        }
    }

    ring.return_spare(spare);
    core.queue.wake();
    result
}

/// Overwrites whatever a spare still holds with zeros. Returns false if the ring urgently needed the file first.
pub(crate) fn erase(core: &Core, spare: &Spare) -> io::Result<bool> {
    for pos in (0..spare.bytes).step_by(ZERO_STEP_QUIET as usize) {
        if core.ring.is_urgent() || core.ring.is_stopping() {
            return Ok(false);
        }

        let began = Instant::now();
        let mut bytes = read_vec(&*spare.file, pos, ZERO_STEP_QUIET as usize)?;
        if !is_zero(&bytes) {
            bytes.fill(0);
            spare.file.write_at(&[IoSlice::new(&bytes)], pos)?;
            spare.file.sync_data()?;
            core.pace_after(began.elapsed(), bytes.len() as u64);
        }
    }

    // An earlier process may have written zeros without syncing them.
    spare.file.sync_data().map(|()| true)
}

pub(crate) fn is_zero(bytes: &[u8]) -> bool {
    const ZEROS: [u8; 4096] = [0; 4096];
    bytes.chunks(ZEROS.len()).all(|chunk| *chunk == ZEROS[..chunk.len()])
}

/// Deletes one file that the ring does not need. Returns false if there is none.
pub(crate) fn shrink(core: &Core) -> io::Result<bool> {
    let Some(spare) = core.ring.shrink(&core.options) else { return Ok(false) };
    let dir = core.journal_dir();
    core.vfs.remove_file(&dir.join(file_name(spare.slot)))?;
    core.vfs.sync_dir(&dir)?;
    Ok(true)
}

/// Creates a zero-filled journal file. Overwriting allocated blocks lets later syncs skip metadata updates. `pace` gets
/// the duration and size of the last step, may sleep, and returns the size of the next step.
pub(crate) fn new_file(
    vfs: &dyn Vfs,
    dir: &Path,
    slot: u32,
    bytes: u64,
    pace: &mut dyn FnMut(Duration, u64) -> u64,
) -> io::Result<Spare> {
    let path = dir.join(file_name(slot));
    let unfinished = path.with_extension("new");
    let file = vfs.open(&unfinished, Open::Fresh)?;

    let zeros = vec![0; ZERO_STEP.min(bytes) as usize];
    let mut pos = 0;
    let mut took = Duration::ZERO;
    let mut len = 0;
    while pos < bytes {
        let step_bytes = pace(took, len);
        len = step_bytes.min(zeros.len() as u64).min(bytes - pos);
        let began = Instant::now();
        // The journal reuses these pages. Each direct write drops the whole unit of the page cache that it touches, so
        // units of megabytes would lose most of the entries before a small batch.
        let pieces: Vec<_> = zeros[..len as usize].chunks(SEPARATE_BUFFER_BYTES).map(IoSlice::new).collect();
        file.write_at(&pieces, pos)?;
        file.sync_data()?;
        pos += len;
        took = began.elapsed();
    }

    vfs.rename(&unfinished, &path)?;
    vfs.sync_dir(dir)?;
    Ok(Spare { slot, bytes, file, filled_to: bytes })
}

/// Creates a journal file by preallocation, without writing it. Returns `None` if the file system does not support
/// that.
fn preallocate(vfs: &dyn Vfs, dir: &Path, slot: u32, bytes: u64) -> io::Result<Option<Spare>> {
    let path = dir.join(file_name(slot));
    let unfinished = path.with_extension("new");
    let file = vfs.open(&unfinished, Open::Fresh)?;
    match file.allocate(bytes).and_then(|()| file.sync_data()) {
        Ok(()) => {}
        Err(error) => {
            vfs.remove_file(&unfinished)?;
            return if error.kind() == io::ErrorKind::Unsupported { Ok(None) } else { Err(error) };
        }
    }

    vfs.rename(&unfinished, &path)?;
    vfs.sync_dir(dir)?;
    Ok(Some(Spare { slot, bytes, file, filled_to: 0 }))
}

/// A `pace` function that never sleeps, for a file that a caller is waiting for.
pub(crate) fn unpaced(_: Duration, _: u64) -> u64 {
    ZERO_STEP
}

pub(crate) fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}
