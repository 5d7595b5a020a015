//! A set of offsets stored as ranges, such as the records that are done beyond the committed offset. Pure.
//!
//! `rangemap::RangeSet` would cost more on the per-record path. Every acknowledgement calls `absorb`, which pops the
//! first range through one map entry; `RangeSet` has no such operation, and its `remove` searches the tree three times.
//!
//! Invariant: ranges are non-empty, sorted and never adjacent, so equal sets compare equal.

use std::collections::BTreeMap;

use busbar_proto::Offset;

/// Offsets, as half-open ranges.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ranges(BTreeMap<Offset, Offset>);

impl Ranges {
    /// Adds the offsets `start..end`.
    pub fn insert(&mut self, start: Offset, mut end: Offset) {
        if start >= end {
            return;
        }

        // Offsets mostly come in order, and then take no search.
        if let Some(mut last) = self.0.last_entry()
            && (*last.key()..=*last.get()).contains(&start)
        {
            last.insert(end.max(*last.get()));
            return;
        }

        // Join the touched ranges from the last to the first.
        while let Some((&touched_start, touched_end)) = self.0.range_mut(..=end).next_back()
            && *touched_end >= start
        {
            end = end.max(*touched_end);
            if touched_start <= start {
                *touched_end = end;
                return;
            }
            self.0.remove(&touched_start);
        }

        self.0.insert(start, end);
    }

    pub fn contains(&self, offset: Offset) -> bool {
        self.0.range(..=offset).next_back().is_some_and(|(_, &end)| offset < end)
    }

    /// Removes one offset.
    pub fn remove(&mut self, offset: Offset) {
        let Some((&start, &end)) = self.0.range(..=offset).next_back().filter(|(_, end)| offset < **end) else {
            return;
        };
        self.0.remove(&start);
        self.0.extend([(start, offset), (offset.advance(1), end)].into_iter().filter(|(start, end)| start < end));
    }

    /// Returns the first offset at or above `from` that is not in the set.
    pub fn first_missing(&self, from: Offset) -> Offset {
        self.0.range(..=from).next_back().map_or(from, |(_, &end)| end.max(from))
    }

    /// The offsets of `start..end` that are not in the set.
    pub fn missing(&self, start: Offset, end: Offset) -> impl Iterator<Item = Offset> {
        let next = move |offset: &Offset| (*offset < end).then(|| self.first_missing(offset.advance(1)));
        std::iter::successors(Some(self.first_missing(start)), next).take_while(move |offset| *offset < end)
    }

    /// The parts of the ranges within `start..end`.
    pub fn within(&self, start: Offset, end: Offset) -> impl Iterator<Item = (Offset, Offset)> {
        let first = self.0.range(..=start).next_back().map_or(start, |(&from, _)| from);
        let overlapping = self.0.range(first..).take_while(move |(from, _)| **from < end);
        overlapping.map(move |(&from, &to)| (from.max(start), to.min(end))).filter(|(from, to)| from < to)
    }

    /// Counts the offsets of `start..end` that are not in the set.
    pub fn missing_within(&self, start: Offset, end: Offset) -> u64 {
        let within = self.within(start, end).map(|(from, to)| to.distance_from(from));
        end.distance_from(start) - within.sum::<u64>()
    }

    /// Removes the ranges that start at or below `from`. Returns the first offset at or above `from` that was not in
    /// the set.
    pub fn absorb(&mut self, from: Offset) -> Offset {
        let mut from = from;
        while let Some(first) = self.0.first_entry().filter(|first| *first.key() <= from) {
            from = from.max(first.remove());
        }
        from
    }

    /// Returns the offsets that are not in `other`.
    pub fn without(&self, other: &Ranges) -> Ranges {
        let mut remaining = Ranges::default();
        for (start, end) in self.iter() {
            // Keep the pieces between the parts that `other` cuts out. `insert` ignores an empty piece.
            let mut piece_start = start;
            for (cut_start, cut_end) in other.within(start, end) {
                remaining.insert(piece_start, cut_start);
                piece_start = cut_end;
            }
            remaining.insert(piece_start, end);
        }
        remaining
    }

    /// The offset after the last range; 0 without ranges.
    pub fn end(&self) -> Offset {
        self.0.values().next_back().copied().unwrap_or_default()
    }

    /// The number of ranges.
    pub fn count(&self) -> usize {
        self.0.len()
    }

    pub fn iter(&self) -> impl Iterator<Item = (Offset, Offset)> {
        self.0.iter().map(|(&start, &end)| (start, end))
    }
}

impl FromIterator<(Offset, Offset)> for Ranges {
    fn from_iter<I: IntoIterator<Item = (Offset, Offset)>>(parts: I) -> Self {
        let mut ranges = Self::default();
        parts.into_iter().for_each(|(start, end)| ranges.insert(start, end));
        ranges
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(crate::test_support::cases(256))]

        #[test]
        fn ranges_behave_like_a_set(inserts in prop::collection::vec((0_u64..60, 0_u64..8), 0..40), from in 0_u64..60) {
            let mut ranges = Ranges::default();
            let mut set = BTreeSet::new();
            for (start, length) in inserts {
                ranges.insert(Offset::new(start), Offset::new(start + length));
                set.extend(start..start + length);
                let removed = (start * 7 + length) % 60;
                ranges.remove(Offset::new(removed));
                set.remove(&removed);
                for offset in 0..70 {
                    prop_assert_eq!(ranges.contains(Offset::new(offset)), set.contains(&offset));
                }
                let runs = set.iter().filter(|&&offset| offset == 0 || !set.contains(&(offset - 1))).count();
                prop_assert_eq!(ranges.count(), runs);
            }
            let next = (from..).find(|offset| !set.contains(offset)).expect("an end");
            prop_assert_eq!(ranges.first_missing(Offset::new(from)), Offset::new(next));
            let missing = (from..40).filter(|offset| !set.contains(offset)).count() as u64;
            prop_assert_eq!(ranges.missing_within(Offset::new(from), Offset::new(40)), missing);
            prop_assert_eq!(ranges.absorb(Offset::new(from)), Offset::new(next));
            set.retain(|&offset| offset >= next);
            let left: Vec<_> = ranges.iter().flat_map(|(start, end)| start.get()..end.get()).collect();
            prop_assert_eq!(left, set.into_iter().collect::<Vec<_>>());
        }
    }
}
