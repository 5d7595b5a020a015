//! Rebuilds a damaged state store from its readable rows. The callers derive the other rows from the logs, or fetch them
//! from peers.
//!
//! One bad block makes its whole range of keys unreadable, even where other files have newer rows. So the rows of such a
//! *gap* come from a second source: RocksDB's repair, which needs no manifest and leaves out each damaged table. The
//! repair alone would lose the intact blocks of those tables.
//!
//! The damage may have hit a deletion, so a deleted row can come back.

use std::path::Path;

use busbar_env::state::{StateError, all_keys};
use rocksdb::{DB, DBRecoveryMode, WriteOptions};

use crate::{
    Direction, Keys, Visitor,
    damage::{self, is_unreadable},
    failed, files, io_failed, not_opened,
    profile::Profile,
    walk,
};

/// No key of the state is longer, so probes of this length can fall between any two keys.
const PROBE_BYTES: usize = 24;

/// Replaces the store in `dir`. An `open` instance is the best source, because it has the newest rows in memory, and
/// still reads files that were removed.
pub(crate) fn rebuild(dir: &Path, open: Option<DB>, cause: &StateError) -> Result<(), StateError> {
    tracing::warn!(cause = cause.0, "the state store is damaged; copying its readable rows into a new one");
    let not_replaced = |error| io_failed("replace", dir, &error);
    let rebuild = || {
        let rows = build(dir, open)?;
        files::commit_replacement(dir).map_err(not_replaced)?;
        files::finish_replacement(dir).map_err(not_replaced)?;
        Ok(rows)
    };

    let rows = rebuild().map_err(|error: StateError| {
        // An unfinished copy would keep a full disk full.
        drop(files::finish_replacement(dir));
        StateError(format!("it is damaged ({}), and can't be rebuilt: {}", cause.0, error.0))
    })?;
    tracing::info!(rows, "rebuilt the state store; the damaged one is kept until every Raft group runs");
    Ok(())
}

/// Writes the new store beside the old one, and closes both. Returns the number of rows.
pub(crate) fn build(dir: &Path, open: Option<DB>) -> Result<u64, StateError> {
    let new_dir = files::begin_replacement(dir).map_err(|error| io_failed("write to", dir, &error))?;
    let db = DB::open(&Profile::State.options(), &new_dir).map_err(|error| not_opened(&new_dir, &error))?;
    let mut new = NewStore { db, rows: 0 };

    let old = match open {
        Some(open) => Some(open),
        None => unless_damaged(damage::check_closed(dir, Profile::State).and_then(|()| open_despite_damage(dir)))?,
    };
    let gaps = match old {
        Some(old) => new.copy(&old, all_keys())?,
        None => vec![all_keys()],
    };

    if !gaps.is_empty() {
        let scratch = new_dir.join("repair");
        if let Some(repaired) = unless_damaged(repair_copy(dir, &scratch))? {
            gaps.into_iter().try_for_each(|gap| new.copy(&repaired, gap).map(drop))?;
        }
        files::remove_tree(&scratch).map_err(|error| io_failed("delete", &scratch, &error))?;
    }

    new.db.flush().map_err(failed)?;
    Ok(new.rows)
}

struct NewStore {
    db: DB,
    rows: u64,
}

impl NewStore {
    /// Copies the readable rows of a range, and returns the gaps.
    fn copy(&mut self, from: &DB, range: Keys) -> Result<Vec<Keys>, StateError> {
        // The store counts only after its last flush.
        let mut options = WriteOptions::default();
        options.disable_wal(true);

        let mut written = Ok(());
        let gaps = visit_readable(from, range, &mut |key, value| {
            self.rows += 1;
            written = self.db.put_opt(key, value, &options);
            written.is_ok()
        })?;
        written.map_err(failed)?;
        Ok(gaps)
    }
}

/// `None` for a source that is too damaged to open. Any other error may pass, so it must not cost the source's rows.
fn unless_damaged(opened: Result<DB, StateError>) -> Result<Option<DB>, StateError> {
    match opened {
        Err(error) if is_unreadable(&error) => Ok(None),
        opened => opened.map(Some),
    }
}

/// Opens a store read-only, without the damaged parts of its write-ahead log.
pub(crate) fn open_despite_damage(dir: &Path) -> Result<DB, StateError> {
    let mut options = Profile::State.read_only_options();
    options.set_wal_recovery_mode(DBRecoveryMode::SkipAnyCorruptedRecord);
    let fail_if_wal_exists = false;
    DB::open_for_read_only(&options, dir, fail_if_wal_exists).map_err(|error| not_opened(dir, &error))
}

/// Runs RocksDB's repair on links to the files, because it moves and replaces some of them.
fn repair_copy(dir: &Path, scratch: &Path) -> Result<DB, StateError> {
    let link = || {
        let mut names = files::names(dir)?;
        names.retain(|name| damage::has_rows(name));
        files::create_private(scratch)?;
        files::link_all(dir, &names, scratch)
    };
    link().map_err(|error| io_failed("write to", scratch, &error))?;

    DB::repair(&Profile::State.options(), scratch).map_err(failed)?;
    open_despite_damage(scratch)
}

/// Visits the rows of a range that can be read, and returns the gaps between them.
pub(crate) fn visit_readable(db: &DB, mut range: Keys, visitor: Visitor<'_>) -> Result<Vec<Keys>, StateError> {
    let mut gaps = Vec::new();
    loop {
        let mut first_unread = range.start().clone();
        let visited = walk(db, Profile::State, Direction::Forward, &range, &mut |key, value| {
            first_unread = crate::end_after(key);
            visitor(key, value)
        });
        if !visited.as_ref().is_err_and(is_unreadable) {
            return visited.map(|()| gaps);
        }

        let Some(readable) = next_readable(db, &first_unread).filter(|key| key < range.end()) else {
            gaps.push(first_unread..=range.end().clone());
            return Ok(gaps);
        };
        gaps.push(first_unread..=readable.clone());
        range = readable..=range.end().clone();
    }
}

/// The lowest key above `unreadable` to which a seek succeeds. An iterator can't step over a bad block, and nothing
/// tells where the block's keys end. So this treats keys as numbers: it doubles the distance, and then bisects.
fn next_readable(db: &DB, unreadable: &[u8]) -> Option<Vec<u8>> {
    let can_seek = |key: &[u8]| {
        let mut pairs = db.raw_iterator();
        pairs.seek(key);
        pairs.status().is_ok()
    };

    let mut probe = unreadable.to_vec();
    probe.resize(probe.len().max(PROBE_BYTES), 0);
    let lowest_first = (0..probe.len()).rev().flat_map(|byte| (0..8).map(move |bit| (byte, 1_u8 << bit)));
    let bits: Vec<(usize, u8)> = lowest_first.collect();

    // Set one more bit at a time, from the lowest.
    let highest = bits.iter().position(|&(byte, bit)| {
        if probe[byte] & bit != 0 {
            return false;
        }
        probe[byte] |= bit;
        can_seek(&probe)
    })?;

    // The answer has that bit. Clear each lower one that the seek does not need.
    for &(byte, bit) in bits[..highest].iter().rev() {
        probe[byte] &= !bit;
        if !can_seek(&probe) {
            probe[byte] |= bit;
        }
    }
    Some(probe)
}
