//! Large backlogs, outages, retention, and what outlasts a leader.

use busbar_proto::ops::RecordStage;

use super::*;
use crate::queue::backlog::Counts;

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);

impl Fixture {
    /// Leases until there is nothing left. The records that `fails` selects are nacked, and the others acknowledged.
    /// Returns how many of each there were.
    fn work(&mut self, fails: impl Fn(u64) -> bool) -> (usize, usize) {
        let mut counts = (0, 0);
        while let leased @ [_, ..] = &self.lease(1, 1000)[..] {
            let (failed, done): (Vec<u64>, Vec<u64>) = leased.iter().partition(|offset| fails(**offset));
            counts.0 += self.settle_all(1, &failed, &nack()).len();
            counts.1 += self.settle_all(1, &done, &Action::Ack).len();
        }
        counts
    }

    fn counts(&mut self) -> Counts {
        self.read();
        self.partition.backlog.counts(&self.clock)
    }
}

#[test]
fn a_hundred_thousand_records_in_a_backoff_block_no_other_and_make_no_commit_larger() {
    let mut queue = Fixture::plain(150_000);
    queue.rules.backoff = BackoffPolicy { base: 10 * MINUTE, cap: 10 * MINUTE };
    assert_eq!(queue.work(|offset| offset % 3 > 0), (100_000, 50_000));

    queue.elect();
    assert_eq!(queue.counts(), Counts { delayed: 100_000, ..Counts::default() });
    queue.log.push(Logged::default());
    assert_eq!(queue.work(|_| false), (0, 1));
    let sent_bytes = queue.sent_bytes;
    queue.log.push(Logged::default());
    assert_eq!(queue.work(|_| false), (0, 1));
    assert!(queue.sent_bytes - sent_bytes < 100);

    queue.advance(10 * MINUTE);
    assert_eq!(queue.inspect(1).attempts, 1);
    assert_eq!(queue.work(|_| false), (0, 100_000));
    assert_eq!((queue.committed.offset.get(), queue.committed.state[0]), (150_002, 1));
}

#[test]
fn a_hundred_thousand_records_of_one_key_block_no_other() {
    let mut queue = Fixture::new((0..110_000).map(|at| Some(if at % 11 > 0 { 0 } else { at + 1 })), true);
    assert_eq!(queue.lease(7, 2), [0, 1]);
    assert_eq!(queue.work(|_| false), (0, 9_999));
    queue.elect();
    queue.log.push(Logged { key: Some(u64::MAX), ..Logged::default() });
    assert_eq!(queue.lease(2, 10), [110_000]);
    assert_eq!(queue.inspect(109_999).blocking_offset, Some(1));
    queue.settle(7, 1, &Action::Ack);
    assert_eq!(queue.lease(2, 10), [2]);
}

#[test]
fn jobs_that_wait_for_their_first_lease_add_no_work_to_a_commit() {
    const RECORDS: usize = 10_000;
    let mut scheduled = Fixture::plain(RECORDS);
    scheduled.log.iter_mut().for_each(|logged| logged.due_ms = Some(START_MS + 1_000));
    let behind_key = Fixture::new((0..RECORDS).map(|at| (at < RECORDS / 2).then_some(0)), true);

    for (mut queue, want) in [(scheduled, RECORDS - 1), (behind_key, RECORDS / 2)] {
        queue.log[0].due_ms = None;
        assert_eq!(queue.lease(7, 1), [0]);
        queue.advance(SECOND);

        SAVED_JOBS.set(0);
        let mut delivered = 0;
        while let leased @ [_, ..] = &queue.lease(1, 250)[..] {
            delivered += queue.settle_all(1, leased, &Action::Ack).len();
        }
        assert_eq!(delivered, want);
        assert!(SAVED_JOBS.get() <= 4 * delivered, "{} saves for {delivered} jobs", SAVED_JOBS.get());
    }
}

#[test]
fn the_leader_reads_ahead_twice_as_far_as_the_last_lease_went() {
    let mut queue = Fixture::plain(20_000);
    let mut sizes = Vec::new();
    for records_max in [500, 5_000, 5_000, 10, 5_000, 5_000] {
        let leased = queue.lease(1, records_max);
        queue.partition.backlog.read_ahead_for(leased.len());
        queue.settle_all(1, &leased, &Action::Ack);
        sizes.push(leased.len());
    }
    assert_eq!(sizes, [500, 1_000, 2_000, 10, 3_990, 5_000]);
}

#[test]
fn the_leader_borrows_no_memory_to_read_further_ahead() {
    let mut queue = Fixture::plain(20_000);
    queue.partition.backlog.set_jobs_max(usize::MAX, 1_000);
    let mut sizes = Vec::new();
    for _ in 0..4 {
        let leased = queue.lease(1, 5_000);
        queue.partition.backlog.read_ahead_for(leased.len());
        queue.settle_all(1, &leased, &Action::Ack);
        sizes.push(leased.len());
    }
    assert_eq!(sizes, [500, 1_000, 1_000, 1_000]);
}

#[test]
fn a_state_from_below_level_10_keeps_its_leases_backoffs_and_finished_records() {
    let mut queue = Fixture::plain(801);
    queue.rules.backoff = BackoffPolicy { base: 10 * MINUTE, cap: 10 * MINUTE };
    assert_eq!(queue.lease(7, 1), [0]);
    assert_eq!(queue.work(|offset| offset % 8 == 1), (100, 700));

    queue.elect_after_upgrade();
    assert_eq!(queue.committed.state[0], 4);
    assert_eq!(queue.counts(), Counts { leased: 1, delayed: 100, ..Counts::default() });
    assert_eq!(queue.settle(7, 0, &Action::Ack), Settled::Applied);

    queue.advance(11 * MINUTE);
    assert_eq!(queue.work(|_| false), (0, 100));
    assert_eq!(queue.committed.offset.get(), 801);
}

#[test]
fn a_window_that_is_set_counts_backoffs_and_not_postponed_records() {
    let mut queue = Fixture::plain(100);
    queue.settings.window = Some(10);
    queue.rules.backoff = BackoffPolicy { base: MINUTE, cap: MINUTE };
    let postponed = queue.lease(1, 100);
    queue.settle_all(1, &postponed, &nack_after(MINUTE));
    assert_eq!((postponed.len(), queue.work(|_| true)), (10, (10, 0)));
    queue.advance(2 * MINUTE);
    assert_eq!(queue.lease(1, 100).len(), 10);
}

#[test]
fn the_memory_of_the_node_bounds_the_jobs() {
    let mut queue = Fixture::new(vec![Some(1); 5_000], true);
    queue.partition.backlog.set_jobs_max(1_234, 1_234);
    queue.read();
    assert_eq!(queue.partition.backlog.job_count(), 1_234);
}

#[test]
fn an_outage_uses_up_the_deliveries_of_only_a_part_of_the_backlog() {
    let mut queue = Fixture::plain(6_000).with_kafka_workers();
    for _ in 0..10 {
        queue.work(|_| true);
        queue.advance(5 * SECOND);
    }
    assert_eq!(queue.store_letters().len(), 2_040, "and one for each second");
    queue.advance(LEASE);
    assert_eq!(queue.work(|_| false), (0, 3_960));
}

#[test]
fn most_of_a_backlog_with_key_order_outlasts_an_outage_in_which_a_few_records_succeed() {
    let mut queue = Fixture::new((0..10_000).map(|at| Some(at % 1_000)), true);
    let mut given_up = 0;
    for _ in 0..12 {
        queue.log.push(Logged::default());
        queue.work(|offset| offset < 10_000);
        given_up += queue.store_letters().len();
        queue.advance(10 * SECOND);
    }
    assert!((2_000..=2_240).contains(&given_up), "{given_up}");
}

#[test]
fn the_records_of_a_key_that_compaction_has_removed_are_passed_at_once() {
    let mut queue = Fixture::new(vec![Some(1); 5_000], true);
    assert_eq!(queue.lease(1, 10), [0]);
    queue.log[..4_999].iter_mut().for_each(|record| record.is_compacted = true);
    queue.partition.remove_missing(Offset::ZERO, Offset::ZERO, &mut queue.workers, &queue.clock);
    assert_eq!(queue.lease(1, 10), [4_999]);
}

#[test]
fn a_backlog_of_nothing_but_bad_records_still_drains() {
    let mut queue = Fixture::plain(3_000);
    for _ in 0..4 {
        queue.work(|_| true);
        queue.advance(10 * MINUTE);
    }
    assert_eq!(queue.store_letters().len(), 3_000);
}

#[test]
fn many_redeliveries_take_turns_with_new_records() {
    let mut queue = Fixture::plain(400);
    let failed = queue.lease(1, 400);
    queue.settle_all(1, &failed, &nack());
    queue.log.push(Logged::default());
    assert!(queue.lease(1, 40).contains(&400));
}

#[test]
fn backoffs_and_leases_end_on_time_however_often_the_leader_changes() {
    let mut queue = Fixture::plain(2);
    assert_eq!(queue.lease(1, 2), [0, 1]);
    queue.settle(1, 0, &nack_after(70 * SECOND));
    queue.settle(1, 1, &Action::Extend { by: Some(100 * SECOND) });
    let mut comes_after = |seconds| {
        queue.advance(seconds * SECOND);
        queue.elect();
        queue.lease(2, 10)
    };
    assert_eq!([comes_after(60), comes_after(9), comes_after(2)], [vec![], vec![], vec![0]]);
    assert!(!comes_after(28).contains(&1));
    assert!(comes_after(8).contains(&1), "each election may add 2 s to a lease");
}

#[test]
fn a_late_acknowledgement_applies_at_the_next_leader() {
    let mut queue = Fixture::plain(1);
    assert_eq!(queue.lease(1, 1), [0]);
    queue.advance(2 * LEASE);
    queue.read();
    queue.commit();
    queue.elect();
    assert_eq!(queue.settle(1, 0, &Action::Ack), Settled::Applied);
    assert!(queue.lease(2, 1).is_empty());
}

#[test]
fn a_record_that_crashes_its_workers_is_found_across_elections() {
    let mut queue = Fixture::plain(10);
    let mut crashes = 0;
    for worker in 1..30 {
        let leased = queue.lease(worker, 10);
        if leased.contains(&4) {
            crashes += 1;
            queue.advance(2 * LEASE);
        } else {
            queue.settle_all(worker, &leased, &Action::Ack);
        }
        queue.elect();
    }
    assert_eq!((crashes, queue.given_up()), (5, vec![(4, "its lease ran out".to_owned())]));
}

#[test]
fn delayed_records_take_no_memory_and_count_as_waiting_once_they_are_due() {
    let mut queue = Fixture::plain(10_000);
    for (at, logged) in queue.log.iter_mut().enumerate() {
        logged.due_ms = Some(START_MS + 1000 * (1 + at as i64 % 10));
    }
    assert_eq!((queue.counts().delayed, queue.partition.backlog.job_count()), (10_000, 0));
    queue.advance(3 * SECOND);
    assert_eq!(queue.counts().delayed, 7_000);
    queue.commit();
    queue.elect();
    assert_eq!(queue.work(|offset| offset % 10 >= 3), (0, 3_000));
}

#[test]
fn records_that_retention_removes_are_counted_and_told_from_those_that_are_done() {
    let mut queue = Fixture::plain(2_000);
    assert_eq!(queue.lease(1, 3), [0, 1, 2]);
    queue.settle(1, 0, &Action::Ack);
    queue.settle(1, 1, &nack_after(MINUTE));
    queue.log_start = Offset::new(1_500);
    assert_eq!(queue.settle(1, 2, &Action::Ack), Settled::Applied);
    assert_eq!(queue.partition.backlog.totals.dropped, 1_498);
    queue.elect();
    let stages = [0, 1, 2, 1_499].map(|offset| queue.inspect(offset).stage());
    assert_eq!(stages, [RecordStage::Done, RecordStage::Unread, RecordStage::Done, RecordStage::Unread]);
    assert_eq!(queue.lease(1, 1), [1_500]);
}

#[test]
fn letters_that_are_set_aside_hold_neither_their_key_nor_the_window() {
    let mut queue = Fixture::new([1, 1].map(Some), true);
    queue.settings.window = Some(1);
    assert_eq!(queue.lease(1, 10), [0]);
    queue.settle(1, 0, &Action::Reject { reason: "bad".into() });
    assert!(queue.lease(1, 10).is_empty());
    queue.partition.backlog.set_letters_aside();
    assert_eq!((queue.lease(1, 10), queue.given_up().len()), (vec![1], 1));
}

#[test]
fn delayed_and_inherited_jobs_in_a_hanging_bucket_hold_up_no_local_job() {
    let mut queue = Fixture::plain(2);
    queue.log[1].due_ms = Some(START_MS + 1_000);
    assert_eq!(queue.lease(1, 10), [0]);
    queue.settle(1, 0, &nack_after(SECOND));

    queue.readable_from = Offset::new(2);
    queue.elect();
    queue.advance(MINUTE);
    queue.log.push(Logged::default());
    assert_eq!(queue.lease(1, 10), [2]);

    queue.readable_from = Offset::ZERO;
    assert_eq!(queue.lease(1, 10), [0, 1]);
}

#[test]
fn suspended_jobs_hold_up_only_their_own_keys() {
    let by_key = true;
    let mut queue = Fixture::new((0..600).chain([0, 600]).map(Some), by_key);
    queue.read();

    queue.partition.backlog.suspend_remote_jobs(Offset::new(500), &[Offset::ZERO]);
    assert_eq!(queue.lease(1, 1_000), (500..600).chain([601]).collect::<Vec<_>>());

    queue.partition.backlog.resume_remote_jobs();
    assert_eq!(queue.work(|_| false), (0, 501));
}
