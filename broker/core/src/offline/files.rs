//! What RECOVERY.md does to the files of a data directory, for a container that has no other program. Each function
//! checks first that its directory is a node's or a conflict's, so a wrong path changes nothing.
//!
//! A conflict's directory is the archive of a replica whose history differed from its leader's.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    fs::{self, File},
    io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::Arc,
};

use busbar_storage::vfs::{Vfs as _, VfsLock, real::RealVfs};

use crate::{
    data_dir::{ACCEPT_DATA_LOSS, IDENTITY, REFUSED},
    raft::recovery::conflict::archive::Archive,
};

/// Lets the running node replace the replica of a conflict with its leader's.
pub fn resolve(conflict: &Path) -> io::Result<()> {
    let archive = open_archive(conflict).ok_or_else(|| io::Error::other("it is not the directory of a conflict"))?;
    File::create(archive.resolve_file())?;
    sync(conflict)
}

/// Lets the replicas that wait after a restore vote with what they have.
pub fn accept_data_loss(dir: &Path) -> io::Result<()> {
    require_node(dir)?;
    // A node discards the file when it starts.
    if lock(dir)?.is_some() {
        return Err(io::Error::other("its node is stopped: start it, and repeat this while its replicas wait"));
    }
    File::create(dir.join(ACCEPT_DATA_LOSS)).map(drop)
}

/// Lets a node start that its cluster has refused.
pub fn clear_refusal(dir: &Path) -> io::Result<()> {
    if !dir.join(REFUSED).try_exists()? {
        return Err(io::Error::other("it has no refusal"));
    }
    fs::remove_file(dir.join(REFUSED))?;
    sync(dir)
}

/// Copies a directory durably, with its hard links. `to` appears only when the copy is complete.
pub fn copy(dir: &Path, to: &Path) -> io::Result<()> {
    let stopped = Stopped::open(dir)?;
    let to = stopped.destination(to)?;
    let mut partial = to.clone().into_os_string();
    partial.push(".partial-copy");
    let partial = PathBuf::from(partial);

    if stopped.dir.starts_with(&partial) {
        return Err(io::Error::other("it is an interrupted copy"));
    }
    if partial.try_exists()? {
        fs::remove_dir_all(&partial)?;
    }

    if let Err(error) = copy_tree(&stopped.dir, &partial, &mut BTreeMap::new()) {
        // The usual cause is a full disk, which the node needs too.
        drop(fs::remove_dir_all(&partial));
        return Err(error);
    }

    fs::rename(&partial, &to)?;
    sync_parent(&to)
}

/// Moves a directory within its file system.
pub fn rename(dir: &Path, to: &Path) -> io::Result<()> {
    let stopped = Stopped::open(dir)?;
    let to = stopped.destination(to)?;
    fs::rename(&stopped.dir, &to)?;
    sync_parent(&to)?;
    sync_parent(&stopped.dir)
}

/// Deletes a directory with all its records.
pub fn delete(dir: &Path) -> io::Result<()> {
    let stopped = Stopped::open(dir)?;
    fs::remove_dir_all(&stopped.dir)?;
    sync_parent(&stopped.dir)
}

/// The directory of a node or a conflict. No node can start on it while this exists.
struct Stopped {
    dir: PathBuf,
    _lock: Option<Box<dyn VfsLock>>,
}

impl Stopped {
    fn open(dir: &Path) -> io::Result<Self> {
        let dir = dir.canonicalize()?;
        if open_archive(&dir).is_none() {
            require_node(&dir)?;
        }

        // A conflict belongs to the node whose directory it is in.
        let node = dir.ancestors().find(|above| above.join(IDENTITY).exists() && above.join("log").is_dir());
        let running = || io::Error::other("its node is running: stop it first");
        let held = node.map(|node| lock(node)?.ok_or_else(running)).transpose()?;
        Ok(Self { dir, _lock: held })
    }

    /// The full path of `to`, which must be new and outside this directory.
    fn destination(&self, to: &Path) -> io::Result<PathBuf> {
        let to = std::path::absolute(to)?;
        let refusal = |why: &str| io::Error::other(format!("{} {why}", to.display()));
        let new = to.parent().zip(to.file_name()).filter(|_| to.symlink_metadata().is_err());
        let (parent, name) = new.ok_or_else(|| refusal("exists already"))?;
        let parent = parent.canonicalize().map_err(|error| refusal(&format!("can't be created: {error}")))?;
        if parent.starts_with(&self.dir) { Err(refusal("is inside it")) } else { Ok(parent.join(name)) }
    }
}

fn open_archive(dir: &Path) -> Option<Archive> {
    Archive::open(Arc::new(RealVfs::for_reading()), dir.to_owned())
}

fn require_node(dir: &Path) -> io::Result<()> {
    if dir.join(IDENTITY).try_exists()? {
        Ok(())
    } else {
        Err(io::Error::other(format!("it is not a node's data directory, which has the file {IDENTITY}")))
    }
}

/// Takes the log engine's lock; `None` while a node has it.
fn lock(dir: &Path) -> io::Result<Option<Box<dyn VfsLock>>> {
    RealVfs::for_reading().lock(&dir.join("log/LOCK"))
}

/// `copies` has the first copy of each file, by device and inode. Symbolic links are followed: a copy that shared a
/// linked log with its original would be no backup.
fn copy_tree(from: &Path, to: &Path, copies: &mut BTreeMap<(u64, u64), PathBuf>) -> io::Result<()> {
    let metadata = from.metadata()?;
    if metadata.is_dir() {
        fs::create_dir(to)?;
        fs::set_permissions(to, metadata.permissions())?;
        for entry in fs::read_dir(from)? {
            let name = entry?.file_name();
            // At the root of a disk, only root can read `lost+found`.
            if name != "lost+found" {
                copy_tree(&from.join(&name), &to.join(&name), copies)?;
            }
        }
        return sync(to);
    }

    match copies.entry((metadata.dev(), metadata.ino())) {
        Entry::Occupied(first) => fs::hard_link(first.get(), to),
        Entry::Vacant(entry) => {
            fs::copy(from, to).map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", from.display())))?;
            entry.insert(to.to_owned());
            sync(to)
        }
    }
}

fn sync(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

fn sync_parent(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), sync)
}
