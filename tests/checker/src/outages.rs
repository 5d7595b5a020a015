//! Measures how long a partition is unavailable after a fault removes its leader: from the fault to the first
//! acknowledgement of a record sent after it.

use std::{collections::HashMap, fmt};

use serde::Serialize;

/// The outages in progress and the completed ones. `since` maps a partition's index to a time in nanoseconds.
#[derive(Debug, Default)]
pub(crate) struct Outages {
    since: HashMap<usize, u64>,
    ended_ms: Vec<f64>,
}

/// The durations of outages, one for each fault and affected partition.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Unavailable {
    /// The completed outages, shortest first.
    pub ended_ms: Vec<f64>,
    /// The number of outages still in progress at the end of the history.
    pub open: usize,
}

impl Outages {
    /// Starts an outage. A fault during an outage belongs to that outage.
    pub(crate) fn begin(&mut self, partition: usize, time: u64) {
        self.since.entry(partition).or_insert(time);
    }

    pub(crate) fn acknowledged(&mut self, partition: usize, sent: u64, time: u64) {
        if let Some(since) = self.since.get(&partition).copied().filter(|since| sent >= *since) {
            self.since.remove(&partition);
            self.ended_ms.push((time - since) as f64 / 1e6);
        }
    }

    pub(crate) fn finish(self) -> Unavailable {
        Unavailable::default().join(Unavailable { ended_ms: self.ended_ms, open: self.since.len() })
    }
}

impl Unavailable {
    /// The quantile of the durations: 0.5 is the median and 1.0 the maximum. Returns 0 if there were no outages.
    pub fn within_ms(&self, share: f64) -> f64 {
        let rank = (self.ended_ms.len() as f64 * share).ceil() as usize;
        self.ended_ms.get(rank.saturating_sub(1)).copied().unwrap_or(0.0)
    }

    pub(crate) fn join(mut self, other: Self) -> Self {
        self.ended_ms.extend(other.ended_ms);
        self.ended_ms.sort_by(f64::total_cmp);
        Self { open: self.open + other.open, ..self }
    }
}

impl fmt::Display for Unavailable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [p50, p99, max] = [0.5, 0.99, 1.0].map(|share| self.within_ms(share));
        let count = self.ended_ms.len() + self.open;
        let open = self.open;
        write!(
            f,
            "p50 {p50:.0} ms, p99 {p99:.0} ms, max {max:.0} ms ({count} partitions, {open} still unavailable at the end)"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_outage_ends_when_a_later_send_is_acknowledged() {
        let mut outages = Outages::default();
        outages.begin(0, 1_000_000);
        outages.acknowledged(0, 900_000, 1_100_000);
        outages.begin(0, 1_500_000);
        outages.acknowledged(1, 2_000_000, 2_000_000);
        outages.acknowledged(0, 2_000_000, 4_000_000);
        outages.begin(1, 5_000_000);
        let first = outages.finish();
        assert_eq!(first, Unavailable { ended_ms: vec![3.0], open: 1 });
        let both = first.join(Unavailable { ended_ms: vec![1.0, 2.0], open: 0 });
        assert_eq!((both.within_ms(0.5), both.within_ms(0.99), both.open), (2.0, 3.0, 1));
        assert_eq!(Outages::default().finish().within_ms(1.0), 0.0);
    }
}
