//! Checks and measures a history while it is recorded. A benchmark has too many events to write them to a file.
//!
//! The checker finds lost, duplicated and reordered records. This module adds what the checker does not measure:
//! delivery pauses, end-to-end latency and redeliveries. It assumes that one consumer group does all polls.

use std::collections::BTreeMap;

use busbar_checker::{Checker, Event, Key, Kind, Op, Report};

/// The longest time without a delivery from one partition in one round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pause {
    /// Its length in nanoseconds.
    pub nanos: u64,
    /// Whether the partition moved to another member in that round.
    pub moved: bool,
}

/// Counts of deliveries that did not follow the order of the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Deliveries {
    /// Deliveries of a value that had been delivered before, from the same or another offset.
    pub repeated: u64,
    /// First deliveries that came after a higher offset of the partition.
    pub late: u64,
}

#[derive(Debug, Default)]
struct Partition {
    /// The offset after the highest acknowledged one.
    acknowledged_end: u64,
    /// The offset after the highest delivered one.
    delivered_end: u64,
    last_delivery: u64,
    member: Option<u32>,
    longest_pause: u64,
    moved: bool,
}

/// The checker and the measurements. Times are those of the history, in nanoseconds.
#[derive(Debug, Default)]
pub(crate) struct Monitor {
    checker: Checker,
    partitions: BTreeMap<Key, Partition>,
    /// Indexed by value: the time of the send, until the value is first delivered.
    undelivered: Vec<Option<u64>>,
    latencies: Vec<u64>,
    deliveries: Deliveries,
}

impl Monitor {
    pub(crate) fn observe(&mut self, event: &Event) {
        self.checker.observe(event);
        match (&event.op, event.kind) {
            (Op::Send { value, .. }, Kind::Invoke) => {
                let index = *value as usize;
                self.undelivered.resize(self.undelivered.len().max(index + 1), None);
                self.undelivered[index] = Some(event.time);
            }
            (Op::Send { key, offset: Some(offset), .. }, Kind::Ok) => {
                let partition = self.partitions.entry(key.clone()).or_default();
                partition.acknowledged_end = partition.acknowledged_end.max(offset + 1);
            }
            (Op::Poll { key, records, .. }, Kind::Ok) => self.observe_poll(event, key, records),
            _ => {}
        }
    }

    fn observe_poll(&mut self, event: &Event, key: &Key, records: &[(u64, u64)]) {
        let partition = self.partitions.entry(key.clone()).or_default();
        partition.longest_pause = partition.longest_pause.max(event.time - partition.last_delivery);
        partition.moved |= partition.member.is_some_and(|member| member != event.process);
        partition.last_delivery = event.time;
        partition.member = Some(event.process);
        for &(offset, value) in records {
            match self.undelivered.get_mut(value as usize).map(Option::take) {
                Some(Some(sent)) => {
                    self.latencies.push(event.time - sent);
                    self.deliveries.late += u64::from(offset < partition.delivered_end);
                }
                Some(None) => self.deliveries.repeated += 1,
                // The value was never sent, which the checker reports.
                None => {}
            }
            partition.delivered_end = partition.delivered_end.max(offset + 1);
        }
    }

    /// Ends a round and returns each partition's longest pause. A pause in progress counts up to `now`, and continues
    /// into the next round.
    pub(crate) fn take_pauses(&mut self, now: u64) -> Vec<Pause> {
        let take = |partition: &mut Partition| Pause {
            nanos: std::mem::take(&mut partition.longest_pause).max(now - partition.last_delivery),
            moved: std::mem::take(&mut partition.moved),
        };
        self.partitions.values_mut().map(take).collect()
    }

    /// The time from send to first delivery of each record delivered since the last call.
    pub(crate) fn take_latencies(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.latencies)
    }

    /// Whether the group has reached the last acknowledged record of every partition.
    pub(crate) fn is_drained(&self) -> bool {
        self.partitions.values().all(|partition| partition.delivered_end >= partition.acknowledged_end)
    }

    /// Ends the history. The group is the final reader, so acknowledged records that it did not receive are lost.
    pub(crate) fn finish(mut self, now: u64) -> (Report, Deliveries) {
        for (key, partition) in self.partitions {
            let op = Op::Final { key, offset: partition.delivered_end };
            self.checker.observe(&Event { time: now, process: 0, kind: Kind::Ok, op });
        }
        (self.checker.finish(), self.deliveries)
    }
}

#[cfg(test)]
mod tests {
    use busbar_checker::Class;

    use super::*;

    fn send(monitor: &mut Monitor, value: u64, kind: Kind, offset: Option<u64>) {
        for (kind, offset) in [(Kind::Invoke, None), (kind, offset)] {
            let op = Op::Send { key: Key::new("t", 0), value, offset };
            monitor.observe(&Event { time: 0, process: 1, kind, op });
        }
    }

    fn poll(monitor: &mut Monitor, time: u64, process: u32, records: &[(u64, u64)]) {
        let op = Op::Poll { key: Key::new("t", 0), records: records.to_vec(), watermark: None };
        monitor.observe(&Event { time, process, kind: Kind::Ok, op });
    }

    #[test]
    fn each_anomaly_is_counted_separately() {
        let mut monitor = Monitor::default();
        for (value, offset) in [(0, 0), (1, 1), (2, 2), (3, 9)] {
            send(&mut monitor, value, Kind::Ok, Some(offset));
        }
        send(&mut monitor, 4, Kind::Fail, None);
        send(&mut monitor, 5, Kind::Info, None);
        poll(&mut monitor, 1, 2, &[(0, 0), (0, 0), (2, 2), (3, 2), (1, 1), (5, 4), (6, u64::MAX)]);
        assert!(!monitor.is_drained());

        let (report, deliveries) = monitor.finish(2);
        assert_eq!((report.totals.acknowledged, report.totals.failed, report.totals.unknown), (4, 1, 1));
        assert_eq!(deliveries, Deliveries { repeated: 2, late: 1 });
        for class in [Class::Unseen, Class::Duplicate, Class::AbortedRead, Class::ForeignRead] {
            assert_eq!(report.findings.counts.get(&class), Some(&1), "{class}:\n{report}");
        }
    }

    #[test]
    fn pauses_are_measured_per_round_and_flag_a_change_of_member() {
        let mut monitor = Monitor::default();
        send(&mut monitor, 0, Kind::Ok, Some(0));
        poll(&mut monitor, 10, 2, &[(0, 0)]);
        assert!(monitor.is_drained());
        assert_eq!(monitor.take_pauses(15), [Pause { nanos: 10, moved: false }]);
        poll(&mut monitor, 40, 3, &[(0, 0)]);
        assert_eq!(monitor.take_pauses(45), [Pause { nanos: 30, moved: true }]);
        assert_eq!(monitor.take_pauses(47), [Pause { nanos: 7, moved: false }]);
        assert_eq!(monitor.take_latencies(), [10]);
    }
}
