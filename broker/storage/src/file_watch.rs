//! Notices that the log's files are removed, replaced or made read-only under a running engine, and stops the engine.
//!
//! The journal writes through open files, so it would go on acknowledging entries that the next start can't find. A start
//! finds out what is lost, and repairs it if it can.
//!
//! Invariant: the engine takes a file out of the ring or out of a list of segments before it deletes the file. So a
//! missing file counts only if it is still listed afterwards.

use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;

use crate::engine::LogEngine;
use crate::error::{is_forbidden, is_missing};
use crate::group::Group;
use crate::journal::file::file_name;
use crate::segment::file::Segment;
use crate::shared::Core;
use crate::types::GroupId;

/// One check visits at most this many groups and segments, so that its cost does not grow with the data.
const VISITS_MAX: usize = 64;

/// Checks all journal files each time, and the segments in turn.
pub struct FileWatch {
    core: Arc<Core>,
    /// The groups that this round has not finished. The last one is in progress.
    groups: Vec<GroupId>,
    /// How many segments of that group are checked.
    checked: usize,
}

impl FileWatch {
    /// Watches the files of `engine`.
    pub fn new(engine: &LogEngine) -> FileWatch {
        FileWatch { core: Arc::clone(engine.core()), groups: Vec::new(), checked: 0 }
    }

    /// Stops the engine if one of its files is gone. Returns whether the engine still runs. Blocks.
    pub fn check(&mut self) -> bool {
        if let Err(error) = self.check_journal().and_then(|()| self.check_segments()) {
            self.core.poison("use the log", &error);
        }
        self.core.stopped().is_none()
    }

    fn check_journal(&self) -> io::Result<()> {
        let Core { vfs, ring, dir, .. } = &*self.core;
        for (slot, bytes, file) in ring.files() {
            let path = self.core.journal_dir().join(file_name(slot));
            let is_listed = || ring.files().iter().any(|listed| (listed.0, listed.1) == (slot, bytes));
            let is_named = vfs.is_name_of(&path, &*file).unwrap_or_else(|error| !is_missing(&error));
            let is_short = vfs.file_len(&path).is_ok_and(|len| len < bytes);
            if (!is_named || is_short) && is_listed() {
                return Err(gone(&path));
            }
        }

        // Without the lock file, a tool or a second node could use the directory.
        for path in [dir.join("LOCK"), self.core.groups_dir()] {
            if vfs.device(&path).is_err_and(|error| is_missing(&error)) {
                return Err(gone(&path));
            }
        }
        Ok(())
    }

    fn check_segments(&mut self) -> io::Result<()> {
        if self.groups.is_empty() {
            self.groups.extend(self.core.groups.read().keys());
            self.groups.sort_unstable();
        }

        for _ in 0..VISITS_MAX {
            let Some(id) = self.groups.last() else { break };
            let group = self.core.groups.read().get(id).cloned();
            // A group that has not listed its directory yet will see what is missing there.
            let segment = group.as_ref().and_then(|group| group.segments.if_listed()?.get(self.checked).cloned());
            if let Some((group, segment)) = group.zip(segment) {
                self.checked += 1;
                self.check_segment(&group, &segment)?;
            } else {
                self.groups.pop();
                self.checked = 0;
            }
        }
        Ok(())
    }

    /// Other errors than these may pass, and the reads that meet them report them.
    fn check_segment(&self, group: &Group, segment: &Arc<Segment>) -> io::Result<()> {
        let end_path = (!segment.is_written()).then(|| segment.end_path());
        for path in std::iter::once(&segment.path).chain(&end_path) {
            let Err(error) = self.core.vfs.check_access(path) else { continue };
            if is_forbidden(&error) {
                return Err(io::Error::new(error.kind(), format!("{}: {error}", path.display())));
            }
            // A segment's end can be derived from the segment.
            if is_missing(&error) && *path == segment.path && group.segments.contains(segment) {
                return Err(gone(path));
            }
        }
        Ok(())
    }
}

/// The engine adds the cause and the advice when it stops.
fn gone(path: &Path) -> io::Error {
    io::Error::new(ErrorKind::NotFound, format!("{} is missing or has changed", path.display()))
}
