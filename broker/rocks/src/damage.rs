//! Finds damage in a store: in RocksDB's errors, and in the missing files about which RocksDB says nothing.

use std::{collections::BTreeSet, path::Path};

use busbar_env::state::{StateError, all_keys};
use rocksdb::DB;

use crate::{Direction, failed, files, io_failed, not_opened, profile::Profile, walk};

/// How RocksDB's errors for bad bytes begin.
const CORRUPTION: &str = "Corruption: ";
const MISSING_FILE: &str = "No such file or directory";
const BAD_BLOCK: &str = "Input/output error";

/// The file that names the manifest, which lists the tables.
const CURRENT: &str = "CURRENT";
const MANIFEST_PREFIX: &str = "MANIFEST-";
const TABLE: &str = ".sst";
const WRITE_AHEAD_LOG: &str = ".log";

/// Whether an error shows bad bytes or a missing file.
pub(crate) fn is_damage(error: &StateError) -> bool {
    error.0.contains(CORRUPTION) || error.0.contains(MISSING_FILE)
}

/// Like [`is_damage`], for the error of a read, which may also have met a bad block of the disk.
pub(crate) fn is_unreadable(error: &StateError) -> bool {
    is_damage(error) || error.0.contains(BAD_BLOCK)
}

/// Whether a file holds rows.
pub(crate) fn has_rows(name: &str) -> bool {
    name.ends_with(TABLE) || name.ends_with(WRITE_AHEAD_LOG)
}

/// Reads every row of a closed store.
pub(crate) fn verify(dir: &Path, profile: Profile) -> Result<(), StateError> {
    if !dir.exists() {
        return Ok(());
    }
    check_closed(dir, profile)?;
    if !names(dir)?.contains(CURRENT) {
        return Ok(());
    }
    walk(&open_read_only(dir, profile)?, profile, Direction::Forward, &all_keys(), &mut |_, _| true)
}

/// Fails if RocksDB would open a closed store without some of its rows, and then delete the files that have them.
pub(crate) fn check_closed(dir: &Path, profile: Profile) -> Result<(), StateError> {
    let names = names(dir)?;
    if !names.iter().any(|name| has_rows(name)) {
        return Ok(());
    }
    require_basic_files(dir, &names)?;

    // RocksDB takes a truncated manifest for an interrupted write. But the rows of a table that is being written are
    // still in an older write-ahead log. So without such a log, the manifest must list the newest table.
    let Some(newest_table) = numbered(&names, TABLE).max() else { return Ok(()) };
    if numbered(&names, WRITE_AHEAD_LOG).any(|log| log < newest_table) {
        return Ok(());
    }
    let (_, name) = newest_table;
    if !used_tables(&open_read_only(dir, profile)?)?.contains(name) {
        return Err(StateError(format!("{CORRUPTION}the manifest in {} does not list {name}", dir.display())));
    }
    Ok(())
}

/// Fails if a file of an open store was removed. RocksDB goes on writing to such a file.
pub(crate) fn check_open(dir: &Path, db: &DB) -> Result<(), StateError> {
    let used_before = used_tables(db)?;
    let names = names(dir)?;
    require_basic_files(dir, &names)?;

    // A compaction may have replaced some tables meanwhile.
    match used_tables(db)?.intersection(&used_before).find(|table| !names.contains(*table)) {
        Some(table) => Err(missing(dir, table)),
        None => Ok(()),
    }
}

/// The tables on the disk that the store does not read: obsolete ones, and those that it is writing.
pub(crate) fn unused_tables(dir: &Path, db: Option<&DB>) -> Result<BTreeSet<String>, StateError> {
    let Some(db) = db else { return Ok(BTreeSet::new()) };
    let mut tables = names(dir)?;
    let used = used_tables(db)?;
    tables.retain(|name| name.ends_with(TABLE) && !used.contains(name));
    Ok(tables)
}

fn require_basic_files(dir: &Path, names: &BTreeSet<String>) -> Result<(), StateError> {
    if !names.contains(CURRENT) {
        return Err(missing(dir, CURRENT));
    }
    if !names.iter().any(|name| name.starts_with(MANIFEST_PREFIX)) {
        return Err(missing(dir, "its manifest"));
    }
    if !names.iter().any(|name| name.ends_with(WRITE_AHEAD_LOG)) {
        return Err(missing(dir, "its write-ahead log"));
    }
    Ok(())
}

fn missing(dir: &Path, what: &str) -> StateError {
    StateError(format!("{CORRUPTION}{} lacks {what}", dir.display()))
}

fn names(dir: &Path) -> Result<BTreeSet<String>, StateError> {
    files::names(dir).map_err(|error| io_failed("list", dir, &error))
}

/// The files of one kind with their numbers. RocksDB numbers all its files in the order of their creation.
fn numbered<'a>(names: &'a BTreeSet<String>, kind: &'a str) -> impl Iterator<Item = (u64, &'a String)> {
    names.iter().filter_map(move |name| Some((name.strip_suffix(kind)?.parse().ok()?, name)))
}

fn used_tables(db: &DB) -> Result<BTreeSet<String>, StateError> {
    let tables = db.live_files().map_err(failed)?;
    Ok(tables.iter().map(|table| table.name.trim_start_matches('/').to_owned()).collect())
}

fn open_read_only(dir: &Path, profile: Profile) -> Result<DB, StateError> {
    let fail_if_wal_exists = false;
    let opened = DB::open_for_read_only(&profile.read_only_options(), dir, fail_if_wal_exists);
    opened.map_err(|error| not_opened(dir, &error))
}
