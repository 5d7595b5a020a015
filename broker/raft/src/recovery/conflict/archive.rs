//! Keeps the history of a replica in conflict. The node never deletes or overwrites an archive.
//!
//! ```text
//!   DATA/conflicts/group-ID-TIME/conflict.json   the topic, the partitions and where the histories differ
//!                                log/            an ordinary log with the entries from there on, all marked committed
//!                                resolve         created by the operator: replace the replica with the leader's
//!                                resolved        that file, once the replica is replaced
//! ```
//! `busbar log export` reads the directory like that of a stopped node. An interrupted copy continues where it ended.

use std::{
    io::{self, IoSlice},
    path::{Path, PathBuf},
    sync::Arc,
};

use busbar_env::Tasks;
use busbar_storage::{
    Entry, GroupLog, LogEngine, LogOptions, ReadMode, Threading,
    vfs::{Open, Vfs},
};
use serde::{Deserialize, Serialize};

use crate::adapter::convert;

const ARCHIVES: &str = "conflicts";
const DESCRIPTION: &str = "conflict.json";
const RESOLVE: &str = "resolve";
const RESOLVED: &str = "resolved";
/// Enough for the partitions of the largest shared group.
const DESCRIPTION_BYTES_MAX: usize = 64 << 10;
/// Bytes per read, and the smallest journal file of an archive.
const STEP_BYTES: usize = 1 << 20;

/// The content of `conflict.json`. The names are a stored format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Description {
    pub group: u64,
    pub topic: String,
    /// The partition that the offsets below belong to. In a shared group, the group's first partition.
    pub partition: u32,
    /// The leader with the other history.
    pub leader: u64,
    pub first_index: u64,
    pub first_offset: u64,
    /// The offset after the last record.
    pub end_offset: u64,
    /// See [`super::Conflict::is_certain`].
    pub certain: bool,
    /// All partitions of a shared group; otherwise empty.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub shared: Vec<OwnRecords>,
}

/// The records of one partition that the leader does not have. The names are a stored format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnRecords {
    pub partition: u32,
    pub first_offset: u64,
    /// The offset after the last record; equal to `first_offset` if there is no record.
    pub end_offset: u64,
}

impl Description {
    /// The records of each partition of the group.
    pub fn partitions(&self) -> Vec<OwnRecords> {
        let Self { partition, first_offset, end_offset, .. } = *self;
        if self.shared.is_empty() {
            vec![OwnRecords { partition, first_offset, end_offset }]
        } else {
            self.shared.clone()
        }
    }
}

/// The directory of one conflict.
pub struct Archive {
    files: Arc<dyn Vfs>,
    pub dir: PathBuf,
    pub description: Description,
}

impl Archive {
    /// Creates the directory with its description, durably. The conflict outlasts a restart from then on.
    pub fn create(files: Arc<dyn Vfs>, data: &Path, description: Description, unix_ms: i64) -> io::Result<Self> {
        let parent = data.join(ARCHIVES);
        let dir = parent.join(format!("group-{}-{unix_ms}", description.group));
        files.create_dir_all(&dir)?;

        let temp = dir.join(format!("{DESCRIPTION}.new"));
        let file = files.open(&temp, Open::Fresh)?;
        file.write_at(&[IoSlice::new(&serde_json::to_vec_pretty(&description)?)], 0)?;
        file.sync_data()?;

        files.rename(&temp, &dir.join(DESCRIPTION))?;
        [dir.as_path(), &parent, data].into_iter().try_for_each(|dir| files.sync_dir(dir))?;
        Ok(Self { files, dir, description })
    }

    /// The archive in `dir`; `None` if it has no readable description.
    pub fn open(files: Arc<dyn Vfs>, dir: PathBuf) -> Option<Self> {
        let mut text = vec![0; DESCRIPTION_BYTES_MAX];
        let len = files.open(&dir.join(DESCRIPTION), Open::Existing).ok()?.read_at(&mut text, 0).ok()?;
        Some(Self { files, description: serde_json::from_slice(&text[..len]).ok()?, dir })
    }

    /// The archives in a data directory that have a readable description.
    pub fn all(files: &Arc<dyn Vfs>, data: &Path) -> Vec<Self> {
        let parent = data.join(ARCHIVES);
        let mut names = files.list(&parent).unwrap_or_default();
        names.sort_unstable();
        names.into_iter().filter_map(|name| Self::open(files.clone(), parent.join(name))).collect()
    }

    /// The archives in a data directory whose replicas were not replaced yet. An unreadable one is skipped: its
    /// replica is compared with the leader again.
    pub fn unresolved(files: &Arc<dyn Vfs>, data: &Path) -> Vec<Self> {
        let archives = Self::all(files, data).into_iter();
        archives.filter(|archive| files.file_len(&archive.dir.join(RESOLVED)).is_err()).collect()
    }

    /// The file with which the operator allows the replica to be replaced.
    pub fn resolve_file(&self) -> PathBuf {
        self.dir.join(RESOLVE)
    }

    pub fn may_resolve(&self) -> bool {
        self.files.file_len(&self.resolve_file()).is_ok()
    }

    /// Records that the conflict is over.
    pub fn mark_resolved(&self) -> io::Result<()> {
        if self.may_resolve() {
            self.files.rename(&self.resolve_file(), &self.dir.join(RESOLVED))?;
        } else {
            self.files.open(&self.dir.join(RESOLVED), Open::Fresh)?;
        }
        self.files.sync_dir(&self.dir)
    }

    /// Copies the entries of the conflict from `log`, which must not change meanwhile. They are durable on success.
    ///
    /// In a conflict, the replica has entries that its leader lacks, and clients may have had them acknowledged. The
    /// copy saves those records before the replica is replaced. The archive is a second, small log engine, whose
    /// journal files must fit the largest entry. That engine has no threads, and writes only in `drive`.
    pub async fn copy_from(&self, log: &GroupLog, tasks: &Tasks) -> io::Result<()> {
        let Some(last) = log.state().last else { return Ok(()) };
        let largest = read_contents(log, self.description.first_index).await?.largest_bytes;
        let options = LogOptions {
            file_bytes: (largest * 2).max(STEP_BYTES).next_power_of_two() as u64,
            files_min: 1,
            files_max: 4,
            reserve_disk_bytes: 0,
            promote_files: false,
            threading: Threading::Manual,
            ..LogOptions::default()
        };
        let files = self.files.clone();
        let dir = self.dir.join("log");
        let (engine, _) = tasks.spawn_blocking(move || LogEngine::open(files, &dir, options)).await?.map_err(other)?;

        // The engine is closed even if the copy fails.
        let copied = self.copy_entries(log, last.index, &engine, tasks).await;
        tasks.spawn_blocking(move || engine.close()).await?;
        copied
    }

    /// Appends the entries up to `last_index` that the archive's `engine` does not have yet.
    async fn copy_entries(&self, log: &GroupLog, last_index: u64, engine: &LogEngine, tasks: &Tasks) -> io::Result<()> {
        let copy = engine.group(log.id()).map_err(other)?;
        let first_missing = || copy.state().last.map_or(self.description.first_index, |last| last.index + 1);
        while first_missing() <= last_index {
            let entries = log.read(first_missing(), last_index + 1, STEP_BYTES, ReadMode::Full).await.map_err(other)?;
            let engine = engine.clone();
            let copy = copy.clone();
            tasks.spawn_blocking(move || append(&engine, &copy, entries)).await??;
        }
        Ok(())
    }
}

fn other(error: impl std::error::Error + Send + Sync + 'static) -> io::Error {
    io::Error::other(error)
}

/// Appends entries durably. They are marked committed, so that the engine moves them out of its small journal.
fn append(engine: &LogEngine, copy: &GroupLog, entries: Vec<Entry>) -> io::Result<()> {
    let last = entries.last().map(Entry::position);
    copy.append(entries, Box::new(drop)).map_err(other)?;
    copy.save_committed(last);
    engine.drive();
    if copy.durable_index() >= last.map(|last| last.index) {
        Ok(())
    } else {
        Err(io::Error::other("the copy could not be written: is the disk full?"))
    }
}

/// What the end of a log holds.
#[derive(Clone, Copy, Debug, Default)]
pub struct Contents {
    /// Whether any entry is neither blank nor a membership.
    pub has_data: bool,
    largest_bytes: usize,
}

/// Reads a log from `from` to its end.
pub async fn read_contents(log: &GroupLog, mut from: u64) -> io::Result<Contents> {
    let mut contents = Contents::default();
    let end = log.state().last.map_or(0, |last| last.index + 1);
    while from < end {
        for entry in log.read(from, end, STEP_BYTES, ReadMode::Full).await.map_err(other)? {
            contents.has_data |= convert::is_normal(entry.kind);
            contents.largest_bytes = contents.largest_bytes.max(entry.payload.len());
            from = entry.index + 1;
        }
    }
    Ok(contents)
}

#[cfg(test)]
mod tests {
    use busbar_storage::{
        GroupId, Inspection,
        sim::{Loss, SimVfs},
    };

    use super::*;

    #[test]
    fn the_description_of_the_largest_shared_group_is_read_back() {
        let vfs = Arc::new(SimVfs::new());
        let data = Path::new("/data");
        let json = r#"{"group":7,"topic":"t","partition":1,"leader":2,"first_index":3,"first_offset":0,"end_offset":0,
            "certain":true,"shared":[{"partition":4000000000,"first_offset":9000000000000000000,
            "end_offset":9100000000000000000}]}"#;
        let mut description: Description = serde_json::from_str(json).unwrap();
        description.shared = description.shared.repeat(busbar_proto::limits::PARTITIONS_PER_SET_MAX as usize);
        let archive = Archive::create(vfs.clone(), data, description.clone(), 99).unwrap();
        assert_eq!(Archive::open(vfs, archive.dir).unwrap().description.partitions(), description.shared);
    }

    /// More than the archive's journal holds.
    #[tokio::test]
    async fn an_archive_is_an_ordinary_log_that_survives_a_power_loss() {
        let vfs = SimVfs::new();
        let data = Path::new("/data");
        let options = LogOptions { file_bytes: 8 << 20, threading: Threading::Manual, ..LogOptions::default() };
        let (engine, _) = LogEngine::open(Arc::new(SimVfs::new()), &data.join("log"), options).unwrap();
        let log = engine.group(GroupId(7)).unwrap();
        let entry = |index| {
            let payload = vec![index as u8; 300 << 10].into();
            Entry { term: 2, index, kind: 1, mark: index, time_ms: 5, head_len: 4, payload }
        };
        log.append((0..24).map(entry).collect(), Box::new(drop)).unwrap();
        vfs.create_dir_all(data).unwrap();
        vfs.record();
        let json = r#"{"group":7,"topic":"t","partition":1,"leader":2,"first_index":3,"first_offset":2,
            "end_offset":23,"certain":true}"#;
        let archive = Archive::create(Arc::new(vfs.clone()), data, serde_json::from_str(json).unwrap(), 99).unwrap();
        for _ in 0..2 {
            archive.copy_from(&log, &Tasks::new()).await.unwrap();
        }

        let files: Arc<dyn Vfs> = Arc::new(vfs.crashed_at(vfs.trace_len(), Loss::All));
        let found = Archive::unresolved(&files, data).pop().unwrap();
        assert_eq!((&found.dir, &found.description), (&data.join("conflicts/group-7-99"), &archive.description));
        let kept = Inspection::open(files.clone(), &found.dir.join("log")).unwrap().groups().pop().unwrap();
        assert_eq!((kept.state().first, kept.committed().map(|at| at.index)), (Some(3), Some(23)));
        assert!((3..24).all(|index| kept.read(index, index + 1, 0).unwrap() == [entry(index)]));
        assert!(!found.may_resolve());
        found.mark_resolved().unwrap();
        assert!(Archive::unresolved(&files, data).is_empty());
        engine.close();
    }
}
