//! The checks of timers.

use busbar_proto::compaction::KeyHash;

use super::*;

const SECOND: Duration = Duration::from_secs(1);
const DAY: Duration = Duration::from_hours(24);

impl Fixture {
    fn timers(count: usize) -> Self {
        let mut queue = Self::plain(count);
        for logged in &mut queue.log {
            logged.timer = Some(Timer { key: KeyHash::of(b"k"), is_tombstone: false, checked_at: None });
        }
        queue
    }

    /// Does what the leader's task does with the key index, and returns the timers that it has asked about.
    fn check_timers(&mut self, cancelled: &[u64]) -> Vec<u64> {
        self.read();
        let backlog = &mut self.partition.backlog;
        let offsets: Vec<u64> = backlog.timers_to_check().map(|(offset, _)| offset.get()).collect();
        for offset in &offsets {
            backlog.timer_checked(Offset::new(*offset), !cancelled.contains(offset), self.clock.now, &self.clock);
        }
        self.commit();
        offsets
    }

    fn sweep_timers(&mut self, end: u64, cancelled: &[u64]) -> Vec<u64> {
        self.advance(SECOND);
        self.partition.backlog.sweep_timers(Offset::new(end), self.clock.now);
        self.check_timers(cancelled)
    }
}

#[test]
fn a_timer_is_checked_before_each_lease_however_the_last_one_ended() {
    let endings: [fn(&mut Fixture); 4] = [
        |queue| _ = queue.settle_all(1, &[0, 1], &Action::Release { after: Duration::ZERO, reason: None }),
        |queue| _ = queue.settle_all(1, &[0, 1], &nack()),
        |queue| queue.advance(2 * LEASE),
        |queue| {
            queue.elect();
            queue.advance(2 * LEASE);
        },
    ];
    for (index, end_leases) in endings.into_iter().enumerate() {
        let mut queue = Fixture::timers(2);
        assert!(queue.lease(1, 10).is_empty(), "ending {index}");
        assert_eq!(queue.check_timers(&[]), [0, 1], "ending {index}");
        assert_eq!(queue.lease(1, 10), [0, 1], "ending {index}");

        end_leases(&mut queue);
        assert!(queue.lease(2, 10).is_empty(), "ending {index}");
        assert_eq!(queue.check_timers(&[0]), [0, 1], "ending {index}");
        assert_eq!(queue.lease(2, 10), [1], "ending {index}");
        assert_eq!(queue.committed.offset.get(), 1, "ending {index}");
    }
}

#[test]
fn a_cancelled_timer_leaves_its_backoff_and_a_leased_one_stays() {
    let mut queue = Fixture::timers(3);
    queue.check_timers(&[]);
    assert_eq!(queue.lease(1, 10), [0, 1, 2]);
    queue.settle_all(1, &[0, 1], &nack_after(DAY));
    assert_eq!(queue.sweep_timers(3, &[]), [0, 1]);
    assert!(queue.sweep_timers(3, &[]).is_empty(), "nothing was published");

    assert_eq!(queue.sweep_timers(5, &[0, 2]), [0, 1]);
    assert_eq!(queue.partition.backlog.counts(&queue.clock).delayed, 1);
    assert_eq!(queue.committed.offset.get(), 1);
    assert_eq!(queue.settle(1, 2, &Action::Ack), Settled::Applied);
}

#[test]
fn a_timer_that_expires_after_its_check_is_a_dead_letter_only_if_it_is_not_cancelled() {
    let mut queue = Fixture::timers(2);
    queue.settings.expired = Expired::DeadLetter;
    queue.check_timers(&[]);
    for offset in [0, 1].map(Offset::new) {
        queue.partition.backlog.jobs.update(offset, |job| job.record.as_mut().unwrap().expires_ms = Some(START_MS));
    }

    assert!(queue.given_up().is_empty());
    assert_eq!(queue.check_timers(&[0]), [0, 1]);
    assert_eq!(queue.given_up(), [(1, "it has expired".to_owned())]);
}
