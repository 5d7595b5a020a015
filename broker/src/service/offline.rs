//! The folder of a node that does not run, in the words of its users: which topic, partition and offsets an entry belongs to.
//! Reads only.

use std::{fmt, ops::Range, path::Path, sync::Arc};

use busbar_machine::{catalog::Catalog, partition::EntryHead};
use busbar_proto::{GroupId, LogPosition};
use busbar_storage::{Entry, InspectedLog, Inspection, OpenError, vfs::real::RealVfs};

use crate::{
    data_dir::DataDir,
    env::OpenState,
    raft::{
        Machine as _,
        adapter::{checkpoint, convert},
    },
};

/// Read at once.
const READ_BYTES: usize = 4 << 20;

/// Offsets from the first one on, up to and without the second; `None` where that can't be told.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Offsets(pub Option<u64>, pub Option<u64>);

impl Offsets {
    /// Those between two entries. `before` is `None` at the log's beginning, or when it can't be read either.
    pub(super) fn between(before: Option<&Entry>, after: Option<&Entry>) -> Self {
        let first = |entry: &Entry| match EntryHead::decode(entry.payload.get(..entry.head_len as usize)?) {
            Ok(EntryHead::Batches { batches, .. }) => batches.first().map(|batch| batch.base_offset.get()),
            _ => Some(entry.mark),
        };
        Self(before.map(|entry| entry.mark), after.and_then(first))
    }
}

impl fmt::Display for Offsets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let word = |offset: Option<u64>| offset.map_or_else(|| "?".to_owned(), |offset| offset.to_string());
        write!(f, "offsets {} to {} (exclusive)", word(self.0), word(self.1))
    }
}

/// What is wrong in a folder.
#[derive(Clone, Debug)]
pub struct Finding {
    /// Whose log it is.
    pub owner: Owner,
    /// The entries that can't be read; empty when nothing is lost.
    pub entries: Range<u64>,
    /// Their records.
    pub offsets: Offsets,
    /// File and position.
    pub place: String,
}

/// Whose log it is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Owner {
    /// The raft group.
    pub group: GroupId,
    /// Topic and partition; `None` when the catalog can't tell, and for the catalog itself.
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

/// See the module.
pub struct Offline {
    inspection: Inspection,
    catalog: Option<Catalog>,
}

impl Offline {
    /// Opens a node's data folder.
    ///
    /// # Errors
    /// A node runs on it, there is no log in it, or it is damaged in a way that keeps a node from starting.
    pub fn open(data: &Path, open_state: OpenState) -> Result<Self, OpenError> {
        let io = |source| OpenError::Io { action: "open", path: data.to_owned(), source };
        if !data.is_dir() {
            return Err(io(std::io::ErrorKind::NotFound.into()));
        }
        let files = Arc::new(RealVfs::default());
        let folder = DataDir::open(files.clone(), data).map_err(io)?;
        let inspection = Inspection::open(files, &folder.log())?;
        let catalog = catalog(&folder, &inspection, open_state);
        Ok(Self { inspection, catalog })
    }

    /// The log folder.
    pub fn inspection(&self) -> &Inspection {
        &self.inspection
    }

    /// Whose log this is.
    pub fn owner(&self, log: &InspectedLog) -> Owner {
        let group = GroupId::new(log.id().0);
        let partition = self.catalog.as_ref().and_then(|catalog| {
            let found = catalog.partition(group)?;
            Some((catalog.topic_by_id(found.topic)?.name.to_string(), found.partition.get()))
        });
        Owner { group, partition }
    }

    /// Everything in one log that is not as it was written. Blocks, and reads all of it.
    pub fn findings(&self, log: &InspectedLog) -> Vec<Finding> {
        let peek = |index: u64| log.read(index, index + 1, 1).ok()?.pop();
        let finding = |corruption: busbar_storage::Corruption| {
            let before = corruption.entries.start.checked_sub(1).and_then(peek);
            let offsets = Offsets::between(before.as_ref(), peek(corruption.entries.end).as_ref());
            Finding { owner: self.owner(log), entries: corruption.entries, offsets, place: corruption.place }
        };
        log.corruptions().into_iter().map(finding).collect()
    }
}

/// The catalog as far as it can be read: the newest checkpoint, and what was committed since.
fn catalog(folder: &DataDir, inspection: &Inspection, open_state: OpenState) -> Option<Catalog> {
    let log = inspection.groups().into_iter().find(|log| log.id().0 == GroupId::CATALOG.get())?;
    let (state, committed) = (log.state(), log.committed()?.index);
    let mut catalog = Catalog::new();
    let mut next = state.first?;
    if let Ok(store) = open_state(&folder.state()) {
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
