//! Tells whether a table or a watch of keys may have missed a tombstone, because compaction removed it first. Pure.
//!
//! A *gap* is a range of offsets from which the table got no record, after it had got one from that partition. Most gaps
//! are harmless: they are superseded records, or the markers of transactions. Compaction removes a tombstone only below
//! the partition's *horizon*, once no older record of the key is left. So a table can have the value of a removed
//! tombstone only if a gap starts below a horizon that was set after the table began to load, and the load
//! is older than the time for which tombstones are kept.

use std::{collections::BTreeMap, ops::Range};

use busbar_proto::v1::{DescribeTopicResponse, TombstoneHorizon};

/// By partition, from the start of the first gap to the end of the last.
pub(crate) type Ranges = BTreeMap<u32, Range<u64>>;

/// A topic's horizons at one time.
#[derive(Debug, Default)]
pub(crate) struct Horizons {
    by_partition: BTreeMap<u32, TombstoneHorizon>,
    /// By the wall clock, which also runs while the machine is suspended.
    seen_ms: i64,
}

impl Horizons {
    pub(crate) fn of(topic: &DescribeTopicResponse, seen_ms: i64) -> Self {
        let horizons = topic.partitions.iter().filter_map(|state| Some((state.partition, state.tombstone_horizon?)));
        Self { by_partition: horizons.collect(), seen_ms }
    }

    /// The offset below which compaction may have removed tombstones that were still needed at the time of `earlier`.
    fn removed_below(&self, partition: u32, earlier: &Self) -> u64 {
        let Some(horizon) = self.by_partition.get(&partition) else { return 0 };
        let is_new = earlier.by_partition.get(&partition) != Some(horizon);
        let may_be_due = self.seen_ms.abs_diff(earlier.seen_ms) >= horizon.retention_ms;
        if is_new && may_be_due { horizon.offset } else { 0 }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Gaps {
    /// The horizons when the load began. Older ones only cause a needless load.
    pub(crate) first_horizons: Horizons,
    /// The next offset of each partition that has given a record.
    next: BTreeMap<u32, u64>,
    pub(crate) unchecked: Ranges,
}

impl Gaps {
    pub(crate) fn new(first_horizons: Horizons) -> Self {
        Self { first_horizons, ..Self::default() }
    }

    /// Returns whether the record follows a gap.
    pub(crate) fn note_record(&mut self, partition: u32, offset: u64) -> bool {
        let follows_gap = self.note_position(partition, offset);
        self.next.insert(partition, offset + 1);
        follows_gap
    }

    /// Returns whether the position has passed a gap.
    pub(crate) fn note_position(&mut self, partition: u32, position: u64) -> bool {
        let Some(next) = self.next.get_mut(&partition).filter(|next| **next < position) else { return false };
        self.unchecked.entry(partition).or_insert(*next..position).end = position;
        *next = position;
        true
    }

    /// Whether `gaps` can't have held a tombstone. The `horizons` must have been looked up after the gaps were noted.
    pub(crate) fn check(&mut self, gaps: &Ranges, horizons: &Horizons) -> bool {
        for (partition, gap) in gaps {
            if gap.start < horizons.removed_below(*partition, &self.first_horizons) {
                return false;
            }

            if let Some(unchecked) = self.unchecked.get_mut(partition) {
                unchecked.start = unchecked.start.max(gap.end);
            }
        }
        self.unchecked.retain(|_, unchecked| unchecked.start < unchecked.end);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn horizon(offset: u64, stamped_ms: i64, seen_ms: i64) -> Horizons {
        Horizons { by_partition: [(0, TombstoneHorizon { offset, stamped_ms, retention_ms: 100 })].into(), seen_ms }
    }

    #[test]
    fn only_a_gap_below_a_new_horizon_may_have_held_a_tombstone() {
        for (now, is_harmless) in [
            (horizon(9, 1, 101), true),
            (horizon(9, 2, 101), false),
            (horizon(9, 2, 100), true),
            (horizon(6, 2, 101), true),
        ] {
            let mut gaps = Gaps::new(horizon(9, 1, 1));
            assert!(!gaps.note_record(0, 5));
            assert!(gaps.note_record(0, 8));

            let noted = gaps.unchecked.clone();
            assert_eq!(gaps.check(&noted, &now), is_harmless, "{now:?}");
            assert_eq!(gaps.unchecked.is_empty(), is_harmless, "{now:?}");
        }
    }
}
