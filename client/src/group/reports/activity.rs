//! Tells a stalled application from an idle one, so that the coordinator can roll back a canary version that hangs.
//! Pure.

use std::{collections::BTreeMap, time::Duration};

use tokio::time::Instant;

#[derive(Debug, Default)]
pub(in crate::group) struct Activity {
    /// How many deliveries the application holds, by when it got them. Their leases may have ended.
    held: BTreeMap<Instant, usize>,
    /// Since when records may have waited for the application to ask.
    waiting_since: Option<Instant>,
}

impl Activity {
    pub(in crate::group) fn delivered(&mut self, now: Instant) {
        *self.held.entry(now).or_default() += 1;
        self.waiting_since = Some(now);
    }

    pub(in crate::group) fn settled(&mut self, delivered_at: Instant) {
        if let Some(count) = self.held.remove(&delivered_at).filter(|count| *count > 1) {
            self.held.insert(delivered_at, count - 1);
        }
    }

    /// The application has asked for a record.
    pub(in crate::group) fn polled(&mut self) {
        self.waiting_since = None;
    }

    /// How long the application has held its oldest delivery, or has not asked for the next one. `has_fetched` says
    /// that records have arrived since it last asked.
    pub(super) fn stalled_for(&mut self, has_fetched: bool, now: Instant) -> Duration {
        if has_fetched && self.waiting_since.is_none() {
            self.waiting_since = Some(now);
        }

        let oldest_delivery = self.held.keys().next().copied();
        let held_for = now.saturating_duration_since(oldest_delivery.unwrap_or(now));
        let not_asked_for = now.saturating_duration_since(self.waiting_since.unwrap_or(now));
        held_for.max(not_asked_for)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn holding_a_record_and_not_asking_are_stalls_and_waiting_is_none() {
        let start = Instant::now();
        let mut activity = Activity::default();
        let at = |seconds| start + Duration::from_secs(seconds);
        assert_eq!([10, 20].map(|now| activity.stalled_for(false, at(now)).as_secs()), [0, 0]);
        assert_eq!([30, 40].map(|now| activity.stalled_for(true, at(now)).as_secs()), [0, 10]);
        for now in [50, 50, 60] {
            activity.delivered(at(now));
        }
        for (settled, want) in [(50, 20), (60, 20), (50, 10)] {
            activity.settled(at(settled));
            assert_eq!(activity.stalled_for(false, at(70)).as_secs(), want);
        }
        activity.polled();
        assert_eq!(activity.stalled_for(false, at(80)), Duration::ZERO);
    }
}
