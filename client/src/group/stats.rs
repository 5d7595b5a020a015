//! A group consumer's counters. They only increase.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use crate::data_loss::{LongDelays, LossCounter};

/// The counters of a group consumer.
///
/// ```no_run
/// # fn example(consumer: busbar_client::GroupConsumer) {
/// let busbar_client::GroupStats { acked, redelivered, dead_lettered, .. } = consumer.stats();
/// println!("{acked} done, {redelivered} delivered again, {dead_lettered} dead letters");
/// # }
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupStats {
    /// Deliveries to the application, including redeliveries.
    pub delivered: u64,
    /// Deliveries other than a record's first.
    pub redelivered: u64,
    /// Isolated deliveries: records that were in flight in repeated crashes are delivered one at a time, and each
    /// delivery is committed first.
    pub tried: u64,
    /// Records acknowledged.
    pub acked: u64,
    /// Deliveries that were nacked or dropped unsettled.
    pub nacked: u64,
    /// Nacks that used up no delivery because of an [outage](crate::GroupBuilder::outage_grace). They also count in
    /// `nacked`. For a queue, the brokers count them instead.
    pub spared: u64,
    /// Nacks that reported a dependency as [unavailable](crate::HandlerError::unavailable). They also count in `nacked`.
    pub unavailable: u64,
    /// Records rejected.
    pub rejected: u64,
    /// Deliveries whose lease expired.
    pub expired: u64,
    /// Deliveries that were cancelled, as by a stop. They use up no delivery.
    pub cancelled: u64,
    /// Handlers that panicked. They also count in `nacked`, except in a responder, which sends a failure reply.
    pub panicked: u64,
    /// Handlers that ran out of time. They also count in `nacked`.
    pub timed_out: u64,
    /// Records stored as dead letters.
    pub dead_lettered: u64,
    /// Records dropped without a dead letter, because dead letters are off.
    pub dropped: u64,
    /// Records received and skipped because the filter did not match.
    pub filtered: u64,
    /// Records dropped as duplicates of acknowledged records; see [`GroupBuilder::dedup`](crate::GroupBuilder::dedup).
    pub duplicates: u64,
    /// Records not delivered or redelivered because they expired; see [`Record::ttl`](crate::Record::ttl).
    pub expired_records: u64,
    /// Timers not delivered because a later record with their key had replaced or cancelled them; see
    /// [`Record::deliver_after`](crate::Record::deliver_after). For a queue, the brokers count them instead. Timers that
    /// are replaced while they wait outside the member's memory never reach it, and are not counted.
    pub replaced: u64,
    /// `busbar-deliver-at` and `busbar-expires-at` headers that could not be parsed and were ignored.
    pub malformed: u64,
    /// How often reading the delayed records that are due was put off, because the broker was unavailable or waited
    /// for its bucket. The records are late, and none is skipped.
    pub deferred_rescans: u64,
    /// Records that a trim or retention removed before they were done; see
    /// [`GroupBuilder::on_removed`](crate::GroupBuilder::on_removed).
    pub skipped: u64,
    /// Nacks and releases whose delay is longer than the topic's retention. Their records return sooner.
    pub delayed_beyond_retention: u64,
    /// Settlements that came too late and had no effect.
    pub stale: u64,
    /// Partitions assigned to this member.
    pub assigned: u64,
    /// Partitions released or lost.
    pub revoked: u64,
    /// Partitions lost without an orderly revocation. They also count in `revoked`.
    pub lost: u64,
    /// Failed calls of [`offsets_from`](crate::GroupBuilder::offsets_from) and
    /// [`before_revoke`](crate::GroupBuilder::before_revoke).
    pub hook_failures: u64,
    /// Partitions whose stored offset contradicted the group's commit, as after a restore of the database.
    pub offset_overrides: u64,
    /// Commit requests that got a response.
    pub commits: u64,
    /// Partition commits refused although the member owns the partition, because the coordinator has no space for the
    /// state. They are retried with a backoff of up to 30 s. Meanwhile nothing new is committed, and deliveries soon
    /// stop.
    pub commits_refused: u64,
    /// How often the member joined.
    pub joins: u64,
    /// How often a breaker paused a topic's deliveries.
    /// [`GroupConsumer::settings`](crate::GroupConsumer::settings) names the policies behind this and the next four.
    pub breaker_opened: u64,
    /// Deliveries that probed an open breaker.
    pub probes: u64,
    /// Records delayed by an injected fault.
    pub fault_delays: u64,
    /// Deliveries that an injected fault failed before they reached the application.
    pub fault_aborts: u64,
    /// Second deliveries by an injected fault. They count in `delivered`, and their settlements count nowhere.
    pub fault_duplicates: u64,
    /// The total time that partitions delivered nothing between their revocation and their release.
    pub paused: Duration,
    /// The longest time between a partition's revocation and its release.
    pub paused_max: Duration,
}

macro_rules! counters {
    ($($name:ident),*) => {
        #[derive(Debug, Default)]
        pub(super) struct Counters {
            $(pub(super) $name: Counter,)*
            pub(super) long_delays: LongDelays,
            pub(super) dropped: LossCounter,
            paused_us: Counter,
            paused_max_us: AtomicU64,
        }

        impl Counters {
            pub(super) fn read(&self) -> GroupStats {
                GroupStats {
                    $($name: self.$name.get(),)*
                    delayed_beyond_retention: self.long_delays.count(),
                    dropped: self.dropped.count(),
                    paused: Duration::from_micros(self.paused_us.get()),
                    paused_max: Duration::from_micros(self.paused_max_us.load(Ordering::Relaxed)),
                }
            }
        }
    };
}
counters!(
    delivered,
    redelivered,
    tried,
    acked,
    nacked,
    spared,
    unavailable,
    rejected,
    expired,
    cancelled,
    panicked,
    timed_out,
    dead_lettered,
    filtered,
    duplicates,
    expired_records,
    replaced,
    malformed,
    deferred_rescans,
    skipped,
    stale,
    assigned,
    revoked,
    lost,
    hook_failures,
    offset_overrides,
    commits,
    commits_refused,
    joins,
    breaker_opened,
    probes,
    fault_delays,
    fault_aborts,
    fault_duplicates
);

impl Counters {
    pub(super) fn paused(&self, pause: Duration) {
        let us = u64::try_from(pause.as_micros()).unwrap_or(u64::MAX);
        self.paused_us.add(us);
        self.paused_max_us.fetch_max(us, Ordering::Relaxed);
    }
}

#[derive(Debug, Default)]
pub(super) struct Counter(AtomicU64);

impl Counter {
    pub(super) fn add(&self, count: u64) {
        self.0.fetch_add(count, Ordering::Relaxed);
    }

    /// Adds, and returns the total if it has reached another power of two. A log can follow that without flooding.
    pub(super) fn add_noting(&self, count: u64) -> Option<u64> {
        let before = self.0.fetch_add(count, Ordering::Relaxed);
        let total = before + count;
        let has_reached_next_power = total.checked_ilog2() != before.checked_ilog2();
        has_reached_next_power.then_some(total)
    }

    pub(super) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}
