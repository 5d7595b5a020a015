//! Delayed records, which wait in the log until the index of due times names them.

use super::*;

const SECOND: Duration = Duration::from_secs(1);

impl Fixture {
    /// A queue that has read records with these delays.
    fn scheduled(seconds: impl IntoIterator<Item = i64>) -> Self {
        let mut queue = Self::plain(0);
        let logged = |seconds: i64| Logged { due_ms: Some(START_MS + 1_000 * seconds), ..Logged::default() };
        queue.log.extend(seconds.into_iter().map(logged));
        queue.read();
        queue.commit();
        queue
    }

    /// Lets time pass, and acknowledges all that is due then.
    fn run_after(&mut self, time: Duration) -> Vec<u64> {
        self.advance(time);
        let leased = self.lease(1, 1_000);
        self.settle_all(1, &leased, &Action::Ack);
        leased
    }

    fn delayed(&self) -> u64 {
        self.partition.backlog.counts(&self.clock).delayed
    }
}

#[test]
fn waiting_records_cause_no_work_and_each_is_read_once_more() {
    let mut queue = Fixture::scheduled((0..2_000).map(|at| 100 + at * 7 % 20));
    let pages = queue.pages;
    let sent_bytes = queue.sent_bytes;
    for _ in 0..99 {
        assert!(queue.run_after(SECOND).is_empty());
    }
    assert_eq!(queue.pages, pages);
    assert_eq!(queue.sent_bytes, sent_bytes);
    assert_eq!(queue.partition.backlog.job_count(), 0);

    for second in 0..20 {
        let due: Vec<u64> = (0..2_000).filter(|at| at * 7 % 20 == second).collect();
        assert_eq!(queue.run_after(SECOND), due);
        if second % 3 == 0 {
            queue.elect();
        }
    }
    assert_eq!(queue.paged_rows, 2_000);
    assert_eq!(queue.committed.offset.get(), 2_000);
}

#[test]
fn the_ranges_of_later_records_merge_while_none_is_due() {
    let mut queue = Fixture::scheduled([1_000]);
    assert!(queue.run_after(5 * SECOND).is_empty());

    queue.log.extend([Logged { due_ms: Some(START_MS + 2_000_000), ..Logged::default() }; 2_000]);
    for _ in 0..2 {
        assert!(queue.run_after(SECOND).is_empty());
    }
    assert_eq!(queue.partition.backlog.source().delayed.len(), 1);
    assert_eq!(queue.delayed(), 2_001);
}

#[test]
fn the_offsets_that_the_index_does_not_cover_go_on_waiting() {
    let mut queue = Fixture::scheduled([1, 2, 1, 2, 9]);
    queue.indexed_end = Offset::new(2);
    assert_eq!(queue.run_after(5 * SECOND), [0, 1]);
    assert_eq!(queue.committed.offset.get(), 2);

    queue.elect();
    queue.indexed_end = Offset::new(5);
    assert_eq!(queue.run_after(SECOND), [2, 3]);
    assert_eq!(queue.run_after(3 * SECOND), [4]);
}

#[test]
fn a_record_that_is_due_before_those_already_delivered_is_delivered() {
    let mut queue = Fixture::scheduled([5, 100]);
    assert_eq!(queue.run_after(10 * SECOND), [0]);
    for due_ms in [START_MS + 1_000, START_MS + 11_000] {
        queue.log.push(Logged { due_ms: Some(due_ms), ..Logged::default() });
    }
    assert_eq!(queue.run_after(Duration::ZERO), [2]);
    assert_eq!(queue.run_after(SECOND), [3]);
    assert_eq!(queue.run_after(100 * SECOND), [1]);
}

#[test]
fn timers_that_are_cancelled_long_before_their_time_are_not_delayed_and_hold_no_offset_back() {
    let mut queue = Fixture::scheduled([1_000_000; 10]);
    assert_eq!(queue.delayed(), 10);

    for (cancelled, end) in [(7, 17), (10, 20)] {
        queue.log[..cancelled].iter_mut().for_each(|logged| logged.is_cancelled = true);
        queue.partition.backlog.sweep_timers(Offset::new(end), queue.clock.now);
        assert!(queue.run_after(SECOND).is_empty());
        assert_eq!(queue.delayed(), 10 - cancelled as u64);
        assert_eq!(queue.committed.offset.get(), cancelled as u64);
    }
    assert_eq!(queue.partition.backlog.totals.dropped, 0);
}

#[test]
fn retention_within_a_range_loses_only_the_records_that_waited_there() {
    let mut queue = Fixture::scheduled((0..100).map(|at| if at % 10 == 0 { 1_000 } else { 1 }));
    assert_eq!(queue.run_after(SECOND).len(), 90);

    for (log_start, dropped) in [(35, 4), (38, 4), (61, 7)] {
        queue.log_start = Offset::new(log_start);
        assert!(queue.run_after(SECOND).is_empty());
        assert_eq!(queue.partition.backlog.totals.dropped, dropped, "from {log_start}");
        assert_eq!(queue.delayed(), 10 - dropped, "from {log_start}");
    }
    assert_eq!(queue.run_after(1_000 * SECOND), [70, 80, 90]);
}

#[test]
fn a_loss_in_a_split_range_is_counted_while_the_index_is_behind() {
    let mut queue = Fixture::scheduled([1_000, 1, 1, 1, 1, 1, 1, 1, 1, 500]);
    assert_eq!(queue.run_after(SECOND).len(), 8);

    // The page splits the range at the index's end, and the first part's share of the count is 0.
    queue.indexed_end = Offset::new(2);
    assert!(queue.run_after(500 * SECOND).is_empty());
    queue.log_start = Offset::new(1);
    assert!(queue.run_after(10 * SECOND).is_empty());
    assert_eq!(queue.partition.backlog.totals.dropped, 1);

    queue.indexed_end = Offset::new(10);
    assert_eq!(queue.run_after(1_000 * SECOND), [9]);
}

#[test]
fn a_due_record_gets_room_in_a_small_window_beside_a_backlog() {
    let mut queue = Fixture::scheduled([1]);
    queue.settings.window = Some(2);
    queue.partition.backlog.configure(queue.settings.clone());
    queue.log.extend([Logged::default(); 100]);
    queue.advance(SECOND);

    let request = queue.partition.backlog.next_page(Offset::ZERO, &queue.clock).unwrap();
    queue.read_log();
    let page = queue.page(&request).unwrap();
    queue.partition.backlog.insert_page(&request, page, &queue.clock);
    assert_eq!(queue.lease(1, 10), [0, 1]);
}
