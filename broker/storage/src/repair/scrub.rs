//! Going over what nobody reads: the disk's bytes of all segments, a little at a time.
//!
//! What is read often is checked often. What is not can rot on one replica after the other, until no intact copy is left:
//! whoever goes over all of it in time finds damage while there is one.
//!
//! Reads past the page cache: what memory remembers of a file says nothing about the disk.

use std::sync::Arc;

use crate::error::ReadError;
use crate::group::Group;
use crate::segment::file::SegmentError;
use crate::segment::verify::{Cursor, DamagedRange, VerifyProgress, verify, verify_header_and_footer};
use crate::segment::view::{gap_before, segment_view};
use crate::shared::Core;
use crate::vfs::uncached;

/// Where going over a log goes on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScrubCursor {
    /// First index of the segment, or the next one's if there is none.
    segment: u64,
    frame: Option<Cursor>,
}

/// What was found on a stretch of a log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScrubReport {
    /// Bytes read for it.
    pub bytes: u64,
    /// Where to go on; `None` at the end of the segments.
    pub next: Option<ScrubCursor>,
    /// Damaged entries, the first of each place that is. See [`GroupLog::repair`].
    pub damaged: Vec<u64>,
}

/// The first entry of a hole that is in a log that begins with entry `first`. What is around the entries is needed with any.
fn needed(damage: &DamagedRange, first: u64) -> Option<u64> {
    let is_past = damage.missing_entries().is_some_and(|(indexes, _)| indexes.end <= first);
    (!is_past).then_some(damage.at.index.max(first))
}

pub(crate) fn scrub(
    core: &Core,
    group: &Arc<Group>,
    at: Option<ScrubCursor>,
    bytes: u64,
) -> Result<ScrubReport, ReadError> {
    let view = segment_view(core, group)?;
    let segments = &view.segments;
    let known = |at: ScrubCursor| segments.iter().position(|segment| segment.first >= at.segment);
    let number = at.map_or(Some(0), known).unwrap_or(segments.len());
    let here = at.filter(|at| segments.get(number).is_some_and(|segment| segment.first == at.segment));
    let here = here.and_then(|at| at.frame);
    let mut damaged = Vec::new();
    if here.is_none() {
        damaged.extend(gap_before(core, group, &view, number)?.map(|gap| gap.start));
    }
    let Some(segment) = segments.get(number) else { return Ok(ScrubReport { bytes: 0, next: None, damaged }) };
    let behind = ScrubCursor { segment: segment.first + 1, frame: None };
    let io = |source| ReadError::Io { group: group.id, source };
    let end = match segment.end(&core.store) {
        Ok(end) => end,
        Err(SegmentError::Io(source)) if source.kind() != std::io::ErrorKind::NotFound => return Err(io(source)),
        // Nothing in it can be read: it is as good as gone.
        Err(_) => return Ok(ScrubReport { bytes: 0, next: Some(behind), damaged }),
    };
    // Written anew since the last step, it may be shorter than what was gone over by then: from its beginning.
    let here = here.filter(|from| from.pos <= end.bytes);
    let file = uncached::open(&*core.vfs, &segment.path).map_err(io)?;
    if !segment.is_written() {
        let _ = segment.opened(&core.store); // it need not be gone over on foot then
    }
    let around = match here {
        Some(_) => Vec::new(),
        None => verify_header_and_footer(segment, &*file, &end, number + 1 < segments.len()).map_err(io)?,
    };
    let from = here.unwrap_or_else(|| segment.start());
    let VerifyProgress { next, damage, read_bytes } = verify(&*file, segment, from, &end, bytes).map_err(io)?;
    // Written anew meanwhile, it is another file.
    if group.segments.contains(segment) {
        damaged.extend(around.into_iter().chain(damage).filter_map(|damage| needed(&damage, view.first)));
    }
    let next = if next.pos < end.bytes { ScrubCursor { segment: segment.first, frame: Some(next) } } else { behind };
    Ok(ScrubReport { bytes: read_bytes, next: Some(next), damaged })
}
