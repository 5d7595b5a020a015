//! A reader's view of a group's segments: which segment holds an entry, where the gaps are, and how segment errors map
//! to read errors.

use std::io;
use std::ops::{Deref, Range};
use std::sync::Arc;

use super::directory;
use super::file::{Segment, SegmentError};
use super::list::SegmentList;
use crate::error::ReadError;
use crate::group::Group;
use crate::shared::Core;

/// The error for a retired entry that no segment holds.
pub(crate) fn gone(group: &Group, index: u64) -> ReadError {
    let location = format!("{} (no segment holds it)", group.segments.dir.display());
    ReadError::Corrupt { group: group.id, index, location }
}

/// Converts a segment error into the error for a read of entry `index`.
pub(crate) fn corrupt(group: &Group, index: u64, error: SegmentError) -> ReadError {
    match error {
        SegmentError::Damaged(location) => ReadError::Corrupt { group: group.id, index, location },
        SegmentError::BadEntry(index, location) => ReadError::Corrupt { group: group.id, index, location },
        SegmentError::Io(e) if e.kind() == io::ErrorKind::NotFound => {
            ReadError::Corrupt { group: group.id, index, location: format!("{}: {e}", group.segments.dir.display()) }
        }
        SegmentError::Io(source) => ReadError::Io { group: group.id, source },
    }
}

/// Neighbouring segments of a shared list.
pub(crate) struct Segments {
    list: Arc<SegmentList>,
    numbers: Range<usize>,
}

impl Deref for Segments {
    type Target = [Arc<Segment>];

    fn deref(&self) -> &[Arc<Segment>] {
        &self.list[self.numbers.clone()]
    }
}

impl Segments {
    /// How many of the oldest segments a search for `time_ms` can pass. The last segment may still grow, and never
    /// counts. The count ends before the first segment that a gap follows.
    pub(crate) fn count_before_time(&self, core: &Core, time_ms: i64) -> usize {
        let max_time_of = |segment: &Segment| {
            let end = segment.end(&core.store).ok()?;
            let next = self.list.get(self.list.partition_point(|other| other.first <= segment.first))?;
            (next.first <= end.last.index + 1).then_some(end.max_time_ms)
        };
        let sealed_count = self.numbers.end.saturating_sub(1);
        self.list.count_before_time(time_ms, sealed_count, max_time_of).saturating_sub(self.numbers.start)
    }
}

/// A group's non-empty segments at one moment.
pub(crate) struct SegmentView {
    pub(crate) segments: Segments,
    /// The log's first index.
    pub(crate) first: u64,
    /// All entries below this index were moved into segments.
    pub(crate) end: u64,
}

/// The segments that a reader may use: from the log's start to the newest segment that is recorded as durable.
pub(crate) fn segment_view(core: &Core, group: &Arc<Group>) -> Result<SegmentView, ReadError> {
    // The journal's entries begin at `slots.base`. Read that before listing the files, or entries that are retired in
    // between would look like a gap.
    let end = group.inner.lock().slots.base;
    let list = directory::list(core, group).map_err(|source| ReadError::Io { group: group.id, source })?;

    let inner = group.inner.lock();
    let first = inner.hard.first;
    // The hard state records a segment once entries are durable in it. A newer file has nothing to read yet.
    let numbers = inner.hard.segment.map_or(0..0, |newest_durable| list.retained(first, newest_durable.first));
    Ok(SegmentView { segments: Segments { list, numbers }, first, end })
}

/// The last segment that begins at or before entry `index`, and whether that segment is sealed.
pub(crate) fn segment_of(
    core: &Core,
    group: &Arc<Group>,
    index: u64,
) -> Result<Option<(Arc<Segment>, bool)>, ReadError> {
    let segments = segment_view(core, group)?.segments;
    let at = segments.partition_point(|segment| segment.first <= index);
    let holder = at.checked_sub(1).and_then(|found| segments.get(found));
    let is_sealed = at < segments.len();
    Ok(holder.map(|segment| (Arc::clone(segment), is_sealed)))
}

/// The entries that are missing just before segment number `at`, or after the last segment.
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
            Ok(previous_end) => previous_end.last.index + 1,
            // The whole segment is unreadable.
            Err(SegmentError::Damaged(_)) => before.first,
            Err(SegmentError::Io(error)) if error.kind() == io::ErrorKind::NotFound => before.first,
            Err(error) => return Err(corrupt(group, before.first, error)),
        },
    };

    let start = start.max(view.first);
    Ok((start < end).then_some(start..end))
}
