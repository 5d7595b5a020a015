//! The file systems that hold an engine's files. The journal, the segments and single groups may each be a mount point
//! or a symbolic link, so neither free space nor a sync of one file system says anything about the others.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use crate::error::OpenError;
use crate::options::LogOptions;
use crate::vfs::Vfs;

/// The file systems in use when the engine was opened.
#[derive(Debug, Default)]
pub(crate) struct FileSystems {
    /// One directory on each file system, by device.
    dirs: BTreeMap<u64, PathBuf>,
    /// The device of the groups' directory, if that file system may be synced as a whole.
    synced_whole: Option<u64>,
}

impl FileSystems {
    /// Finds the file systems of `journal`, of `groups`, of the directories `names` in `groups`, and of
    /// `options.other_dirs`.
    pub(crate) fn find(
        vfs: &dyn Vfs,
        [journal, groups]: [&Path; 2],
        names: &[String],
        options: &LogOptions,
    ) -> Result<FileSystems, OpenError> {
        let mut dirs = BTreeMap::new();
        let own = [journal, groups].map(Path::to_owned).into_iter();
        for dir in own.chain(options.other_dirs.clone()).chain(names.iter().map(|name| groups.join(name))) {
            // A directory that does not exist yet will be on its parent's file system.
            let found = dir.ancestors().find_map(|dir| Some((vfs.device(dir).ok()?, dir)));
            if let Some((device, dir)) = found {
                dirs.entry(device).or_insert_with(|| dir.to_owned());
            }
        }

        let is_reliable = options.syncfs && vfs.prepare_sync_all(groups).map_err(OpenError::io("open", groups))?;
        let synced_whole = vfs.device(groups).ok().filter(|_| is_reliable);
        tracing::debug!(file_systems = dirs.len(), syncfs = synced_whole.is_some(), "found the log's file systems");
        Ok(FileSystems { dirs, synced_whole })
    }

    /// Whether a sync of the file system of the groups' directory makes `path` durable.
    pub(crate) fn sync_all_covers(&self, vfs: &dyn Vfs, path: &Path) -> bool {
        self.synced_whole.is_some_and(|whole| vfs.device(path).is_ok_and(|device| device == whole))
    }

    /// The free bytes on the fullest file system. A file system that can't be measured counts as full.
    pub(crate) fn free_bytes(&self, vfs: &dyn Vfs) -> u64 {
        let free = |dir: &PathBuf| match vfs.available_bytes(dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => u64::MAX, // its group was removed
            free => free.unwrap_or(0),
        };
        self.dirs.values().map(free).min().unwrap_or(0)
    }
}
