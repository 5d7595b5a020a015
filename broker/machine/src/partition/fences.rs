//! Producer fences: they reject a producer's old epochs before its new epoch has written to the partition. A restarted
//! named producer sets a fence before it asks for its last stored record, so that the result can't change afterwards.
//!
//! Invariants: `by_age` has each fence exactly once. There are at most [`limits::FENCES_PER_PARTITION_MAX`] fences, and
//! the oldest are evicted first. After an eviction, only the catalog's entry for the name rejects the old epochs.

use std::collections::{BTreeMap, BTreeSet};

use busbar_proto::{ProducerEpoch, ProducerId, limits};

/// One producer's fence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Fence {
    /// The oldest epoch that may write.
    pub(super) epoch: ProducerEpoch,
    /// The log time when the fence was set.
    pub(super) since_ms: i64,
}

/// The fences of one partition, indexed by producer and by age.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Fences {
    by_id: BTreeMap<ProducerId, Fence>,
    by_age: BTreeSet<(i64, ProducerId)>,
}

impl Fences {
    /// Every fence, by producer.
    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = (ProducerId, Fence)> {
        self.by_id.iter().map(|(&id, &fence)| (id, fence))
    }

    /// The oldest epoch that may write, if the producer has a fence.
    pub(super) fn epoch(&self, id: ProducerId) -> Option<ProducerEpoch> {
        self.by_id.get(&id).map(|fence| fence.epoch)
    }

    /// Sets or replaces a producer's fence.
    pub(super) fn set(&mut self, id: ProducerId, fence: Fence) {
        self.remove(id);
        self.by_age.insert((fence.since_ms, id));
        self.by_id.insert(id, fence);
    }

    /// Removes a fence. It is redundant once the producer has written under its new epoch.
    pub(super) fn remove(&mut self, id: ProducerId) {
        if let Some(fence) = self.by_id.remove(&id) {
            self.by_age.remove(&(fence.since_ms, id));
        }
    }

    /// Evicts the fences set before `before_ms`, and the oldest ones beyond the limit.
    pub(super) fn evict(&mut self, before_ms: i64) {
        while let Some(&(since_ms, id)) = self.by_age.first() {
            if since_ms >= before_ms && self.by_id.len() <= limits::FENCES_PER_PARTITION_MAX {
                break;
            }
            self.remove(id);
        }
        assert_eq!(self.by_age.len(), self.by_id.len(), "each fence has one age");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_fences_are_evicted_first() {
        let fence = |since_ms| Fence { epoch: ProducerEpoch::new(1), since_ms };
        let mut fences = Fences::default();
        for id in 0..=limits::FENCES_PER_PARTITION_MAX as i64 {
            fences.set(ProducerId::new(id), fence(id));
        }
        fences.set(ProducerId::new(0), fence(20_000));
        fences.evict(i64::MIN);
        assert_eq!(fences.iter().len(), limits::FENCES_PER_PARTITION_MAX);
        assert_eq!(fences.epoch(ProducerId::new(1)), None, "the oldest, because fence 0 was renewed");
        fences.evict(20_000);
        assert_eq!(fences.iter().map(|(id, _)| id.get()).collect::<Vec<_>>(), [0]);
        fences.remove(ProducerId::new(0));
        fences.evict(i64::MAX);
        assert_eq!(fences, Fences::default());
    }
}
