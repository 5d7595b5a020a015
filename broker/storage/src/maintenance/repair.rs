//! The steps of a repair that change segment files. Only the maintenance thread may do that.

use std::io::{self, IoSlice};
use std::sync::Arc;

use crate::jobs::{Job, NewSegment, SegmentPatch};
use crate::journal::queue::{Op, Pending};
use crate::segment::builder::discard;
use crate::segment::directory::remove;
use crate::shared::Core;
use crate::vfs::{Open, overwrite};

/// On the upkeep's thread: nobody else writes to segments.
pub(crate) fn patch_segment(core: &Core, job: SegmentPatch) {
    let SegmentPatch { group, segment, pos, bytes, is_end, done } = job;
    let write = || -> io::Result<()> {
        if !group.segments.contains(&segment) {
            return Ok(()); // gone, or written anew: it is looked at again
        }
        let file = core.vfs.open(&segment.path, Open::Existing)?;
        overwrite(&*file, &[IoSlice::new(&bytes)], pos, false)?;
        if is_end {
            file.set_len(pos + bytes.len() as u64)?;
        }
        file.sync_data().inspect_err(|error| core.poison("sync a mended segment", error))
    };
    let _ = done.send(write());
}

/// On the upkeep's thread: nobody else changes which segments there are.
pub(crate) fn install_segment(core: &Core, job: NewSegment) {
    let NewSegment { group, segment, end, files, done } = job;
    let [log, index] = &files;
    let install = || -> io::Result<()> {
        if group.inner.lock().removed || !group.segments.fits_in(segment.first, end.last.index) {
            discard(core, &files);
            return Ok(()); // it is looked at again
        }
        core.vfs.rename(index, &segment.index_path())?;
        core.vfs.rename(log, &segment.path)?;
        core.vfs.sync_dir(&group.segments.dir).inspect_err(|error| core.poison("sync a new segment", error))?;
        if let Some(unreadable) = group.segments.insert(Arc::clone(&segment)).filter(|old| !old.is_written()) {
            let _ = remove(core, &unreadable); // its name is another: else it goes at the next start
        }
        core.add_job(Job::Unlink(Arc::clone(&group))); // one that lies before the log's start now
        let inner = group.inner.lock();
        // The newest segment's end is the journal's to know.
        if inner.hard.segment.is_some_and(|known| known.first <= end.first) && !inner.removed {
            let pending = Pending::new(&group, Op::Retired(end), inner.epoch);
            let _ = core.queue.push_urgent(pending); // a closing engine finds the file at its next start
        }
        Ok(())
    };
    let _ = done.send(install());
}
