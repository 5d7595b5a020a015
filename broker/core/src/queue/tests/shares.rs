//! Suspects and other jobs share the workers, and only real work is charged.

use busbar_delivery::breaker::BreakerSettings;
use busbar_proto::policy::PolicyRef;

use super::*;

const SECOND: Duration = Duration::from_secs(1);
const WORKER: u64 = 100;

/// A queue whose first `lost` jobs were held by two workers that crashed.
fn after_two_crashes(jobs: usize, lost: usize, deliveries_max: u32) -> Fixture {
    let mut queue = Fixture::plain(lost);
    queue.rules.deliveries_max = deliveries_max;
    for worker in 1..=2 {
        assert_eq!(queue.lease(worker, lost).len(), lost);
        queue.advance(LEASE);
    }

    queue.log.resize(jobs, Logged::default());
    queue.rules.lease = 3600 * SECOND;
    queue
}

/// Runs one worker with so many `places`. A job takes `steps_of` its offset. Returns the jobs that each step leased.
fn work(queue: &mut Fixture, places: usize, steps: u64, step: Duration, steps_of: fn(u64) -> u64) -> Vec<Vec<u64>> {
    let mut running: Vec<(u64, u64)> = Vec::new();
    let mut history = Vec::new();
    for now in 0..steps {
        let ended: Vec<u64> = running.extract_if(.., |(end, _)| *end <= now).map(|(_, offset)| offset).collect();
        queue.settle_all(WORKER, &ended, &Action::Ack);

        let free = places - running.len();
        let leased = if free > 0 { queue.lease(WORKER, free) } else { Vec::new() };
        running.extend(leased.iter().map(|&offset| (now + steps_of(offset), offset)));
        history.push(leased);
        queue.advance(step);
    }
    history
}

/// The most steps in a row that leased no job of a class.
fn longest_wait(history: &[Vec<u64>], is_of_class: fn(&u64) -> bool) -> usize {
    history.split(|leased| leased.iter().any(is_of_class)).map(<[_]>::len).max().unwrap()
}

#[test]
fn after_two_crashes_a_worker_runs_at_its_full_rate_and_soon_has_the_lost_jobs() {
    let mut queue = after_two_crashes(2000, 300, 5);

    let history = work(&mut queue, 100, 10, SECOND / 10, |_| 1);

    assert_eq!(history.concat().len(), 1000);
    assert_eq!(history.concat().iter().filter(|offset| **offset < 300).count(), 300);
}

#[test]
fn a_third_crash_makes_few_suspects() {
    let mut queue = after_two_crashes(300, 300, 5);
    assert_eq!(queue.lease(3, 300).len(), 32);
    assert!(queue.lease(3, 300).is_empty());

    queue.advance(queue.rules.lease);
    queue.read();

    assert_eq!(queue.partition.backlog.jobs.all().filter(|(_, job)| job.is_suspect).count(), 32);
}

#[test]
fn hundreds_of_suspects_leave_a_backlog_most_of_its_rate() {
    let mut queue = after_two_crashes(4000, 300, 3);

    let history = work(&mut queue, 20, 150, SECOND / 10, |_| 1);

    for three_seconds in history.chunks(30) {
        let leased = three_seconds.concat();
        assert!(leased.len() >= 480, "{} of 600 jobs", leased.len());
        assert!(leased.iter().any(|offset| *offset < 300), "no suspect was leased");
    }
}

#[test]
fn one_long_job_and_a_suspect_do_not_stop_the_quick_jobs() {
    let mut queue = after_two_crashes(2, 1, 3);
    assert_eq!(queue.lease(3, 1), [0]);
    assert_eq!(queue.lease(WORKER, 1), [1], "the long job");
    queue.settle(3, 0, &Action::Release { after: Duration::ZERO, reason: None });
    queue.log.resize(500, Logged::default());

    let history = work(&mut queue, 4, 45, SECOND, |_| 1);

    assert!(longest_wait(&history, |offset| *offset > 1) <= 4, "{history:?}");
    assert!(!history.concat().contains(&0), "the suspect ran beside the long job");
}

#[test]
fn under_a_backlog_of_long_jobs_neither_suspects_nor_others_wait_without_bound() {
    let mut queue = after_two_crashes(2000, 20, 3);

    let history = work(&mut queue, 10, 1500, SECOND, |offset| 10 + offset % 11);

    let suspects_wait = longest_wait(&history, |offset| *offset < 20);
    assert!(suspects_wait <= 30 * 20, "suspects waited for {suspects_wait} s");
    let others_wait = longest_wait(&history, |offset| *offset >= 20);
    assert!(others_wait <= 2 * 20, "the others waited for {others_wait} s");
    assert!(history.concat().len() >= 800, "{} of 1,000 jobs", history.concat().len());
}

#[test]
fn jobs_that_are_leased_ahead_and_handed_back_keep_their_place() {
    let mut queue = Fixture::plain(500);
    let release = Action::Release { after: Duration::ZERO, reason: None };

    for round in 0..10 {
        let first = queue.lease(WORKER, 10);
        assert_eq!(first, Vec::from_iter(round * 10..round * 10 + 10));
        let ahead = queue.lease(WORKER, if round == 0 { 100 } else { 50 });
        queue.settle_all(WORKER, &first, &Action::Ack);
        queue.settle_all(WORKER, &ahead, &release);
    }
}

#[test]
fn a_throttled_job_goes_before_the_jobs_that_were_handed_back() {
    let mut queue = Fixture::plain(500);
    let leased = queue.lease(WORKER, 100);

    queue.settle(WORKER, 0, &Action::Release { after: SECOND, reason: Some("throttled".into()) });
    queue.settle_all(WORKER, &leased[1..], &Action::Release { after: Duration::ZERO, reason: None });
    queue.advance(SECOND);

    assert_eq!(queue.lease(WORKER, 3), [0, 1, 2]);
}

#[test]
fn endless_retries_do_not_starve_a_job_that_was_handed_back() {
    let mut queue = Fixture::plain(500);
    queue.rules.deliveries_max = u32::MAX;
    assert_eq!(queue.lease(WORKER, 2), [0, 1]);
    queue.settle(WORKER, 0, &nack());
    queue.settle(WORKER, 1, &Action::Release { after: Duration::ZERO, reason: None });

    let mut leased = Vec::new();
    for _ in 0..33 {
        leased = queue.lease(WORKER, 1);
        queue.settle_all(WORKER, &leased, &nack());
    }

    assert_eq!(leased, [1]);
}

#[test]
fn a_job_that_is_always_handed_back_does_not_starve_the_others() {
    let mut queue = Fixture::plain(2);
    let release = Action::Release { after: Duration::ZERO, reason: None };

    let mut leased = Vec::new();
    for _ in 0..70 {
        let offsets = queue.lease(WORKER, 1);
        queue.settle_all(WORKER, &offsets, &release);
        leased.extend(offsets);
    }

    assert!(leased.contains(&1));
}

#[test]
fn only_a_kafka_session_that_breaks_opens_the_breaker() {
    for (has_stopped, leased_next) in [(true, 20), (false, 0)] {
        let mut queue = Fixture::plain(20).with_kafka_workers();
        queue.rules.breaker = Some((BreakerSettings { failures: 2, open_for: LEASE }, PolicyRef::new("p", 1)));
        assert_eq!(queue.lease(1, 10).len(), 10);

        queue.partition.end_session(1, has_stopped, &mut queue.workers, &queue.clock);

        assert_eq!(queue.lease(2, 20).len(), leased_next);
    }
}

#[test]
fn a_record_at_which_kafka_workers_always_close_becomes_a_dead_letter() {
    let mut queue = Fixture::plain(1).with_kafka_workers();
    let has_stopped = true;

    for worker in 1..=5 {
        assert_eq!(queue.lease(worker, 10), [0]);
        queue.partition.end_session(worker, has_stopped, &mut queue.workers, &queue.clock);
    }

    assert_eq!(queue.given_up().len(), 1);
}
