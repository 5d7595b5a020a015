//! Journal recovery: finds the end of the newest file, and the entries that are damaged or lost.
//!
//! ```text
//!   all headers ─▶ the newest generation ─▶ the older files that it requires ─▶ replay, oldest first
//! ```
//!
//! - Older files end with a seal. Anything unreadable in them is damage.
//! - The newest file may have a **torn tail**: bytes after the last good frame that were never known to be durable.
//!   They are saved to a separate file and cut off. Every frame records how far its file was durable when it was
//!   written, and so does the superblock ([`super::superblock`]). Bad bytes below either position are **damage**.
//! - A frame header with one wrong byte is corrected by its checksum and written back ([`crate::frame::correct`]), so
//!   one bad byte never prevents startup.
//! - A bad payload under a valid header damages only that entry. It is reported and never served, and recovery
//!   continues. This also applies at the end of the newest file if the payload shows bit rot and not a torn write: the
//!   entry may have been acknowledged, and a replica must not forget it.
//! - After unreadable frames or a missing file, the next snapshot (in the next file or the superblock) restores the
//!   groups' hard states. Entries that are then in no file are **lost**. Like damaged entries, they are never served
//!   and must come from other replicas.
//! - If frames after the last snapshot are lost, recovery fails without changing the disk, because they may include a
//!   vote.

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use busbar_planted::{Bug, planted};
use bytes::Bytes;
use parking_lot::Mutex;

use self::discover::{Candidate, candidates, damage, in_use, newest, reuse};
use self::replay::Replay;
use super::active::Active;
use super::file::{JournalFile, Spare};
use super::header::FileHeader;
use super::superblock::{self, Superblock};
use crate::error::OpenError;
use crate::frame::correct::{correct_short, is_bit_rot};
use crate::frame::{ALIGN, DecodedHeader, FileSalt, HEADER, Kind, u32_at};
use crate::group::state::GroupState;
use crate::hard_state::Snapshot;
use crate::scan::{Found, Scanner, Search, probe_after};
use crate::types::GroupId;
use crate::vfs::{Open, Vfs, is_unreadable, read_vec};

mod discover;
mod entry_index;
mod replay;

/// Bytes per write when the newest file's tail is written again.
const REWRITTEN_AT_ONCE: u64 = 64 << 10;
/// Maximum number of bytes saved from a torn tail.
const TORN_BYTES_MAX: u64 = 1 << 20;
/// Maximum number of saved torn tails.
const TORN_FILES_MAX: usize = 16;

/// The unreadable bytes cut from the end of the newest journal file. They were never known to be durable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TornTail {
    /// Generation of the file.
    pub generation: u64,
    /// Where the readable part ends.
    pub position: u64,
    /// The file with a bounded copy of the bytes. `None` if it could not be written or too many copies exist.
    pub saved_as: Option<PathBuf>,
}

/// An entry whose stored bytes are damaged. It is never served and must be repaired from another replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DamagedEntry {
    /// Group.
    pub group: GroupId,
    /// Term of the entry.
    pub term: u64,
    /// Index of the entry.
    pub index: u64,
    /// File and position, or a note that no file holds the entry.
    pub location: String,
}

/// The results of recovery.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecoveryReport {
    /// Number of groups.
    pub groups: usize,
    /// Journal files read.
    pub files: usize,
    /// Frames read.
    pub frames: u64,
    /// Bytes read.
    pub bytes: u64,
    /// The torn tail, if there was one.
    pub torn: Option<TornTail>,
    /// Damaged entries still in the journal, and lost ones.
    pub damaged: Vec<DamagedEntry>,
    /// Number of single-byte errors that were corrected.
    pub corrected: u64,
    /// Directories and files that belong to no group. They were left untouched.
    pub orphans: Vec<PathBuf>,
    /// Whether the previous run shut down cleanly.
    pub clean: bool,
}

/// Everything the engine starts with.
pub(crate) struct Recovered {
    pub(crate) groups: BTreeMap<GroupId, GroupState>,
    pub(crate) written: Snapshot,
    pub(crate) active: Option<Active>,
    pub(crate) sealed: VecDeque<Arc<JournalFile>>,
    pub(crate) spares: VecDeque<Spare>,
    pub(crate) generation: u64,
    pub(crate) opened: u64,
    pub(crate) next_slot: u32,
    /// Which of the two superblock files to write next.
    pub(crate) next_superblock: usize,
    pub(crate) report: RecoveryReport,
}

/// Recovers the journal in `dir`. `has_segments` says that segments exist, so a journal must exist too.
pub(crate) fn recover(vfs: &dyn Vfs, dir: &Path, file_bytes: u64, has_segments: bool) -> Result<Recovered, OpenError> {
    let mut candidates = candidates(vfs, dir)?;
    let next_slot = candidates.iter().map(|c| c.slot + 1).max().unwrap_or(0);
    // An upper bound on lost entries, derived from the journal's capacity.
    let journal_bytes = candidates.iter().map(|c| c.bytes).sum::<u64>().saturating_add(file_bytes);
    let lost_max = journal_bytes / HEADER as u64 * 2;

    let (superblock, next_superblock) = superblock::read(vfs, dir)?;
    let newest = newest(dir, &mut candidates, has_segments, superblock.as_ref())?;

    let mut recovery =
        Recovery { vfs, dir, superblock: None, replay: Replay::default(), report: RecoveryReport::default() };
    let mut active = None;
    let mut sealed = VecDeque::new();
    let mut spares = candidates;
    if let Some(header) = newest {
        recovery.superblock = superblock.filter(|superblock| superblock.header.generation == header.generation);
        let run;
        (run, spares) = in_use(spares, &header)?;
        (active, sealed) = recovery.read_run(&run)?;
    }

    let Recovery { replay, mut report, .. } = recovery;
    report.frames = replay.frames;
    let opened = replay.opened.max(newest.map_or(0, |header| header.opened));
    let (groups, written) =
        replay.finish(lost_max).map_err(|detail| OpenError::Corrupt { location: dir.display().to_string(), detail })?;

    report.damaged.retain(|d| groups.get(&d.group).is_some_and(|inner| inner.damaged.contains(&d.index)));
    report.damaged.reverse(); // keep a relocated entry's newest location
    let mut seen = HashSet::new();
    report.damaged.retain(|d| seen.insert((d.group, d.index)));
    report.damaged.reverse();
    report.damaged.extend(groups.iter().flat_map(|(group, inner)| lost(*group, inner)));
    report.groups = groups.len();

    let spares = reuse(vfs, spares, file_bytes)?;
    let generation = newest.map_or(0, |header| header.generation);
    Ok(Recovered { groups, written, active, sealed, spares, generation, opened, next_slot, next_superblock, report })
}

/// The entries of a group that are in no file.
fn lost(group: GroupId, inner: &GroupState) -> impl Iterator<Item = DamagedEntry> {
    let slots = inner.damaged.iter().filter_map(|index| Some((*index, inner.slots.get(*index)?)));
    let lost = slots.filter(|(_, slot)| slot.is_lost());
    lost.map(move |(index, slot)| DamagedEntry {
        group,
        term: slot.term,
        index,
        location: "no journal file".to_owned(),
    })
}

fn payload_of(c: &Candidate, pos: u64, read: &DecodedHeader) -> Result<Vec<u8>, OpenError> {
    read_vec(&*c.file, pos + HEADER as u64, read.head.len as usize).map_err(OpenError::io("read", &c.path))
}

/// Whether the bad payload of the frame at `pos` was once intact.
fn payload_has_bit_rot(c: &Candidate, pos: u64, read: &DecodedHeader) -> Result<bool, OpenError> {
    Ok(is_bit_rot(&payload_of(c, pos, read)?, pos + HEADER as u64, read.head.payload_crc))
}

/// Writes the bytes in `from..to` again and syncs them; the file was durable up to `from`. A sync alone is not enough:
/// after a failed sync, Linux keeps the pages but marks them clean. The `bad` ranges are skipped, because the disk may
/// still return their original bytes later.
fn rewrite_tail(c: &Candidate, mut from: u64, to: u64, bad: &[Range<u64>]) -> Result<(), OpenError> {
    let skipped_ranges = bad.iter().cloned().chain(std::iter::once(to..to));
    for skipped in skipped_ranges {
        while from < skipped.start {
            let mut bytes = vec![0; REWRITTEN_AT_ONCE.min(skipped.start - from) as usize];
            let rewritten = match c.file.read_at(&mut bytes, from) {
                Err(error) if is_unreadable(&error) => Ok(()),
                read => read.and_then(|read| c.file.write_at(&[io::IoSlice::new(&bytes[..read])], from)),
            };
            rewritten.map_err(OpenError::io("rewrite", &c.path))?;
            from += bytes.len() as u64;
        }
        from = from.max(skipped.end);
    }

    c.file.sync_data().map_err(OpenError::io("sync", &c.path))
}

type Files = (Option<Active>, VecDeque<Arc<JournalFile>>);

struct Recovery<'a> {
    vfs: &'a dyn Vfs,
    dir: &'a Path,
    /// The superblock, if it describes the newest file.
    superblock: Option<Superblock>,
    replay: Replay,
    report: RecoveryReport,
}

impl Recovery<'_> {
    /// Replays the files, oldest first. A freed file may have been partly overwritten at a power loss. That is
    /// harmless, because a freed file holds no live entries.
    fn read_run(&mut self, run: &[Candidate]) -> Result<Files, OpenError> {
        let mut sealed = VecDeque::new();
        let mut active = None;
        let mut next = None;
        self.report.files = run.len();

        for (n, c) in run.iter().enumerate() {
            let header = c.header.ok_or_else(|| damage(&c.path, 0, "no readable header"))?;
            if next.is_some_and(|next| next != header.generation) {
                self.replay.begin_loss();
            }
            next = Some(header.generation + 1);

            let snapshot = c.snapshot(&header)?;
            let continues_previous = self.replay.begin_file(snapshot);
            if !continues_previous {
                tracing::debug!(file = %c.path.display(), "the snapshot differs from the replayed state");
            }

            let file = Arc::new(JournalFile {
                slot: c.slot,
                generation: header.generation,
                bytes: header.file_bytes,
                start: FileHeader::data_start(header.snapshot_bytes.into()),
                file: Arc::clone(&c.file),
                groups: Mutex::new(HashSet::new()),
                fragmented: Mutex::new(Some(HashSet::new())),
                is_shared: AtomicBool::new(false),
                filled_to: c.bytes.into(),
            });

            let is_newest = n + 1 == run.len();
            match self.read_file(c, &header, &file, is_newest)? {
                None => sealed.push_back(file),
                at => active = at,
            }
        }

        if self.replay.is_lost() {
            return Err(damage(self.dir, 0, "durable frames of the newest file are lost; they may include votes"));
        }
        Ok((active, sealed))
    }

    /// Replays one file. Returns the position at which writing continues, or `None` if the file is sealed.
    fn read_file(
        &mut self,
        c: &Candidate,
        header: &FileHeader,
        file: &Arc<JournalFile>,
        is_newest: bool,
    ) -> Result<Option<Active>, OpenError> {
        let salt = file.salt();
        let start = file.start;
        let end = header.file_bytes;
        let mut superblock = self.superblock.take_if(|_| is_newest && !planted(Bug::CutAtDamage));
        if let Some(superblock) = superblock.as_ref().filter(|superblock| !(start..=end).contains(&superblock.pos)) {
            let detail = format!("the superblock's durable end is outside the file's frames ({start}..{end})");
            return Err(damage(&c.path, superblock.pos, detail));
        }

        // The file is known to have been durable up to here.
        let durable = if is_newest { superblock.as_ref().map_or(0, |superblock| superblock.pos) } else { end };
        let mut scanner = Scanner::new(&*c.file, salt, start, end, Some(header.chain()));
        let mut synced = 0;
        let mut bad = Vec::new();

        loop {
            if is_newest && self.replay.is_lost() && scanner.pos() >= durable {
                let Some(known) = superblock.take() else {
                    let detail =
                        "durable frames are lost, possibly with votes, and no superblock holds the groups' states";
                    return Err(damage(&c.path, scanner.pos(), detail));
                };
                self.replay.resume(known.snapshot);
                scanner = Scanner::new(&*c.file, salt, known.pos, end, Some(known.chain));
            }

            let pos = scanner.pos();
            let prev = scanner.prev().unwrap_or_default();
            let found = scanner.next().map_err(OpenError::io("read", &c.path))?;
            if let Some((pos, header)) = scanner.take_corrected() {
                self.write_back(c, pos, &header)?;
            }
            if let Found::Frame(read, _) | Found::BadPayload(read) = &found {
                synced = synced.max(read.synced);
            }

            // An older file that was truncated right after a frame seems to end here, but that is damage too.
            let was_durable = pos < durable || !is_newest;
            if !was_durable && self.is_tail(c, file, pos..scanner.pos(), &found)? {
                self.report.bytes += scanner.read_bytes();
                rewrite_tail(c, synced.max(durable), pos, &bad)?;
                let file = Arc::clone(file);
                let header = *header;
                return Ok(Some(Active { file, header, salt, pos, prev, synced: pos, direct: None }));
            }

            if matches!(found, Found::BadPayload(_)) {
                bad.push(pos..scanner.pos());
            }
            let kind = match self.take(c, file, pos, found) {
                Ok(kind) => kind,
                Err(OpenError::Corrupt { .. }) if was_durable => {
                    self.replay.begin_loss();
                    file.fragmented.lock().take();

                    let mut behind = Search::new(&*c.file, salt, pos + ALIGN as u64, durable);
                    let next = behind.next_since(synced).map_err(OpenError::io("read", &c.path))?;
                    if next.is_none() && !is_newest {
                        return Ok(None); // the next file's snapshot has the resulting state
                    }
                    self.report.bytes += scanner.read_bytes();
                    scanner = Scanner::new(&*c.file, salt, next.unwrap_or(durable), end, None);
                    continue;
                }
                Err(error) => return Err(error),
            };

            if kind == Kind::Seal {
                self.report.bytes += scanner.read_bytes();
                rewrite_tail(c, synced.max(durable), scanner.pos(), &bad)?;
                return Ok(None);
            }
        }
    }

    /// Whether the journal ends at `span`, which is not known to have been durable.
    fn is_tail(
        &mut self,
        c: &Candidate,
        file: &JournalFile,
        span: Range<u64>,
        found: &Found,
    ) -> Result<bool, OpenError> {
        let behind = match found {
            Found::Frame(..) => return Ok(false),
            // The entry may have been damaged before its relocation, so a bad payload does not show a torn write. The
            // entry's old file is kept until later frames confirm the Relocated frame.
            Found::BadPayload(read) if read.head.kind == Kind::Relocated => return Ok(false),
            Found::BadPayload(read) if payload_has_bit_rot(c, span.start, read)? => return Ok(false),
            Found::BadPayload(_) => span.end,
            Found::Bad => span.start,
        };
        self.is_torn(c, &file.salt(), span.start, behind, file.bytes)
    }

    /// Replays the frame found at `pos` and returns its kind.
    fn take(&mut self, c: &Candidate, file: &JournalFile, pos: u64, found: Found) -> Result<Kind, OpenError> {
        let (read, payload) = match found {
            Found::Frame(read, payload) => (read, Some(payload)),
            Found::BadPayload(read) if read.head.kind == Kind::Retired => (read, self.small_payload(c, pos, &read)?),
            Found::BadPayload(read) => (read, None),
            Found::Bad => return Err(damage(&c.path, pos, "a durable frame is missing or invalid")),
        };

        let applied = self.replay.frame(file.generation, pos, &read, payload.as_deref());
        applied.map_err(|detail| damage(&c.path, pos, detail))?;
        file.note(&read.head);
        if payload.is_none() && matches!(read.head.kind, Kind::Entry | Kind::Relocated) {
            self.note_damaged(c, pos, &read.head);
        }

        if read.head.kind != Kind::Pad {
            self.report.clean = read.head.kind == Kind::Opened && read.head.subtype == 1;
        }
        Ok(read.head.kind)
    }

    /// Writes corrected bytes back to the file.
    fn write_back(&mut self, c: &Candidate, pos: u64, bytes: &[u8]) -> Result<(), OpenError> {
        tracing::warn!(file = %c.path.display(), pos, "corrected one damaged byte in the journal by its checksum");
        self.report.corrected += 1;
        let written = c.file.write_at(&[io::IoSlice::new(bytes)], pos).and_then(|()| c.file.sync_data());
        written.map_err(OpenError::io("write", &c.path))
    }

    /// Corrects one wrong byte in a Retired frame's payload. The values are checked again when the segment is read.
    fn small_payload(&mut self, c: &Candidate, pos: u64, read: &DecodedHeader) -> Result<Option<Bytes>, OpenError> {
        let right = correct_short(&payload_of(c, pos, read)?, read.head.payload_crc);
        if let Some(right) = &right {
            self.write_back(c, pos + HEADER as u64, right)?;
        }
        Ok(right.map(Bytes::from))
    }

    fn note_damaged(&mut self, c: &Candidate, pos: u64, head: &crate::frame::FrameHeader) {
        let location = format!("{} at byte {pos}", c.path.display());
        self.report.damaged.push(DamagedEntry { group: head.group, term: head.term, index: head.index, location });
    }

    /// Whether nothing proves that `pos` was ever durable. In that case, also saves and reports any torn bytes.
    fn is_torn(&mut self, c: &Candidate, salt: &FileSalt, pos: u64, from: u64, end: u64) -> Result<bool, OpenError> {
        let behind = probe_after(&*c.file, salt, pos, from, end).map_err(OpenError::io("read", &c.path))?;
        if behind.proof && !planted(Bug::CutAtDamage) {
            return Ok(false);
        }

        // An unreadable block is an error here: it may hold acknowledged data, and a later read may succeed.
        let mut frame = vec![0; (from.max(pos + HEADER as u64).min(end) - pos) as usize];
        let read = c.file.read_at(&mut frame, pos).map_err(OpenError::io("read", &c.path))?;
        let begun = read >= 16 && u32_at(&frame, 8) == salt.tag();
        if behind.any || begun {
            let generation = c.header.map_or(0, |h| h.generation);
            let saved_as = self.save_torn_tail(c, generation, pos, end);
            self.report.torn = Some(TornTail { generation, position: pos, saved_as });
        }
        Ok(true)
    }

    /// Saves a copy of the torn tail and returns the copy's path. Errors are ignored, because a failed copy must not
    /// prevent startup.
    fn save_torn_tail(&self, c: &Candidate, generation: u64, pos: u64, end: u64) -> Option<PathBuf> {
        let kept = self.vfs.list(self.dir).ok()?.iter().filter(|name| name.starts_with("torn-")).count();
        if kept >= TORN_FILES_MAX {
            return None;
        }

        let bytes = read_vec(&*c.file, pos, TORN_BYTES_MAX.min(end - pos) as usize).ok()?;
        let path = self.dir.join(format!("torn-{generation}-{pos}"));
        let save = || -> io::Result<()> {
            let file = self.vfs.open(&path, Open::Fresh)?;
            file.write_at(&[io::IoSlice::new(&bytes)], 0)?;
            file.sync_data()?;
            self.vfs.sync_dir(self.dir)
        };
        save().ok().map(|()| path)
    }
}
