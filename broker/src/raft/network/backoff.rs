//! How long a group's replication pauses after a failure. Owns only that.
//!
//! When a peer is away, every group that has something for it fails again and again, and each attempt is a round of its raft core.
//! So the more groups back off on one link, the longer each pauses.
//!
//! Invariant: no pause is longer than [`DELAY_MAX`], so that is how long a peer that is back may go without a group's entries.

use std::{sync::Arc, time::Duration};

/// The first pause, and the shortest.
const DELAY_MIN: Duration = Duration::from_millis(100);
const DELAY_MAX: Duration = Duration::from_secs(2);
/// Between the attempts of any two groups, on average, as far as that allows.
const SPACING: Duration = Duration::from_millis(1);

/// The groups that back off on one link.
#[derive(Debug, Default)]
pub(super) struct Backoffs(Arc<()>);

impl Backoffs {
    /// The pauses of one more group. It counts from the second one until they are dropped: after a single failure openraft may keep
    /// them for as long as it has nothing to send.
    pub(super) fn delays(&self) -> impl Iterator<Item = Duration> + use<> {
        let (all, mut counted) = (Arc::downgrade(&self.0), None);
        let later = std::iter::repeat_with(move || {
            counted.get_or_insert_with(|| all.upgrade());
            let groups = u32::try_from(all.strong_count().saturating_sub(1)).unwrap_or(u32::MAX);
            (SPACING * groups).clamp(DELAY_MIN, DELAY_MAX)
        });
        std::iter::once(DELAY_MIN).chain(later)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_follow_the_number_of_groups_that_keep_failing() {
        let backoffs = Backoffs::default();
        let mut delays = backoffs.delays();
        let mut others: Vec<_> = (1..3_000).map(|_| backoffs.delays()).collect();
        assert!(others.iter_mut().all(|other| other.next() == Some(DELAY_MIN)));
        assert_eq!((delays.next(), delays.next()), (Some(DELAY_MIN), Some(DELAY_MIN)), "one failure may be chance");
        others.iter_mut().for_each(|other| _ = other.next());
        assert_eq!(delays.next(), Some(DELAY_MAX));
        others.truncate(499);
        assert_eq!(delays.next(), Some(SPACING * 500));
        others.clear();
        assert_eq!(delays.next(), Some(DELAY_MIN));
    }
}
