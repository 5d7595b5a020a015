//! The data directory of a stopped node: inspection, export and recovery. It maps log entries to topics, partitions and
//! offsets. `bucket` reads a cluster's bucket in the same way.

mod bucket;
mod export;
pub mod files;
mod findings;
mod parts;
mod recover;
mod replay;

use std::{fmt, path::Path, sync::Arc};

use busbar_machine::{
    catalog::{Catalog, TopicKind},
    partition::{
        BatchSummary,
        erasure::{Unwanted, erase_in_batch},
    },
};
use busbar_proto::{GroupId, PartitionId};
use busbar_storage::{InspectedLog, Inspection, OpenError, vfs::real::RealVfs};
use bytes::Bytes;

pub use crate::controller::replicas::offset_range::Offsets;
use crate::{
    data_dir::DataDir,
    env::{OpenState, StateStore},
    raft::{
        Machine,
        adapter::checkpoint,
        recovery::conflict::archive::{Archive, Description},
    },
    remote::ErasureRules,
};
pub use bucket::{RemoteFinding, RemoteGroup, Scanned, Selection, remote_groups, verify_backups};
pub use export::{Exported, export};
pub use findings::Finding;
pub use parts::{Part, parts_of};
pub use recover::{RecoveredPartition, Recovery, RecoveryReport};

/// Bytes per read.
const READ_BYTES: usize = 4 << 20;

/// The group that a log belongs to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Owner {
    /// The Raft group.
    pub group: GroupId,
    /// The topic. `None` for the catalog itself, and if the catalog is unreadable or lacks the group.
    pub topic: Option<String>,
    /// The group's partitions, ascending; empty without a topic.
    pub partitions: Vec<u32>,
}

impl Owner {
    /// The group's partition, if it has only one.
    pub fn sole_partition(&self) -> Option<u32> {
        self.partitions.first().copied().filter(|_| self.partitions.len() == 1)
    }
}

impl fmt::Display for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let numbers = |partitions: &[u32]| partitions.iter().map(u32::to_string).collect::<Vec<_>>().join(",");
        match (&self.topic, &self.partitions[..]) {
            // The partitions of a group are evenly spaced.
            (Some(topic), [first, second, _, _, .., last]) => write!(f, "{topic}/{first},{second},..,{last}"),
            (Some(topic), partitions) => write!(f, "{topic}/{}", numbers(partitions)),
            (None, _) if self.group == GroupId::CATALOG => f.write_str("the catalog"),
            (None, _) => write!(f, "group {}", self.group),
        }
    }
}

/// The data directory of a stopped node, opened read-only.
pub struct Offline {
    dir: DataDir,
    inspection: Inspection,
    store: Option<Arc<dyn StateStore>>,
    /// The catalog, or why it can't be read.
    catalog: Result<Catalog, String>,
    /// Set if the directory is the archive of a conflict, which has one log and no catalog.
    conflict: Option<Description>,
}

impl Offline {
    /// Opens a node's data directory.
    ///
    /// # Errors
    /// A node is running on it, it has no log, or it has damage that would keep a node from starting.
    pub fn open(data: &Path, open_state: OpenState) -> Result<Self, OpenError> {
        let io = |source| OpenError::Io { action: "open", path: data.to_owned(), source };
        if !data.is_dir() {
            return Err(io(std::io::ErrorKind::NotFound.into()));
        }

        let files = Arc::new(RealVfs::for_reading());
        let dir = DataDir::open(files.clone(), data).map_err(io)?;
        let inspection = Inspection::open(files.clone(), &dir.log())?;
        let store = dir.state().is_dir().then(|| open_state(&dir.state()).ok()).flatten();

        let log = inspection.groups().into_iter().find(|log| log.id().0 == GroupId::CATALOG.get());
        let catalog = log.ok_or_else(|| "its log is missing".to_owned());
        let catalog = catalog.and_then(|log| replay::replay(&log, store.as_deref()));
        let conflict = Archive::open(files, data.to_owned()).map(|archive| archive.description);
        Ok(Self { dir, inspection, store, catalog, conflict })
    }

    /// The number of partitions of a topic with records; `None` in the archive of a conflict.
    ///
    /// # Errors
    /// There is no such topic, or the catalog can't be read.
    pub fn partition_count(&self, topic: &str) -> Result<Option<u32>, String> {
        if self.conflict.is_some() {
            return Ok(None);
        }

        let catalog = self.catalog.as_ref().map_err(|why| format!("the catalog can't be read: {why}"))?;
        let found = catalog.topics().by_name(topic).filter(|found| found.kind == TopicKind::Records);
        found.map(|found| Some(found.partition_count())).ok_or_else(|| catalog.topics().unknown(topic).message)
    }

    fn replay<M: Machine>(&self, log: &InspectedLog) -> Result<M, String> {
        replay::replay(log, self.store.as_deref())
    }

    /// The rules of the erasures that the node had not finished in a log.
    fn erasures(&self, log: &InspectedLog) -> ErasureRules {
        let rules = self.catalog.as_ref().ok().and_then(|catalog| {
            let set = catalog.placement().set(GroupId::new(log.id().0))?;
            Some(ErasureRules::open(catalog, set.topic, &set.members().collect::<Vec<PartitionId>>()))
        });
        rules.unwrap_or_default()
    }

    /// The inspected log directory.
    pub fn inspection(&self) -> &Inspection {
        &self.inspection
    }

    /// The group, topic and partitions of a log.
    pub fn owner(&self, log: &InspectedLog) -> Owner {
        let group = GroupId::new(log.id().0);
        let named = self.catalog.as_ref().ok().and_then(|catalog| {
            let found = catalog.placement().set(group)?;
            let partitions = found.members().map(|partition| partition.get()).collect::<Vec<_>>();
            Some((catalog.topics().stored_by_id(found.topic)?.name.to_string(), partitions))
        });
        let archived = self
            .conflict
            .as_ref()
            .map(|conflict| (conflict.topic.clone(), conflict.partitions().iter().map(|own| own.partition).collect()));
        let (topic, partitions) = named.or(archived).unzip();
        Owner { group, topic, partitions: partitions.unwrap_or_default() }
    }

    /// The data directory.
    pub fn dir(&self) -> &DataDir {
        &self.dir
    }

    /// Why `node.json` can't be used.
    pub fn identity_damage(&self) -> Option<String> {
        self.dir.require_identity().err().filter(|_| self.conflict.is_none()).map(|error| error.to_string())
    }

    /// Whether a log was purged, and no readable checkpoint has the state that its purged entries had made.
    pub fn lacks_checkpoint(&self, log: &InspectedLog) -> bool {
        let state = log.state();
        // The archive of a conflict has only records.
        let Some(purged) = state.purged.filter(|_| self.conflict.is_none()) else { return false };
        let last = state.last.unwrap_or(purged).index;
        let group = GroupId::new(log.id().0);
        let newest = self.store.as_deref().and_then(|store| checkpoint::newest(store, group, Some(last)).ok()?);
        newest.is_none_or(|row| row.at.index() < purged.index)
    }

    /// Finds all damage in one log. Blocks while it reads the whole log.
    pub fn findings(&self, log: &InspectedLog) -> Vec<Finding> {
        log.corruptions().into_iter().map(|corruption| Finding::new(self.owner(log), log, corruption)).collect()
    }
}

/// The batch without its erased records; `None` if no record is left. As for a consumer, a batch that can't be decoded
/// stays whole.
fn without_erased(summary: &BatchSummary, batch: Bytes, unwanted: &Unwanted) -> Option<Bytes> {
    let spare_bytes = usize::MAX;
    let thinned = erase_in_batch(summary, &batch, unwanted, spare_bytes).ok().flatten();
    Some(thinned.map_or(batch, |thinned| thinned.batch)).filter(|batch| !batch.is_empty())
}
