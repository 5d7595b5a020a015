//! A group's segments at one moment, oldest first. A list never changes: a change makes a new one. So readers share it
//! without a copy, and it can remember what was computed from its sealed segments. Does no I/O of its own.

use std::io;
use std::ops::{Deref, Range};
use std::sync::Arc;

use parking_lot::Mutex;

use super::file::Segment;

/// Segments in the order of their first entries.
#[derive(Debug, Default)]
pub(crate) struct SegmentList {
    segments: Vec<Arc<Segment>>,
    /// The segments that were last added up, and their bytes.
    sealed_bytes: Mutex<Option<(Range<usize>, u64)>>,
    /// For each segment that a search has reached, the latest time in it or before it.
    latest_times: Mutex<Vec<i64>>,
}

impl Deref for SegmentList {
    type Target = [Arc<Segment>];

    fn deref(&self) -> &[Arc<Segment>] {
        &self.segments
    }
}

impl SegmentList {
    pub(super) fn new(segments: Vec<Arc<Segment>>) -> Arc<SegmentList> {
        Arc::new(SegmentList { segments, ..SegmentList::default() })
    }

    /// The number of the segment that starts at entry `first`.
    pub(crate) fn number_of(&self, first: u64) -> Option<usize> {
        self.binary_search_by_key(&first, |segment| segment.first).ok()
    }

    /// The numbers of the segments that may hold entry `first` or a later one, and start at or before entry `newest`.
    /// Earlier segments are purged and wait for their deletion.
    pub(super) fn retained(&self, first: u64, newest: u64) -> Range<usize> {
        let start = self.partition_point(|segment| segment.first <= first).saturating_sub(1);
        let end = self.partition_point(|segment| segment.first <= newest);
        start.min(end)..end
    }

    /// The total size of the segments `numbers`, which must be sealed.
    pub(super) fn sealed_bytes(
        &self,
        numbers: Range<usize>,
        bytes_of: impl Fn(&Segment) -> io::Result<u64>,
    ) -> io::Result<u64> {
        let mut known = self.sealed_bytes.lock();
        if let Some((added, bytes)) = &*known
            && *added == numbers
        {
            return Ok(*bytes);
        }

        let bytes = self.segments[numbers.clone()].iter().map(|segment| bytes_of(segment)).sum::<io::Result<u64>>()?;
        *known = Some((numbers, bytes));
        Ok(bytes)
    }

    /// How many of the oldest segments are known to hold only times before `time_ms`. Only the first `sealed_count`
    /// are looked at, and none from the first for which `max_time_of` has no result.
    pub(super) fn count_before_time(
        &self,
        time_ms: i64,
        sealed_count: usize,
        max_time_of: impl Fn(&Segment) -> Option<i64>,
    ) -> usize {
        let mut latest_times = self.latest_times.lock();
        for segment in self.segments[..sealed_count].iter().skip(latest_times.len()) {
            let latest_ms = latest_times.last().copied().unwrap_or(i64::MIN);
            if latest_ms >= time_ms {
                break;
            }
            let Some(max_time_ms) = max_time_of(segment) else { break };
            latest_times.push(latest_ms.max(max_time_ms));
        }
        latest_times.partition_point(|latest_ms| *latest_ms < time_ms).min(sealed_count)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::path::Path;

    use super::*;
    use crate::types::GroupId;

    /// Segments that start at the entries 0, 10, 20 and so on.
    fn list(count: usize) -> Arc<SegmentList> {
        let segment = |number: u64| Arc::new(Segment::new(Path::new("group"), GroupId(1), number * 10, None));
        SegmentList::new((0..count as u64).map(segment).collect())
    }

    #[test]
    fn purged_and_unrecorded_segments_are_not_retained() {
        let five = list(5);
        assert_eq!(five.retained(0, 40), 0..5);
        assert_eq!(five.retained(19, 30), 1..4);
        assert_eq!(five.retained(20, u64::MAX), 2..5);
        assert!(five.retained(45, 10).is_empty());
        assert!(list(0).retained(0, 0).is_empty());
    }

    #[test]
    fn sizes_and_searches_visit_each_segment_only_once() {
        for count in [10, 10_000] {
            let list = list(count);
            let visits = Cell::new(0);
            let visit = |segment: &Segment| {
                visits.set(visits.get() + 1);
                segment.first
            };
            let bytes = |numbers| list.sealed_bytes(numbers, |segment| Ok(visit(segment).min(10))).unwrap();
            let before = |time_ms| list.count_before_time(time_ms, count, |segment| Some(visit(segment) as i64));

            for _ in 0..3 {
                assert_eq!(bytes(1..count), 10 * (count as u64 - 1));
                assert_eq!([35, 40, i64::MAX, 0].map(before), [4, 4, count, 0]);
            }
            assert_eq!(visits.get(), 2 * count - 1);
            assert_eq!(bytes(1..3), 20);
        }
    }

    #[test]
    fn a_search_passes_no_late_time_and_no_unreadable_segment() {
        let times = [Some(5), Some(90), Some(7), None, Some(8)];
        let list = list(times.len());
        let before = |time_ms| list.count_before_time(time_ms, 5, |segment| times[segment.first as usize / 10]);
        assert_eq!([100, 50, 5].map(before), [3, 1, 0]);
    }
}
