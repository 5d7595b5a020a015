//! A file of the journal: what is known of one in use, and of one that is free. Never reads or writes it.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

use parking_lot::Mutex;

use crate::frame::{FileSalt, FrameHeader, Kind};
use crate::types::GroupId;
use crate::vfs::VfsFile;

/// A journal file in use.
#[derive(Debug)]
pub(crate) struct JournalFile {
    pub(crate) slot: u32,
    pub(crate) generation: u64,
    pub(crate) bytes: u64,
    /// Where its frames begin.
    pub(crate) start: u64,
    pub(crate) file: Arc<dyn VfsFile>,
    /// Groups that have entries in it.
    pub(crate) groups: Mutex<HashSet<GroupId>>,
    /// Groups of which not all entries in it may count: some were cut off by what it says, or were written again here.
    /// `None`: frames of it are lost, so that it may be any.
    pub(crate) cut: Mutex<Option<HashSet<GroupId>>>,
    /// It has another name, and is a segment: it may not be written to any more. Known when it is given free.
    pub(crate) is_shared: AtomicBool,
    /// See [`Spare::filled_to`].
    pub(crate) filled_to: AtomicU64,
}

impl JournalFile {
    /// A frame is written to it, or was found in it.
    pub(crate) fn note(&self, head: &FrameHeader) {
        if matches!(head.kind, Kind::Entry | Kind::Relocated) {
            self.groups.lock().insert(head.group);
        }
        if matches!(head.kind, Kind::Truncate | Kind::Relocated) {
            self.cut.lock().as_mut().map(|cut| cut.insert(head.group));
        }
    }

    /// Whether all entries that it has of a group, up to the last one that counts, do.
    pub(crate) fn is_contiguous(&self, group: GroupId) -> bool {
        self.cut.lock().as_ref().is_some_and(|cut| !cut.contains(&group))
    }

    /// See [`Spare::is_filled`].
    pub(crate) fn is_filled(&self) -> bool {
        is_filled(self.filled_to.load(Relaxed), self.bytes)
    }

    pub(crate) fn salt(&self) -> FileSalt {
        FileSalt::journal(self.slot, self.generation)
    }
}

/// A file that holds nothing that is needed.
#[derive(Debug)]
pub(crate) struct Spare {
    pub(crate) slot: u32,
    pub(crate) bytes: u64,
    pub(crate) file: Arc<dyn VfsFile>,
    /// Its blocks up to there were written before, so that a sync costs no metadata. What lies behind is only set aside.
    pub(crate) filled_to: u64,
}

impl Spare {
    /// What a last entry has left free does not count.
    pub(crate) fn is_filled(&self) -> bool {
        is_filled(self.filled_to, self.bytes)
    }
}

fn is_filled(to: u64, bytes: u64) -> bool {
    bytes.saturating_sub(to) <= bytes / 16
}

/// Name of a ring file.
pub(crate) fn file_name(slot: u32) -> String {
    format!("{slot:04}.journal")
}
