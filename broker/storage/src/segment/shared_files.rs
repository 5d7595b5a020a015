//! Tracks promoted journal files that several groups share, and the size of each group's share.
//!
//! The disk reclaims such a file only when its last link is removed. To keep a few long-lived records from pinning a
//! whole file, the remaining groups copy their shares out once less than a quarter of the file is in use.
//!
//! Only groups whose directories were listed are tracked, so the totals are estimates and are checked against the
//! file's link count. Invariant: a share is tracked from when its segment joins the group's list until it is deleted.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;

use super::file::Segment;
use super::origin::Origin;
use crate::journal::file_size::{SIZE_FACTOR_MAX, scaled_size};
use crate::types::GroupId;

/// A file is reclaimed when less than `1 / USED_PART` of it is in use. Shares above that fraction are not small.
pub(crate) const USED_PART: u64 = 4;
/// Maximum number of small shares on a node. Each costs files and memory: about 100 MB in total at this limit.
const SHARES_MAX: usize = 1 << 18;

/// The size from which a share is never copied out, even of the largest file. `usual` is the configured file size.
fn large(usual: u64) -> u64 {
    scaled_size(usual, SIZE_FACTOR_MAX) / USED_PART
}

/// Whether a share counts as a small segment.
fn is_small(file_bytes: u64, bytes: u64) -> bool {
    bytes < file_bytes / USED_PART
}

/// A journal file's slot and generation.
type File = (u32, u64);

/// One group's segment in a shared file.
#[derive(Clone, Copy, Debug)]
struct Share {
    first: u64,
    bytes: u64,
}

/// A shared file that is mostly unused.
pub(crate) struct UnderusedFile {
    pub(crate) generation: u64,
    /// Bytes in use.
    pub(crate) used: u64,
    /// The group and first index of each remaining segment.
    pub(crate) segments: Vec<(GroupId, u64)>,
}

#[derive(Debug, Default)]
struct Registry {
    /// The shares of each file, except [`large`] ones.
    files: BTreeMap<File, BTreeMap<GroupId, Share>>,
    /// The number of small shares in all files.
    count: usize,
    /// Files whose shares changed since the last check.
    changed: BTreeSet<File>,
}

/// The shares of all promoted files on the node.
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

    /// Tracks a promoted segment. Calls `schedule` if a check for underused files must be queued.
    pub(crate) fn insert(&self, segment: &Segment, schedule: impl FnOnce()) {
        let Origin::Journal { slot, generation, bytes, .. } = segment.origin else { return };
        // A name without a size belongs to a file that holds only one group.
        if bytes == 0 || bytes >= large(self.file_bytes) {
            return;
        }

        let file = (slot, generation);
        let share = Share { first: segment.first, bytes };
        let mut known = self.known.lock();
        let before = known.files.entry(file).or_default().insert(segment.group, share);
        if is_small(self.file_bytes, bytes) {
            known.count += 1;
        }
        if before.is_some_and(|before| is_small(self.file_bytes, before.bytes)) {
            known.count -= 1;
        }
        known.mark_changed(file, schedule);
    }

    /// Stops tracking a deleted segment. Calls `schedule` if a check for underused files must be queued.
    pub(crate) fn remove(&self, group: GroupId, origin: Origin, schedule: impl FnOnce()) {
        let Origin::Journal { slot, generation, .. } = origin else { return };
        let mut known = self.known.lock();
        let file = (slot, generation);
        let Some(sharers) = known.files.get_mut(&file) else { return };

        let was = sharers.remove(&group);
        let is_last = sharers.is_empty();
        if was.is_some_and(|was| is_small(self.file_bytes, was.bytes)) {
            known.count -= 1;
        }

        if is_last {
            known.files.remove(&file);
        } else {
            known.mark_changed(file, schedule);
        }
    }

    /// Whether more small shares are allowed.
    pub(crate) fn has_capacity(&self) -> bool {
        self.known.lock().count < SHARES_MAX
    }

    /// Takes the changed files that appear to be mostly unused.
    ///
    /// The maintenance job that `schedule` has queued calls this. The job checks each file's real size and link count,
    /// and then has the remaining shares copied out.
    pub(crate) fn take_underused(&self) -> Vec<UnderusedFile> {
        let mut known = self.known.lock();
        let changed = std::mem::take(&mut known.changed);

        let mut underused = Vec::new();
        for (slot, generation) in changed {
            let Some(sharers) = known.files.get(&(slot, generation)) else { continue };
            let used: u64 = sharers.values().map(|share| share.bytes).sum();
            // The file's size is not known here, so compare with the largest size that it may have.
            if used < large(self.file_bytes) {
                let segments = sharers.iter().map(|(group, share)| (*group, share.first)).collect();
                underused.push(UnderusedFile { generation, used, segments });
            }
        }
        underused
    }
}

impl Registry {
    fn mark_changed(&mut self, file: File, schedule: impl FnOnce()) {
        // One check takes all changed files, so only the first change queues a check.
        if self.changed.is_empty() {
            schedule();
        }
        self.changed.insert(file);
    }
}
