//! Scrubbing: verifies all segments on disk, a little at a time.
//!
//! Reads verify hot data often. Cold data can decay on one replica after another until no intact copy is left. A
//! periodic scrub finds the damage while a copy still exists.
//!
//! A scrub bypasses the page cache, because cached pages say nothing about the state of the disk.

use std::sync::Arc;

use crate::error::ReadError;
use crate::group::Group;
use crate::segment::file::SegmentError;
use crate::segment::verify::{Cursor, DamagedRange, VerifyProgress, verify, verify_header_and_footer};
use crate::segment::view::{SegmentView, gap_before, segment_view};
use crate::shared::Core;
use crate::vfs::uncached;

/// The position at which a scrub continues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScrubCursor {
    /// First index of the segment. If no segment starts there, the scrub continues with the next one.
    segment: u64,
    /// The next frame to verify. `None` at the segment's start.
    frame: Option<Cursor>,
}

/// The result of one scrub step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScrubReport {
    /// Bytes read.
    pub bytes: u64,
    /// Where to continue, or `None` after the last segment.
    pub next: Option<ScrubCursor>,
    /// The first entry of each damaged range. See [`crate::GroupLog::repair`].
    pub damaged: Vec<u64>,
}

/// The first entry of `damage` at or after the log's start `first`, or `None` if all its entries are purged. Damage to
/// a file's header or footer always counts.
fn needed(damage: &DamagedRange, first: u64) -> Option<u64> {
    let is_past = damage.missing_entries().is_some_and(|(indexes, _)| indexes.end <= first);
    (!is_past).then_some(damage.at.index.max(first))
}

/// Where `cursor` points now: a number in `view.segments`, which is their count after the last segment, and the frame
/// to resume at if that segment is partly verified.
fn locate(view: &SegmentView, cursor: Option<ScrubCursor>) -> (usize, Option<Cursor>) {
    let Some(cursor) = cursor else { return (0, None) };
    let number = view.segments.partition_point(|segment| segment.first < cursor.segment);
    let is_same_segment = view.segments.get(number).is_some_and(|segment| segment.first == cursor.segment);
    (number, if is_same_segment { cursor.frame } else { None })
}

/// Verifies about `bytes` of one segment, from `at` or from the log's start. The first step in a segment also checks
/// its header and footer, and looks for a gap: entries before the segment that no file holds.
pub(crate) fn scrub(
    core: &Core,
    group: &Arc<Group>,
    at: Option<ScrubCursor>,
    bytes: u64,
) -> Result<ScrubReport, ReadError> {
    let view = segment_view(core, group)?;
    let segments = &view.segments;
    let (number, resume_at) = locate(&view, at);

    let mut damaged = Vec::new();
    if resume_at.is_none()
        && let Some(gap) = gap_before(core, group, &view, number)?
    {
        damaged.push(gap.start);
    }
    let Some(segment) = segments.get(number) else { return Ok(ScrubReport { bytes: 0, next: None, damaged }) };

    let next_segment = ScrubCursor { segment: segment.first + 1, frame: None };
    let io = |source| ReadError::Io { group: group.id, source };
    let end = match segment.end(&core.store) {
        Ok(end) => end,
        Err(SegmentError::Io(source)) if source.kind() != std::io::ErrorKind::NotFound => return Err(io(source)),
        // The whole segment is unreadable. The next step reports it as a gap.
        Err(_) => return Ok(ScrubReport { bytes: 0, next: Some(next_segment), damaged }),
    };

    // A rewrite since the last step may have shortened the file. In that case, scrub the segment from its start.
    let resume_at = resume_at.filter(|from| from.pos <= end.bytes);
    let file = match uncached::open(&*core.vfs, &segment.path) {
        // A purge or a merge has just deleted the segment.
        Err(_) if !group.segments.contains(segment) => {
            return Ok(ScrubReport { bytes: 0, next: Some(next_segment), damaged });
        }
        opened => opened.map_err(io)?,
    };
    if !segment.is_written() {
        // The file is a former journal file. With its index loaded, the scan can skip other groups' frames.
        let _ = segment.opened(&core.store);
    }

    let is_sealed = number + 1 < segments.len();
    let edge_damage = match resume_at {
        Some(_) => Vec::new(),
        None => verify_header_and_footer(segment, &*file, &end, is_sealed).map_err(io)?,
    };
    let from = resume_at.unwrap_or_else(|| segment.start());
    let VerifyProgress { next, damage, read_bytes } = verify(&*file, segment, from, &end, bytes).map_err(io)?;

    // Ignore the findings if a rewrite replaced the file meanwhile.
    if group.segments.contains(segment) {
        damaged.extend(edge_damage.into_iter().chain(damage).filter_map(|damage| needed(&damage, view.first)));
    }

    let next =
        if next.pos < end.bytes { ScrubCursor { segment: segment.first, frame: Some(next) } } else { next_segment };
    Ok(ScrubReport { bytes: read_bytes, next: Some(next), damaged })
}
