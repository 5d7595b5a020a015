//! The empty file that marks a merge whose inputs may still exist, and the deletion of those inputs.
//!
//! ```text
//!   1.log [1, 4]   5.log [5, 6]   7.log [7, 9]   1.merge    the marker is durable first
//!   1.log [1, 9]   5.log [5, 6]   7.log [7, 9]   1.merge    the merged file takes the first input's name
//!   1.log [1, 9]                  7.log [7, 9]   1.merge    the others go oldest first, each with a sync
//!   1.log [1, 9]
//! ```
//! Invariant: in each state, an entry is in the last segment that starts at or before the entry. So a release that
//! knows no merges can read every state. The marker only saves reading every segment's footer to find an overlap,
//! which would make a log's first read take longer as the log grows.

use std::io;
use std::ops::Range;
use std::path::PathBuf;

use super::directory::{remove_if_present, sync};
use super::file::Segment;
use super::origin::Origin;
use crate::group::Group;
use crate::shared::Core;
use crate::vfs::Open;

const SUFFIX: &str = ".merge";

fn path(group: &Group, first: u64) -> PathBuf {
    group.segments.dir.join(format!("{first:020}{SUFFIX}"))
}

/// Marks the segment that starts at `first`. The caller must sync the directory.
pub(crate) fn create(core: &Core, group: &Group, first: u64) -> io::Result<()> {
    core.vfs.open(&path(group, first), Open::Fresh).map(drop)
}

/// Deletes the files of the other segments that start within `merged`, and then the marker. The merged file's name must
/// be durable.
pub(crate) fn remove_inputs(core: &Core, group: &Group, merged: Range<u64>) -> io::Result<()> {
    let numbered = |name: String| Some((name.split_once('.')?.0.parse::<u64>().ok()?, name));
    let mut files: Vec<(u64, String)> = core.vfs.list(&group.segments.dir)?.into_iter().filter_map(numbered).collect();
    files.retain(|(first, _)| merged.start < *first && *first < merged.end);
    files.sort_unstable();

    for input in files.chunk_by(|a, b| a.0 == b.0) {
        input.iter().try_for_each(|(_, name)| remove_if_present(core, &group.segments.dir.join(name)))?;
        sync(core, group)?;
    }
    remove_if_present(core, &path(group, merged.start))
}

/// Completes the interrupted merges among the directory's `names`, and drops their inputs from its sorted `segments`.
pub(super) fn recover(
    core: &Core,
    group: &Group,
    names: &[String],
    segments: &mut Vec<(u64, Origin)>,
) -> io::Result<()> {
    for first in names.iter().filter_map(|name| name.strip_suffix(SUFFIX)?.parse::<u64>().ok()) {
        let Some(end) = inputs_end(core, group, first, segments) else { continue };
        sync(core, group)?; // the process may have been killed right after the rename
        remove_inputs(core, group, first..end)?;
        segments.retain(|(start, _)| *start <= first || *start >= end);
    }
    Ok(())
}

/// The index below which the segments after `first` lie wholly within the marked segment `first`. `None` if those
/// inputs must stay, because the marked segment is unreadable or a purge is about to delete it.
fn inputs_end(core: &Core, group: &Group, first: u64, segments: &[(u64, Origin)]) -> Option<u64> {
    if !segments.contains(&(first, Origin::Written)) {
        return Some(first); // the marked segment is gone, so only its marker is deleted
    }

    // The start of the segment in which a reader would look for entry `index`.
    let holder_of = |index: u64| segments.iter().map(|(start, _)| *start).rfind(|start| *start <= index);
    let log_start = group.inner.lock().hard.first;
    let is_about_to_be_purged = holder_of(log_start).is_some_and(|start| start > first);
    if is_about_to_be_purged {
        return None;
    }

    let end = Segment::new(&group.segments.dir, group.id, first, None).end(&core.store).ok()?;
    // The segment with the next entry is the first to stay. If the crash came before the rename, that is the second
    // input, and nothing is deleted.
    holder_of(end.last.index + 1)
}
