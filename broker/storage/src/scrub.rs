//! Going over what nobody reads: the disk's bytes of all segments, a little at a time.
//!
//! What is read often is checked often. What is not can rot on one replica after the other, until no intact copy is left:
//! whoever goes over all of it in time finds damage while there is one.
//!
//! Reads past the page cache: what memory remembers of a file says nothing about the disk.

use std::sync::Arc;

use crate::error::ReadError;
use crate::log::GroupLog;
use crate::read::history;
use crate::repair::gap_before;
use crate::segment::Fault;
use crate::segment::survey::{Hole, Mark, Surveyed, survey, survey_around};
use crate::shared::{Core, Group};
use crate::vfs::uncached;

/// Where going over a log goes on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScrubAt {
    /// First index of the segment, or the next one's if there is none.
    segment: u64,
    frame: Option<Mark>,
}

/// What was found on a stretch of a log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scrubbed {
    /// Bytes read for it.
    pub bytes: u64,
    /// Where to go on; `None` at the end of the segments.
    pub next: Option<ScrubAt>,
    /// Damaged entries, the first of each place that is. See [`GroupLog::repair`].
    pub damaged: Vec<u64>,
}

impl GroupLog {
    /// Goes over about `bytes` of the log's segments, from `at` on or from the first one. Cancel safe.
    ///
    /// # Errors
    /// A file can't be read at all.
    pub async fn scrub(&self, at: Option<ScrubAt>, bytes: u64) -> Result<Scrubbed, ReadError> {
        let (core, group) = (Arc::clone(&self.core), Arc::clone(&self.group));
        self.off_thread(move || scrub(&core, &group, at, bytes)).await
    }
}

/// The first entry of a hole that is in a log that begins with entry `first`. What is around the entries is needed with any.
fn needed(hole: &Hole, first: u64) -> Option<u64> {
    let is_past = hole.wanted().is_some_and(|(indexes, _)| indexes.end <= first);
    (!is_past).then_some(hole.at.index.max(first))
}

fn scrub(core: &Core, group: &Arc<Group>, at: Option<ScrubAt>, bytes: u64) -> Result<Scrubbed, ReadError> {
    let past = history(core, group)?;
    let segments = &past.segments;
    let known = |at: ScrubAt| segments.iter().position(|segment| segment.first >= at.segment);
    let number = at.map_or(Some(0), known).unwrap_or(segments.len());
    let here = at.filter(|at| segments.get(number).is_some_and(|segment| segment.first == at.segment));
    let here = here.and_then(|at| at.frame);
    let mut damaged = Vec::new();
    if here.is_none() {
        damaged.extend(gap_before(core, group, &past, number)?.map(|gap| gap.start));
    }
    let Some(segment) = segments.get(number) else { return Ok(Scrubbed { bytes: 0, next: None, damaged }) };
    let behind = ScrubAt { segment: segment.first + 1, frame: None };
    let io = |source| ReadError::Io { group: group.id, source };
    let end = match segment.end(core) {
        Ok(end) => end,
        Err(Fault::Io(source)) if source.kind() != std::io::ErrorKind::NotFound => return Err(io(source)),
        // Nothing in it can be read: it is as good as gone.
        Err(_) => return Ok(Scrubbed { bytes: 0, next: Some(behind), damaged }),
    };
    // Written anew since the last step, it may be shorter than what was gone over by then: from its beginning.
    let here = here.filter(|from| from.pos <= end.bytes);
    let file = uncached::open(&*core.vfs, &segment.path).map_err(io)?;
    if !segment.is_written() {
        let _ = segment.opened(core); // it need not be gone over on foot then
    }
    let around = match here {
        Some(_) => Vec::new(),
        None => survey_around(segment, &*file, &end, number + 1 < segments.len()).map_err(io)?,
    };
    let from = here.unwrap_or_else(|| segment.start());
    let Surveyed { next, hole, read_bytes } = survey(&*file, segment, from, &end, bytes).map_err(io)?;
    // Written anew meanwhile, it is another file.
    if group.history.holds(segment) {
        damaged.extend(around.into_iter().chain(hole).filter_map(|hole| needed(&hole, past.first)));
    }
    let next = if next.pos < end.bytes { ScrubAt { segment: segment.first, frame: Some(next) } } else { behind };
    Ok(Scrubbed { bytes: read_bytes, next: Some(next), damaged })
}
