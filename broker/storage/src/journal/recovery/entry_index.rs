//! Where the entries of one log stand in the journal, gathered frame by frame.
//!
//! Entries come in runs, but not in one: an old one is written again at the journal's head when its file is recycled, and
//! behind damage a log goes on further up. So there are as many runs as it takes, and memory grows with the frames that were
//! read, never with the indexes that they name.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::group::slots::Slot;

/// See the module. Keyed by the first index of a run; runs do not overlap.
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
                Some(at) if at < run.len() => return run[at] = slot,
                Some(_) => return run.push(slot),
                None => {}
            }
        }
        self.0.insert(index, vec![slot]);
    }

    /// Forgets what lies outside of a range.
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

    /// All of them, in order.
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
        /// Against a plain map.
        #[test]
        fn any_order_of_changes(changes in proptest::collection::vec((0u8..8, 0u64..40, 0u64..40), 0..80)) {
            let (mut entries, mut model) = (EntryIndex::default(), BTreeMap::new());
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
