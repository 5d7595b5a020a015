//! The traffic of each Raft group on this node, averaged over about an hour, so that a burst moves no replica.
//!
//! The planner of replica moves asks every node for these rates. Each such request takes a sample, so the intervals
//! between samples vary.

use std::{collections::BTreeMap, time::Instant};

use busbar_proto::GroupId;

/// The time constant of the average.
const AVERAGE_SECONDS: f64 = 3_600.0;
/// A node that has just started divides by at least this time.
const SECONDS_MIN: f64 = 60.0;

/// Exponentially decayed sums of bytes, and of the time in which they were counted.
pub(crate) struct GroupRates {
    bytes: BTreeMap<GroupId, f64>,
    seconds: f64,
    sampled_at: Instant,
}

impl GroupRates {
    pub(super) fn new(now: Instant) -> Self {
        Self { bytes: BTreeMap::new(), seconds: 0.0, sampled_at: now }
    }

    /// Adds the bytes since the last call. Returns the bytes per second of the groups that have any.
    pub(crate) fn sample(
        &mut self,
        traffic: impl Iterator<Item = (GroupId, u64)>,
        now: Instant,
    ) -> BTreeMap<GroupId, u64> {
        let elapsed = now.saturating_duration_since(self.sampled_at).as_secs_f64();
        let decay = (-elapsed / AVERAGE_SECONDS).exp();
        self.sampled_at = now;
        self.seconds = self.seconds * decay + elapsed;
        self.bytes.values_mut().for_each(|bytes| *bytes *= decay);

        for (group, bytes) in traffic {
            *self.bytes.entry(group).or_default() += bytes as f64;
        }

        let seconds = self.seconds.max(SECONDS_MIN);
        // Forget the groups below one byte per second.
        self.bytes.retain(|_, bytes| *bytes >= seconds);
        self.bytes.iter().map(|(group, bytes)| (*group, (bytes / seconds).round() as u64)).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::env::{Clock, SystemClock};

    #[test]
    fn a_steady_rate_is_exact_a_burst_is_damped_and_an_idle_group_is_forgotten() {
        let start = SystemClock.now();
        let mut rates = GroupRates::new(start);
        let mut sample = |minute: u64, bytes| {
            let traffic = [(GroupId::new(1), bytes)].into_iter();
            rates.sample(traffic, start + Duration::from_secs(60 * minute)).into_values().next()
        };
        assert!((1..=300).all(|minute| sample(minute, 60_000) == Some(1_000)));
        let after_burst = sample(301, 600_000).expect("the group has a rate");
        assert!((1_100..1_200).contains(&after_burst), "{after_burst}");
        assert_eq!(sample(2_000, 0), None);
    }
}
