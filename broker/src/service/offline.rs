//! Read-only access to the data directory of a stopped node. It maps log entries to topics, partitions and offsets.

use std::{fmt, ops::Range, path::Path, sync::Arc};

use busbar_machine::catalog::Catalog;
use busbar_proto::{GroupId, LogPosition};
use busbar_storage::{InspectedLog, Inspection, OpenError, vfs::real::RealVfs};

pub use crate::controller::offset_range::Offsets;
use crate::{
    data_dir::DataDir,
    env::OpenState,
    raft::{
        Machine as _,
        adapter::{checkpoint, convert},
    },
};

/// Bytes per read.
const READ_BYTES: usize = 4 << 20;

/// One damaged place in a data directory.
#[derive(Clone, Debug)]
pub struct Finding {
    /// The group that a log belongs to.
    pub owner: Owner,
    /// The unreadable entries; empty if no data is lost.
    pub entries: Range<u64>,
    /// The offsets of their records.
    pub offsets: Offsets,
    /// File and position.
    pub place: String,
}

/// The group that a log belongs to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Owner {
    /// The Raft group.
    pub group: GroupId,
    /// Topic and partition. `None` for the catalog itself, and if the catalog is unreadable or lacks the group.
    pub partition: Option<(String, u32)>,
}

impl fmt::Display for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.partition {
            Some((topic, partition)) => write!(f, "{topic}/{partition}"),
            None if self.group == GroupId::CATALOG => f.write_str("the catalog"),
            None => write!(f, "group {}", self.group),
        }
    }
}

/// The data directory of a stopped node, opened read-only.
pub struct Offline {
    inspection: Inspection,
    catalog: Option<Catalog>,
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
        let files = Arc::new(RealVfs::default());
        let dir = DataDir::open(files.clone(), data).map_err(io)?;
        let inspection = Inspection::open(files, &dir.log())?;
        let catalog = catalog(&dir, &inspection, open_state);
        Ok(Self { inspection, catalog })
    }

    /// The inspected log directory.
    pub fn inspection(&self) -> &Inspection {
        &self.inspection
    }

    /// The group, topic and partition of a log.
    pub fn owner(&self, log: &InspectedLog) -> Owner {
        let group = GroupId::new(log.id().0);
        let partition = self.catalog.as_ref().and_then(|catalog| {
            let found = catalog.partition(group)?;
            Some((catalog.topic_by_id(found.topic)?.name.to_string(), found.partition.get()))
        });
        Owner { group, partition }
    }

    /// Finds all damage in one log. Blocks while it reads the whole log.
    pub fn findings(&self, log: &InspectedLog) -> Vec<Finding> {
        let peek = |index: u64| log.read(index, index + 1, 1).ok()?.pop();
        let finding = |corruption: busbar_storage::Corruption| {
            let before = corruption.entries.start.checked_sub(1).and_then(peek);
            let offsets = Offsets::between(before.as_ref(), peek(corruption.entries.end).as_ref());
            Finding { owner: self.owner(log), entries: corruption.entries, offsets, place: corruption.location }
        };
        log.corruptions().into_iter().map(finding).collect()
    }
}

/// Rebuilds the catalog from the newest checkpoint and the committed entries after it, if they are readable.
fn catalog(dir: &DataDir, inspection: &Inspection, open_state: OpenState) -> Option<Catalog> {
    let log = inspection.groups().into_iter().find(|log| log.id().0 == GroupId::CATALOG.get())?;
    let (state, committed) = (log.state(), log.committed()?.index);
    let mut catalog = Catalog::new();
    let mut next = state.first?;
    if let Ok(store) = open_state(&dir.state()) {
        let newest = checkpoint::newest(&*store, GroupId::CATALOG, state.last.map(|at| at.index));
        if let Some(row) = newest.unwrap_or_default() {
            catalog.restore(&row.state, false).ok()?;
            next = row.at.index() + 1;
        }
    }
    while next <= committed {
        let entries = log.read(next, committed + 1, READ_BYTES).ok()?;
        next += entries.len() as u64;
        for entry in entries.iter().filter(|entry| convert::is_normal(entry.kind)) {
            let head = entry.payload.get(..entry.head_len as usize)?;
            crate::raft::Machine::apply(&mut catalog, LogPosition::new(entry.term, entry.index), head).ok()?;
        }
    }
    Some(catalog)
}
