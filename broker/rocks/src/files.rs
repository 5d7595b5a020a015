//! Replaces the files of a damaged store by those of its rebuilt copy. The store's directory may be a mount point, so it
//! can't be renamed, and all of this happens inside it:
//!
//! ```text
//!   rebuilding/   work in progress, which the next start deletes
//!   rebuilt/      the complete new store, until its files have replaced those of the directory
//!   damaged/N/    the files of each damaged store, until every Raft group runs
//! ```
//! Invariant: the rename to `rebuilt` decides. Before it, the old files are unchanged. After it, they are in `damaged`,
//! and [`finish_replacement`] can be repeated after any crash.

use std::{
    collections::BTreeSet,
    fs::{self, DirBuilder, File},
    io,
    os::unix::fs::{DirBuilderExt as _, MetadataExt as _},
    path::{Path, PathBuf},
};

use crate::space::RESERVE_FILE;

const REBUILDING: &str = "rebuilding";
const REBUILT: &str = "rebuilt";
const DAMAGED: &str = "damaged";

/// The names of RocksDB's files in `dir`.
pub(crate) fn names(dir: &Path) -> io::Result<BTreeSet<String>> {
    let mut names = BTreeSet::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        // Where the listing has no types, the file may have been deleted since.
        if entry.file_type().is_ok_and(|kind| !kind.is_dir()) && entry.file_name() != RESERVE_FILE {
            names.extend(entry.file_name().into_string());
        }
    }
    Ok(names)
}

/// The device and the inode.
pub(crate) fn dir_id(dir: &Path) -> io::Result<(u64, u64)> {
    dir.metadata().map(|found| (found.dev(), found.ino()))
}

/// Where a reader finds the store, also after a crash during its replacement.
pub(crate) fn current(dir: &Path) -> PathBuf {
    let rebuilt = dir.join(REBUILT);
    if rebuilt.is_dir() { rebuilt } else { dir.to_owned() }
}

/// Creates the empty directory of the new store.
pub(crate) fn begin_replacement(dir: &Path) -> io::Result<PathBuf> {
    let rebuilding = dir.join(REBUILDING);
    remove_tree(&rebuilding)?;
    create_private(&rebuilding)?;
    Ok(rebuilding)
}

/// Saves the old files, and decides for the new store. Both stores must be closed.
pub(crate) fn commit_replacement(dir: &Path) -> io::Result<()> {
    let damaged = dir.join(DAMAGED);
    if !damaged.is_dir() {
        create_private(&damaged)?;
    }

    // An earlier copy may have the only checkpoint of a group that is still offline.
    let mut number = 1;
    while damaged.join(number.to_string()).try_exists()? {
        number += 1;
    }
    let copy = damaged.join(number.to_string());
    create_private(&copy)?;
    link_all(dir, &names(dir)?, &copy)?;
    sync(&damaged)?;
    sync(dir)?;

    sync(&dir.join(REBUILDING))?;
    fs::rename(dir.join(REBUILDING), dir.join(REBUILT))?;
    sync(dir)
}

/// Puts the files of a committed replacement in place, and deletes what is left of any replacement.
pub(crate) fn finish_replacement(dir: &Path) -> io::Result<()> {
    let rebuilding = dir.join(REBUILDING);
    remove_tree(&rebuilding)?;
    let rebuilt = dir.join(REBUILT);
    if !rebuilt.try_exists()? {
        return Ok(());
    }

    names(dir)?.iter().try_for_each(|name| fs::remove_file(dir.join(name)))?;
    link_all(&rebuilt, &names(&rebuilt)?, dir)?;

    // Rename first, because a partly deleted `rebuilt` would replace the store again.
    fs::rename(&rebuilt, &rebuilding)?;
    sync(dir)?;
    remove_tree(&rebuilding)
}

pub(crate) fn has_damaged_copy(dir: &Path) -> bool {
    dir.join(DAMAGED).is_dir()
}

pub(crate) fn delete_damaged_copy(dir: &Path) -> io::Result<()> {
    remove_tree(&dir.join(DAMAGED))
}

/// Gives each named file of `from` the same name in `to`, durably. Copies it if the file system has no hard links.
pub(crate) fn link_all(from: &Path, names: &BTreeSet<String>, to: &Path) -> io::Result<()> {
    for name in names {
        let link = to.join(name);
        if fs::hard_link(from.join(name), &link).is_err() {
            fs::copy(from.join(name), &link)?;
            sync(&link)?;
        }
    }
    sync(to)
}

/// Fails if the parent is missing: a store whose directory was removed must not come back in its place.
pub(crate) fn create_private(dir: &Path) -> io::Result<()> {
    DirBuilder::new().mode(0o700).create(dir)
}

pub(crate) fn remove_tree(dir: &Path) -> io::Result<()> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

fn sync(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}
