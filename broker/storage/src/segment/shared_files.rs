//! Journal files that are segments of several groups ([`crate::takeover`]): who has little of which.
//!
//! The disk gets a file's room back when the last of them lets go of it. So that a few records that are kept for long do not hold
//! a whole file each, those who are left write what they have anew once that is less than a quarter of it.
//!
//! Known as far as histories were listed, so it is only a guess, and the disk is asked how many names a file has. Invariant: a
//! group's part of a file is known from when its segment is in its history until it is removed.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;

use super::file::Segment;
use super::origin::Origin;
use crate::journal::file_size::{SIZE_FACTOR_MAX, scaled_size};
use crate::types::GroupId;

/// A file with less than this part of it in use is given up. Who has more than that in one has no small share.
pub(crate) const USED_PART: u64 = 4;
/// Small shares that a node has at most, as each is a segment with its files and some memory: about 100 MB in all.
const SHARES_MAX: usize = 1 << 18;

/// Who has more even of the largest file, where they have `usual` bytes, would not write it anew.
fn large(usual: u64) -> u64 {
    scaled_size(usual, SIZE_FACTOR_MAX) / USED_PART
}

/// Whether a share counts as a small segment.
fn is_small(file_bytes: u64, bytes: u64) -> bool {
    bytes < file_bytes / USED_PART
}

/// A use of a journal file: slot and generation.
type File = (u32, u64);

/// A group's segment.
#[derive(Clone, Copy, Debug)]
struct Share {
    first: u64,
    bytes: u64,
}

/// A file that is hardly used.
pub(crate) struct UnderusedFile {
    pub(crate) generation: u64,
    /// Bytes in use.
    pub(crate) used: u64,
    /// The first entries of the groups' segments in it.
    pub(crate) segments: Vec<(GroupId, u64)>,
}

#[derive(Debug, Default)]
struct Registry {
    /// But for what is [`large`].
    files: BTreeMap<File, BTreeMap<GroupId, Share>>,
    /// How many of all files' are small, whatever the file.
    count: usize,
    /// Files of which something has changed since they were looked at.
    changed: BTreeSet<File>,
}

/// See the module.
#[derive(Debug)]
pub(crate) struct SharedFiles {
    /// The configured size of a journal file.
    file_bytes: u64,
    known: Mutex<Registry>,
}

impl SharedFiles {
    pub(crate) fn new(file_bytes: u64) -> SharedFiles {
        SharedFiles { file_bytes, known: Mutex::default() }
    }

    /// A group's history has this segment.
    pub(crate) fn insert(&self, segment: &Segment, schedule: impl FnOnce()) {
        let Origin::Journal { slot, generation, bytes, .. } = segment.origin else { return };
        // What an older build took over was one group's.
        if bytes == 0 || bytes >= large(self.file_bytes) {
            return;
        }
        let (file, share) = ((slot, generation), Share { first: segment.first, bytes });
        let mut known = self.known.lock();
        let before = known.files.entry(file).or_default().insert(segment.group, share);
        known.count += usize::from(is_small(self.file_bytes, bytes));
        known.count -= usize::from(before.is_some_and(|before| is_small(self.file_bytes, before.bytes)));
        known.mark_changed(file, schedule);
    }

    /// It has not any more.
    pub(crate) fn remove(&self, group: GroupId, origin: Origin, schedule: impl FnOnce()) {
        let Origin::Journal { slot, generation, .. } = origin else { return };
        let (mut known, file) = (self.known.lock(), (slot, generation));
        let Some(sharers) = known.files.get_mut(&file) else { return };
        let (was, is_last) = (sharers.remove(&group), sharers.is_empty());
        known.count -= usize::from(was.is_some_and(|was| is_small(self.file_bytes, was.bytes)));
        match is_last {
            true => drop(known.files.remove(&file)),
            false => known.mark_changed(file, schedule),
        }
    }

    /// Whether there may be more of them.
    pub(crate) fn has_capacity(&self) -> bool {
        self.known.lock().count < SHARES_MAX
    }

    /// Changed files of which less is in use than is worth them, as far as is known.
    pub(crate) fn take_underused(&self) -> Vec<UnderusedFile> {
        let mut known = self.known.lock();
        let changed = std::mem::take(&mut known.changed);
        let underused = changed.into_iter().filter_map(|file| {
            let sharers = known.files.get(&file)?;
            let used: u64 = sharers.values().map(|share| share.bytes).sum();
            let segments = || sharers.iter().map(|(group, share)| (*group, share.first)).collect();
            (used < large(self.file_bytes)).then(|| UnderusedFile { generation: file.1, used, segments: segments() })
        });
        underused.collect()
    }
}

impl Registry {
    fn mark_changed(&mut self, file: File, schedule: impl FnOnce()) {
        if self.changed.is_empty() {
            schedule();
        }
        self.changed.insert(file);
    }
}
