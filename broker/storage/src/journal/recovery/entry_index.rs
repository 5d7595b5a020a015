//! The locations of one log's entries in the journal, collected frame by frame during recovery.
//!
//! Entries form several runs: an old entry is relocated when its file is recycled, and a log continues at a higher
//! index after damage. Storing runs makes memory proportional to the frames read, not to the indexes that they contain.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::group::slots::Slot;

/// A map from index to slot, stored as non-overlapping runs keyed by their first index.
#[derive(Debug, Default)]
pub(super) struct EntryIndex(BTreeMap<u64, Vec<Slot>>);

impl EntryIndex {
    pub(super) fn get(&self, index: u64) -> Option<&Slot> {
        let (first, run) = self.0.range(..=index).next_back()?;
        run.get(usize::try_from(index - first).ok()?)
    }

    pub(super) fn set(&mut self, index: u64, slot: Slot) {
        if let Some((first, run)) = self.0.range_mut(..=index).next_back() {
            match usize::try_from(index - first).ok().filter(|at| *at <= run.len()) {
                Some(at) if at < run.len() => {
                    run[at] = slot;
                    return;
                }
                Some(_) => return run.push(slot),
                None => {}
            }
        }
        self.0.insert(index, vec![slot]);
    }

    /// Drops the slots outside `indexes`.
    pub(super) fn keep(&mut self, indexes: Range<u64>) {
        let behind = self.0.split_off(&indexes.end);
        drop(behind);
        if let Some((first, run)) = self.0.range_mut(..indexes.end).next_back() {
            run.truncate(usize::try_from(indexes.end - first).unwrap_or(usize::MAX));
        }

        let from = self.0.range(..=indexes.start).next_back().map(|(first, _)| *first);
        let within = self.0.split_off(&from.unwrap_or(indexes.start));
        self.0 = within;

        if let Some(first) = from.filter(|first| *first < indexes.start)
            && let Some(mut run) = self.0.remove(&first)
        {
            let below = usize::try_from(indexes.start - first).unwrap_or(usize::MAX).min(run.len());
            run.drain(..below);
            if !run.is_empty() {
                self.0.insert(indexes.start, run);
            }
        }
    }

    /// All slots, in index order.
    pub(super) fn iter(&self) -> impl Iterator<Item = (u64, &Slot)> {
        self.0.iter().flat_map(|(first, run)| (*first..).zip(run))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    fn slot(term: u64) -> Slot {
        Slot::new(1, 0, (term, 0, 0), 0)
    }

    proptest! {
        /// Compares the index with a plain map.
        #[test]
        fn any_order_of_changes(changes in proptest::collection::vec((0u8..8, 0u64..40, 0u64..40), 0..80)) {
            let mut entries = EntryIndex::default();
            let mut model = BTreeMap::new();
            for (number, (what, a, b)) in (0..).zip(changes) {
                if what == 0 {
                    let range = a.min(b)..a.max(b);
                    model.retain(|index, _| range.contains(index));
                    entries.keep(range);
                } else {
                    entries.set(a, slot(number));
                    model.insert(a, slot(number));
                }
                prop_assert!(entries.iter().map(|(index, slot)| (index, *slot)).eq(model.iter().map(|(i, s)| (*i, *s))));
                prop_assert_eq!(entries.get(b), model.get(&b));
            }
        }
    }
}
