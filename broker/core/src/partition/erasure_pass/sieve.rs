//! Takes the records of several erasures out of log entries, and counts them for each erasure. Does no I/O, but blocks
//! while it decompresses batches.

use std::{collections::BTreeMap, sync::Arc};

use busbar_machine::{
    catalog::REMAINDERS_MAX,
    partition::{
        Slot,
        compaction::growth_max,
        erasure::{Unwanted, erase_in_entry},
    },
};
use busbar_proto::{LogIndex, Offset};

use crate::partition::log::entry::OpenSection;

/// What the partitions of a group lose.
pub(super) type Rules = BTreeMap<Slot, Unwanted>;

/// A batch that can't be thinned.
pub(super) struct StuckBatch {
    pub(super) index: LogIndex,
    pub(super) slot: Slot,
    pub(super) offsets: (Offset, Offset),
    pub(super) cause: String,
}

/// What a sieve has found for one erasure.
#[derive(Default)]
pub(super) struct Tally {
    pub(super) records: u64,
    /// At most [`REMAINDERS_MAX`].
    pub(super) stuck: Vec<StuckBatch>,
    /// An entry that can't be split into its sections.
    pub(super) malformed: Option<LogIndex>,
}

pub(super) struct Sieve {
    erasures: Vec<(Arc<Rules>, Tally)>,
    /// The rules of all erasures.
    joined: Rules,
}

impl Sieve {
    pub(super) fn new(rules: Vec<Arc<Rules>>) -> Self {
        Self { joined: joined(&rules), erasures: rules.into_iter().map(|rules| (rules, Tally::default())).collect() }
    }

    /// Thins the sections of an entry, and returns whether one has changed. `None` stands for a malformed entry. A
    /// section that `is_dead` loses all its batches, which are not counted.
    pub(super) fn sift(
        &mut self,
        index: LogIndex,
        sections: Option<&mut [OpenSection]>,
        body_bytes: usize,
        is_dead: impl Fn(Slot) -> bool,
    ) -> bool {
        let Some(sections) = sections else {
            self.erasures.iter_mut().for_each(|(_, tally)| tally.malformed = Some(index));
            return false;
        };

        let mut spare_bytes = growth_max(body_bytes);
        let mut is_changed = false;
        for section in sections {
            let Some(joined) = self.joined.get(&section.slot) else { continue };
            if is_dead(section.slot) {
                let all = Unwanted::below(Offset::new(u64::MAX));
                is_changed |= thin(index, section, &all, &mut spare_bytes, &mut Tally::default());
                continue;
            }

            // Most batches have no match, and are then opened once for all erasures.
            if joined.rules.len() > 1 {
                let mut trial_spare_bytes = spare_bytes;
                let trial = erase_in_entry(&section.head, &section.body, joined, &mut trial_spare_bytes);
                if trial.replacement.is_none() && trial.stuck.is_empty() {
                    continue;
                }
            }
            for (rules, tally) in &mut self.erasures {
                if let Some(unwanted) = rules.get(&section.slot) {
                    is_changed |= thin(index, section, unwanted, &mut spare_bytes, tally);
                }
            }
        }
        is_changed
    }

    /// The tallies so far, in the order of the rules.
    pub(super) fn take_tallies(&mut self) -> Vec<Tally> {
        self.erasures.iter_mut().map(|(_, tally)| std::mem::take(tally)).collect()
    }
}

/// What the partitions lose to any of the erasures.
pub(super) fn joined(erasures: &[Arc<Rules>]) -> Rules {
    let mut all = Rules::new();
    for (slot, unwanted) in erasures.iter().flat_map(|rules| rules.iter()) {
        let known = all.entry(*slot).or_default();
        known.rules = known.rules.iter().chain(unwanted.rules.iter()).cloned().collect();
    }
    all
}

/// Returns whether the section has changed.
fn thin(
    index: LogIndex,
    section: &mut OpenSection,
    unwanted: &Unwanted,
    spare_bytes: &mut usize,
    tally: &mut Tally,
) -> bool {
    let erased = erase_in_entry(&section.head, &section.body, unwanted, spare_bytes);
    tally.records += erased.removed;
    if let Some(error) = erased.error {
        let stuck = |offsets| StuckBatch { index, slot: section.slot, offsets, cause: error.to_string() };
        tally.stuck.extend(erased.stuck.into_iter().map(stuck));
        tally.stuck.truncate(REMAINDERS_MAX);
    }

    let Some((head, body)) = erased.replacement else { return false };
    section.head = head;
    section.body = body;
    true
}
