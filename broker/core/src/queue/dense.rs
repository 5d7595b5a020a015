//! An ordered set and an ordered map for offsets that are mostly consecutive. Pure.
//!
//! Each job enters and leaves several sets. In a B-tree with an entry for each offset, that was most of a job's cost.
//! Here an entry is a *page* of 64 offsets, with a bit for each. So the tree is shallow, and seldom changes.
//!
//! Invariant: no page is empty.

use std::{
    collections::{BTreeMap, VecDeque, btree_map::Entry},
    ops::Range,
};

use busbar_proto::Offset;

const PAGE_OFFSETS: u64 = u64::BITS as u64;

/// An offset, or a tuple that ends with one.
pub(super) trait Item: Copy + Ord {
    /// The item at the start of its page, and the item's position in that page.
    fn split(self) -> (Self, u32);
    /// The inverse of [`Self::split`].
    fn join(self, position: u32) -> Self;
}

impl Item for Offset {
    fn split(self) -> (Self, u32) {
        let position = self.get() % PAGE_OFFSETS;
        (Self::new(self.get() - position), position as u32)
    }

    fn join(self, position: u32) -> Self {
        self.advance(position.into())
    }
}

impl<K: Copy + Ord> Item for (K, Offset) {
    fn split(self) -> (Self, u32) {
        let (page, position) = self.1.split();
        ((self.0, page), position)
    }

    fn join(self, position: u32) -> Self {
        (self.0, self.1.join(position))
    }
}

/// The positions that are present in a page.
#[derive(Clone, Copy, Debug, Default)]
struct Positions(u64);

impl Positions {
    fn contains(self, position: u32) -> bool {
        self.0 & (1 << position) != 0
    }

    fn lowest(self) -> Option<u32> {
        (self.0 != 0).then(|| self.0.trailing_zeros())
    }

    fn flip(&mut self, position: u32) {
        self.0 ^= 1 << position;
    }

    fn count_below(self, position: u32) -> usize {
        (self.0 & ((1 << position) - 1)).count_ones() as usize
    }
}

impl Iterator for Positions {
    type Item = u32;

    fn next(&mut self) -> Option<u32> {
        let position = self.lowest()?;
        self.flip(position);
        Some(position)
    }
}

impl DoubleEndedIterator for Positions {
    fn next_back(&mut self) -> Option<u32> {
        let position = self.0.checked_ilog2()?;
        self.flip(position);
        Some(position)
    }
}

#[derive(Debug)]
pub(super) struct DenseSet<T> {
    pages: BTreeMap<T, Positions>,
    len: usize,
}

impl<T> Default for DenseSet<T> {
    fn default() -> Self {
        Self { pages: BTreeMap::new(), len: 0 }
    }
}

impl<T: Item> DenseSet<T> {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn contains(&self, item: T) -> bool {
        let (page, position) = item.split();
        self.pages.get(&page).is_some_and(|positions| positions.contains(position))
    }

    pub(super) fn first(&self) -> Option<T> {
        let (page, positions) = self.pages.first_key_value()?;
        Some(page.join(positions.lowest()?))
    }

    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = T> {
        self.pages.iter().flat_map(|(page, positions)| positions.map(|position| page.join(position)))
    }

    /// Adds the item if `is_present`, and otherwise removes it.
    pub(super) fn set(&mut self, item: T, is_present: bool) {
        let (page, position) = item.split();
        match self.pages.get_mut(&page) {
            Some(positions) if positions.contains(position) == is_present => return,
            Some(positions) => {
                positions.flip(position);
                if positions.0 == 0 {
                    self.pages.remove(&page);
                }
            }
            None if is_present => _ = self.pages.insert(page, Positions(1 << position)),
            None => return,
        }
        self.len = if is_present { self.len + 1 } else { self.len - 1 };
    }
}

#[derive(Debug)]
struct Page<T> {
    positions: Positions,
    /// One for each position, in order.
    values: VecDeque<T>,
}

impl<T> Page<T> {
    fn index_of(&self, position: u32) -> Option<usize> {
        self.positions.contains(position).then(|| self.positions.count_below(position))
    }

    fn iter(&self, start: Offset) -> impl DoubleEndedIterator<Item = (Offset, &T)> {
        self.positions.map(move |position| (start.join(position), &self.values[self.positions.count_below(position)]))
    }
}

/// Only the pages of the last insertion and the last removal may be less than half full. Otherwise a few stuck jobs
/// would keep the memory of all their finished neighbours.
#[derive(Debug)]
pub(super) struct DenseMap<T> {
    pages: BTreeMap<Offset, Page<T>>,
    len: usize,
    last_insertion: Offset,
    last_removal: Offset,
}

impl<T> Default for DenseMap<T> {
    fn default() -> Self {
        Self { pages: BTreeMap::new(), len: 0, last_insertion: Offset::ZERO, last_removal: Offset::ZERO }
    }
}

impl<T> DenseMap<T> {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn get(&self, offset: Offset) -> Option<&T> {
        let (start, position) = offset.split();
        let page = self.pages.get(&start)?;
        page.values.get(page.index_of(position)?)
    }

    pub(super) fn get_mut(&mut self, offset: Offset) -> Option<&mut T> {
        let (start, position) = offset.split();
        let page = self.pages.get_mut(&start)?;
        page.values.get_mut(page.index_of(position)?)
    }

    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = (Offset, &T)> {
        self.pages.iter().flat_map(|(start, page)| page.iter(*start))
    }

    pub(super) fn within(&self, offsets: Range<Offset>) -> impl Iterator<Item = (Offset, &T)> {
        let (first_page, _) = offsets.start.split();
        let pages = self.pages.range(first_page..offsets.end.max(first_page));
        pages.flat_map(|(start, page)| page.iter(*start)).filter(move |(offset, _)| offsets.contains(offset))
    }

    pub(super) fn insert(&mut self, offset: Offset, value: T) {
        let (start, position) = offset.split();
        let former = std::mem::replace(&mut self.last_insertion, start);
        if former != start {
            self.shrink(former);
        }

        // A small map does not pay for a whole page.
        let capacity = self.len.clamp(1, PAGE_OFFSETS as usize);
        let empty = || Page { positions: Positions::default(), values: VecDeque::with_capacity(capacity) };
        let page = self.pages.entry(start).or_insert_with(empty);
        let index = page.positions.count_below(position);
        if page.positions.contains(position) {
            page.values[index] = value;
        } else {
            page.positions.flip(position);
            page.values.insert(index, value);
            self.len += 1;
        }
    }

    pub(super) fn remove(&mut self, offset: Offset) -> Option<T> {
        let (start, position) = offset.split();
        let former = std::mem::replace(&mut self.last_removal, start);
        if former != start {
            self.shrink(former);
        }

        let Entry::Occupied(mut entry) = self.pages.entry(start) else { return None };
        let page = entry.get_mut();
        let index = page.index_of(position)?;
        page.positions.flip(position);
        self.len -= 1;
        // `VecDeque::remove` is much slower, even at the front.
        let value = if index == 0 { page.values.pop_front() } else { page.values.remove(index) };
        if page.values.is_empty() {
            entry.remove();
        }
        value
    }

    fn shrink(&mut self, start: Offset) {
        if let Some(Page { values, .. }) = self.pages.get_mut(&start)
            && values.len() * 2 < values.capacity()
        {
            values.shrink_to_fit();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

    use super::*;

    /// Offsets on a few pages, and whether to add each. Phases of growth and of decline take turns.
    fn steps() -> impl Iterator<Item = (Offset, bool)> {
        let mut random = StdRng::seed_from_u64(1);
        (0..6_000).map(move |step| {
            let odds = if step % 2_000 < 600 { 0.9 } else { 0.01 };
            (Offset::new(random.random_range(50..260)), random.random_bool(odds))
        })
    }

    #[test]
    fn a_set_behaves_like_a_btree() {
        let mut dense = DenseSet::default();
        let mut model = BTreeSet::new();
        for (offset, is_present) in steps() {
            let item = (offset.get() % 3, offset);
            assert_eq!(dense.contains(item), model.contains(&item));
            dense.set(item, is_present);
            if is_present {
                model.insert(item);
            } else {
                model.remove(&item);
            }

            assert_eq!(dense.len(), model.len());
            assert_eq!(dense.first(), model.first().copied());
            assert!(dense.iter().eq(model.iter().copied()));
            assert!(dense.iter().rev().eq(model.iter().rev().copied()));
        }
    }

    #[test]
    fn a_map_behaves_like_a_btree() {
        let mut dense = DenseMap::default();
        let mut model = BTreeMap::new();
        for (step, (offset, is_present)) in steps().enumerate() {
            assert_eq!(dense.get_mut(offset), model.get_mut(&offset));
            if is_present {
                dense.insert(offset, step);
                model.insert(offset, step);
            } else {
                assert_eq!(dense.remove(offset), model.remove(&offset));
            }

            assert_eq!(dense.len(), model.len());
            assert_eq!(dense.get(offset), model.get(&offset));
            assert!(dense.iter().rev().eq(model.iter().rev().map(|(at, value)| (*at, value))));
            let offsets = offset..offset.advance(step as u64 % 100);
            assert!(dense.within(offsets.clone()).eq(model.range(offsets).map(|(at, value)| (*at, value))));
            assert_eq!(dense.within(offset..Offset::ZERO).count(), 0);
        }
    }

    #[test]
    fn scattered_values_keep_little_memory() {
        let mut dense = DenseMap::default();
        for at in 0..6_400 {
            dense.insert(Offset::new(at), at);
        }
        for at in (0..6_400).filter(|at| at % PAGE_OFFSETS != 63) {
            dense.remove(Offset::new(at));
        }
        for page in 100..200 {
            dense.insert(Offset::new(page * PAGE_OFFSETS), page);
        }

        let capacity: usize = dense.pages.values().map(|page| page.values.capacity()).sum();
        assert!(capacity <= 2 * dense.len(), "room for {capacity} values");
    }
}
