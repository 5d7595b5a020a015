//! What a reader of a log is told when a segment has failed it.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use super::directory;
use super::file::{Segment, SegmentError};
use crate::error::ReadError;
use crate::group::Group;
use crate::shared::Core;

/// No segment holds an entry that was moved into one.
pub(crate) fn gone(group: &Group, index: u64) -> ReadError {
    let place = format!("{}: no segment has it", group.segments.dir.display());
    ReadError::Corrupt { group: group.id, index, place }
}

/// What a fault of a segment is to whoever reads entry `index` there.
pub(crate) fn corrupt(group: &Group, index: u64, error: SegmentError) -> ReadError {
    match error {
        SegmentError::Damaged(place) => ReadError::Corrupt { group: group.id, index, place },
        SegmentError::BadEntry(index, place) => ReadError::Corrupt { group: group.id, index, place },
        SegmentError::Io(e) if e.kind() == io::ErrorKind::NotFound => {
            ReadError::Corrupt { group: group.id, index, place: format!("{}: {e}", group.segments.dir.display()) }
        }
        SegmentError::Io(source) => ReadError::Io { group: group.id, source },
    }
}

/// The segments that hold something, as they were at one moment.
pub(crate) struct SegmentView {
    pub(crate) segments: Vec<Arc<Segment>>,
    /// The log's first index.
    pub(crate) first: u64,
    /// Everything below was moved into segments.
    pub(crate) end: u64,
}

pub(crate) fn segment_view(core: &Core, group: &Arc<Group>) -> Result<SegmentView, ReadError> {
    let end = group.inner.lock().slots.base; // first: segments that come meanwhile do no harm
    let segments = directory::list(core, group).map_err(|source| ReadError::Io { group: group.id, source })?;
    let inner = group.inner.lock();
    let newest = inner.hard.segment.map(|end| end.first);
    let first = inner.hard.first;
    let purged = segments.iter().skip(1).take_while(|next| next.first <= first).count();
    let known = segments.into_iter().skip(purged);
    let known = known.filter(|segment| newest.is_some_and(|newest| segment.first <= newest));
    Ok(SegmentView { segments: known.collect(), first, end })
}

/// The segment that entry `index` is in, and whether nothing will be added to it any more.
pub(crate) fn segment_of(
    core: &Core,
    group: &Arc<Group>,
    index: u64,
) -> Result<Option<(Arc<Segment>, bool)>, ReadError> {
    let segments = segment_view(core, group)?.segments;
    let at = segments.partition_point(|segment| segment.first <= index);
    Ok(at
        .checked_sub(1)
        .and_then(|found| segments.get(found))
        .map(|segment| (Arc::clone(segment), at < segments.len())))
}

/// Entries that should stand right before segment number `at`, or behind the last one, and do not.
pub(crate) fn gap_before(
    core: &Core,
    group: &Arc<Group>,
    view: &SegmentView,
    at: usize,
) -> Result<Option<Range<u64>>, ReadError> {
    let end = view.segments.get(at).map_or(view.end, |next| next.first);
    let start = match at.checked_sub(1).and_then(|before| view.segments.get(before)) {
        None => view.first,
        Some(before) => match before.end(&core.store) {
            Ok(end) => end.last.index + 1,
            // Nothing in it can be read.
            Err(SegmentError::Damaged(_)) => before.first,
            Err(SegmentError::Io(error)) if error.kind() == io::ErrorKind::NotFound => before.first,
            Err(error) => return Err(corrupt(group, before.first, error)),
        },
    };
    let start = start.max(view.first);
    Ok((start < end).then_some(start..end))
}
