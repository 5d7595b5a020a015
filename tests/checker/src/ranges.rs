//! A set of offsets stored as ranges, because most offsets are consecutive.

use std::collections::BTreeMap;

/// A set of offsets.
#[derive(Debug, Default)]
pub(crate) struct Ranges {
    /// Maps the first offset of each range to the offset after its last. Ranges are never adjacent.
    ends: BTreeMap<u64, u64>,
}

impl Ranges {
    pub(crate) fn add(&mut self, offset: u64) {
        let next = offset.saturating_add(1);
        let before = self.ends.range(..=offset).next_back().map(|(start, end)| (*start, *end));
        let (start, end) = match before {
            Some((_, end)) if offset < end => return,
            Some((start, end)) if end == offset => (start, next),
            _ => (offset, next),
        };
        // Merge with the following range if it is adjacent.
        let end = self.ends.remove(&next).unwrap_or(end);
        self.ends.insert(start, end);
    }

    /// Adds the offsets `start..end`.
    pub(crate) fn add_all(&mut self, mut start: u64, mut end: u64) {
        if start >= end {
            return;
        }
        while let Some((&from, &to)) = self.ends.range(..=end).next_back()
            && to >= start
        {
            // Merge overlapping and adjacent ranges.
            self.ends.remove(&from);
            start = start.min(from);
            end = end.max(to);
        }
        self.ends.insert(start, end);
    }

    /// The lowest offset.
    pub(crate) fn first(&self) -> Option<u64> {
        self.ends.keys().next().copied()
    }

    /// The gaps below `limit` after each range, as the offset before the gap and the offset after it.
    pub(crate) fn gaps(&self, limit: u64) -> impl Iterator<Item = (u64, u64)> {
        let starts = self.ends.keys().copied().skip(1).chain([u64::MAX]);
        let gaps = self.ends.values().zip(starts).map(move |(end, start)| (end - 1, start.min(limit)));
        gaps.filter(|(last, next)| last + 1 < *next)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gaps_are_the_missing_offsets() {
        let mut ranges = Ranges::default();
        for offset in [5, 6, 9, 7, 5, 12, 11] {
            ranges.add(offset);
        }
        assert_eq!(ranges.ends, [(5, 8), (9, 10), (11, 13)].into());
        for (limit, want) in [
            (20, vec![(7, 9), (9, 11), (12, 20)]),
            (13, vec![(7, 9), (9, 11)]),
            (10, vec![(7, 9)]),
            (8, vec![]),
            (0, vec![]),
        ] {
            assert_eq!(ranges.gaps(limit).collect::<Vec<_>>(), want, "below {limit}");
        }
        assert_eq!(Ranges::default().gaps(9).count(), 0);
        ranges.add_all(8, 8);
        ranges.add_all(8, 9);
        assert_eq!(ranges.ends, [(5, 10), (11, 13)].into());
        ranges.add_all(2, 20);
        ranges.add_all(30, 40);
        assert_eq!((ranges.first(), ranges.ends), (Some(2), [(2, 20), (30, 40)].into()));
    }
}
