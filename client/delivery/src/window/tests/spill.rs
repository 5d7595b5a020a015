//! Tests of spilled delayed records: a window reads a log, delivers, commits, crashes and hands over.
//!
//! No record is early or lost, none is delivered again after its acknowledgement is committed, and no delayed record
//! overtakes an earlier one that is due no later.

use proptest::prelude::*;

use super::*;
use crate::delayed_ranges::{DueKey, PageSummary, RANGES_TARGET};

/// The fixture's time at the start.
const START_MS: i64 = 1000;
const HOUR_MS: i64 = 3_600_000;
const PAGE_ROWS: usize = 40;

/// A partition and its current owner.
struct Partition {
    fixture: Fixture,
    policy: Policy,
    /// Each record's due time.
    log: Vec<Option<i64>>,
    last_commit: Snapshot,
    acked: Vec<bool>,
    /// The acknowledgements since the last commit, which a crash undoes.
    uncommitted: Vec<u64>,
    leased: Vec<(u64, u32)>,
    reads: u64,
    /// The index's page that the owner is reading.
    page: Option<(PageSummary, VecDeque<DueKey>)>,
}

impl Partition {
    fn new(records_max: usize, log: Vec<Option<i64>>) -> Self {
        let policy = Policy { records_max, deliveries_max: u32::MAX, lease: types::FAR, ..policy() };
        let mut fixture = Fixture::fresh(policy);
        let last_commit = fixture.commit();
        let acked = vec![false; log.len()];
        Self { fixture, policy, log, last_commit, acked, uncommitted: vec![], leased: vec![], reads: 0, page: None }
    }

    fn use_index(&mut self, uses_index: bool) {
        self.page = None;
        self.fixture.window.use_index(uses_index);
    }

    /// Answers the window's query as the index does, if a record is due.
    fn query(&mut self) -> Option<(PageSummary, VecDeque<DueKey>)> {
        let Fixture { window, clock } = &mut self.fixture;
        window.spilled_due_ms().filter(|due_ms| *due_ms <= clock.shared_ms)?;
        let query = window.due_query(clock)?;
        let mut rows = Vec::new();
        for range in &query.ranges {
            for offset in range.start.get()..range.end.get() {
                let due_ms = self.log[offset as usize].filter(|due_ms| *due_ms >= range.due_ms);
                rows.extend(due_ms.map(|due_ms| DueKey { due_ms, offset: Offset::new(offset) }));
            }
        }
        rows.sort();

        let due = rows.iter().take(PAGE_ROWS).take_while(|row| row.due_ms <= query.until_ms).count();
        let rest = rows.split_off(due);
        let first = rest.iter().map(|row| row.offset).min().unwrap_or(Offset::new(u64::MAX));
        let remaining: Vec<_> = query.ranges.iter().map(|range| (first.min(range.end), None)).collect();
        let log_end = Offset::new(self.log.len() as u64);
        Some((query.summary(log_end, rest.first().copied(), &remaining), rows.into()))
    }

    /// Passes one row of the index to the window. Returns false if no record is due.
    fn read_due(&mut self) -> bool {
        let Some((page, mut rows)) = self.page.take().or_else(|| self.query()) else { return false };
        let Fixture { window, clock } = &mut self.fixture;
        if let Some(row) = rows.pop_front() {
            let DueKey { due_ms, offset } = row;
            let times = Times { due_ms: Some(due_ms), expires_ms: None };
            let record =
                NewRecord { offset, timestamp_ms: 0, bytes: 10, key: None, id: None, times, record: offset.get() };
            assert!(window.insert_due(&page, row, Some(record), clock), "{row:?} was not waiting");
            self.reads += 1;
        }

        if rows.is_empty() {
            window.finish_page(&page);
        } else {
            self.page = Some((page, rows));
        }
        true
    }

    /// Reads one record, as the partition reader does. Returns false if there is none or no space for it.
    fn read(&mut self) -> bool {
        let Fixture { window, clock } = &mut self.fixture;
        if !window.prepare_read(clock) {
            return false;
        }
        if window.uses_index && !window.is_rescanning() && self.read_due() {
            return true;
        }

        let Fixture { window, clock } = &mut self.fixture;
        let offset = window.position(clock, |offset| offset.get() < self.log.len() as u64).get();
        let Some(&due_ms) = self.log.get(offset as usize) else { return false };
        self.fixture.take_at(offset, None, Times { due_ms, expires_ms: None });
        self.reads += 1;
        true
    }

    fn deliver(&mut self) -> Option<u64> {
        let (offset, delivery) = self.fixture.deliver()?;
        assert!(!self.acked[offset as usize], "{offset} is acknowledged");
        assert!(self.log[offset as usize] <= Some(self.fixture.clock.shared_ms), "{offset} is early");
        self.leased.push((offset, delivery));
        Some(offset)
    }

    fn ack(&mut self, index: usize) {
        let Some(index) = index.checked_rem(self.leased.len()) else { return };
        let (offset, delivery) = self.leased.remove(index);
        self.fixture.ack(offset, delivery).expect("the record is leased");
        self.acked[offset as usize] = true;
        self.uncommitted.push(offset);
    }

    fn record(&mut self, snapshot: Snapshot) {
        assert!(snapshot.state.len() <= STATE_BYTES_MAX);
        let passed = self.last_commit.offset.get() as usize..snapshot.offset.get() as usize;
        assert!(self.acked[passed].iter().all(|acked| *acked), "a member that ignores the state would skip a record");
        let window = &self.fixture.window;
        assert!(window.entries.len() <= self.policy.records_max);
        assert!(window.ranges.as_slice().len() < 2 * RANGES_TARGET);
        self.last_commit = snapshot;
        self.uncommitted.clear();
    }

    fn commit(&mut self) {
        let snapshot = self.fixture.commit();
        self.record(snapshot);
    }

    fn crash(&mut self) {
        self.uncommitted.drain(..).for_each(|offset| self.acked[offset as usize] = false);
        self.leased.clear();
        let uses_index = self.fixture.window.uses_index;
        self.fixture = self.fixture.next_owner_with(&self.last_commit, self.policy);
        self.use_index(uses_index);
    }

    fn release(&mut self) {
        let snapshot = self.fixture.window.last_snapshot(self.fixture.clock.now);
        self.record(snapshot);
        self.crash();
    }

    /// Delivers and acknowledges up to `limit` of the records that are available without waiting.
    fn work(&mut self, limit: usize) -> Vec<u64> {
        let mut delivered = Vec::new();
        while delivered.len() < limit {
            if let Some(offset) = self.deliver() {
                self.ack(self.leased.len() - 1);
                delivered.push(offset);
            } else if !self.read() {
                if !self.fixture.window.is_dirty() {
                    break;
                }
                self.commit();
            }
        }
        delivered
    }

    /// Lets time pass, and checks that exactly the records that are due have been acknowledged then.
    fn work_until(&mut self, time_ms: i64) -> Vec<u64> {
        self.fixture.advance(Duration::from_millis((time_ms - self.fixture.clock.shared_ms) as u64));
        let mut delivered = self.work(usize::MAX);
        // Pauses between rescans and inherited delays end, while no further record becomes due.
        for _ in 0..30 {
            self.fixture.clock.now += Duration::from_secs(30);
            delivered.extend(self.work(usize::MAX));
        }
        let wrong = (0..self.log.len()).find(|&offset| self.acked[offset] != (self.log[offset] <= Some(time_ms)));
        assert_eq!(wrong, None, "at {time_ms}");
        delivered
    }

    fn state(&self) -> State {
        State::decode(self.last_commit.offset, &self.last_commit.state).expect("the state decodes")
    }
}

/// A scattered number below `bound`.
fn scatter(number: i64, bound: i64) -> i64 {
    ((number as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 33) as i64 % bound
}

#[test]
fn a_million_mixed_delays_block_nothing_and_fit_into_the_state() {
    let due_ms = |number| (number % 11 != 10).then(|| START_MS + 1 + scatter(number, 100 * HOUR_MS));
    let mut partition = Partition::new(1000, (0..1_100_000).map(due_ms).collect());
    assert_eq!(partition.work_until(START_MS).len(), 100_000);
    assert_eq!(partition.state().unfinished_within(Offset::ZERO, Offset::new(1_100_000)), 1_000_000);
    assert!(partition.last_commit.state.len() < 8 << 10, "{} bytes", partition.last_commit.state.len());

    partition.release();
    partition.reads = 0;
    assert!(partition.work_until(START_MS).is_empty(), "a new owner reads nothing again");
    assert!(partition.reads == 0, "a new owner reads nothing again");
    let due = partition.work_until(START_MS + 10_000).len() as u64;
    assert!(due > 10, "{} reads for {due} records", partition.reads);
    assert!(partition.reads < due * 10_000, "{} reads for {due} records", partition.reads);

    // The partition changes its owner in the middle of a rescan.
    partition.fixture.advance(Duration::from_secs(100 * 3600));
    assert_eq!(partition.work(300_500).len(), 300_500);
    partition.release();
    partition.work_until(START_MS + 101 * HOUR_MS);
    assert_eq!((partition.last_commit.offset, partition.last_commit.state[0]), (Offset::new(1_100_000), 1));
}

#[test]
fn a_few_delayed_records_stay_in_memory_and_in_the_first_state_version() {
    let mut partition = Partition::new(100, (0..80).map(|n| (n % 2 == 0).then_some(HOUR_MS)).collect());
    assert_eq!(partition.work_until(START_MS).len(), 40);
    assert_eq!(partition.last_commit.state[0], 1);
    assert_eq!((partition.work_until(HOUR_MS).len(), partition.reads), (40, 80));
}

#[test]
fn equal_delays_keep_their_order_and_a_long_rescan_lets_new_records_through() {
    let mut partition = Partition::new(10, (0..2000).map(|n| Some(2000 + n)).collect());
    partition.work_until(START_MS);
    partition.fixture.advance(Duration::from_secs(10));
    let mut delivered = partition.work(100);
    partition.log.extend([Some(4000), None]);
    partition.acked.extend([false; 2]);
    while delivered.len() < 2002 {
        partition.fixture.advance(Duration::from_millis(50));
        delivered.extend(partition.work(1));
    }
    let ordinary = delivered.iter().position(|&offset| offset == 2001).expect("it is delivered");
    assert!(ordinary < 200, "the ordinary record came as number {ordinary}");
    delivered.remove(ordinary);
    assert_eq!(delivered, (0..=2000).collect::<Vec<_>>());
}

#[test]
fn the_index_returns_each_record_once_in_the_order_of_due_times() {
    let due_ms = |number| 2000 + scatter(number, 50) * 100;
    let mut partition = Partition::new(10, (0..1000).map(|number| Some(due_ms(number))).collect());
    partition.use_index(true);
    partition.work_until(START_MS);
    partition.reads = 0;

    let mut delivered = partition.work_until(4000);
    assert_eq!(partition.state().delayed.len(), 1);
    partition.release();
    delivered.extend(partition.work_until(HOUR_MS));

    let mut want: Vec<u64> = (0..1000).collect();
    want.sort_by_key(|&offset| due_ms(offset as i64));
    assert_eq!((delivered, partition.reads), (want, 1000));
}

#[test]
fn only_a_new_record_with_a_due_time_waits_for_those_from_the_index() {
    let mut partition = Partition::new(10, vec![Some(2000); 6]);
    partition.use_index(true);
    partition.work_until(START_MS);
    partition.fixture.advance(Duration::from_secs(1));
    partition.log.extend([Some(2000), None]);
    partition.acked.extend([false; 2]);
    while partition.read() {}

    assert_eq!([partition.deliver(), partition.deliver()], [Some(7), None]);
    partition.commit();
    assert_eq!(partition.work(usize::MAX), [0, 1, 2, 3, 4, 5, 6]);
}

#[test]
fn after_a_crash_only_the_records_that_were_taken_back_are_suspects() {
    let mut partition = Partition::new(10, vec![Some(2000); 100]);
    partition.work_until(START_MS);
    partition.fixture.advance(Duration::from_secs(1));
    while partition.read() {}
    assert_eq!(partition.deliver(), None, "not before the commit");
    partition.commit();
    assert_eq!(partition.deliver(), Some(0));
    partition.crash();
    let mut suspects = Vec::new();
    while let [offset] = partition.work(1)[..] {
        suspects.extend((offset < partition.state().retried_up_to.get()).then_some(offset));
    }
    assert_eq!(suspects, (0..10).collect::<Vec<_>>());
    assert!(partition.acked.iter().all(|acked| *acked));
}

#[test]
fn retention_counts_spilled_and_unread_records_but_not_finished_ones() {
    let mut partition = Partition::new(10, (0..100).map(|n| (n % 2 == 1).then_some(HOUR_MS)).collect());
    partition.work_until(START_MS);
    let truncated = partition.fixture.window.truncate(Offset::new(130), &partition.fixture.clock);
    assert_eq!(truncated, Some(Truncated { offsets: Offset::new(1)..Offset::new(130), records: 50 + 30 }));
    assert_eq!(partition.fixture.window.truncate(Offset::new(130), &partition.fixture.clock), None);
    assert_eq!(partition.fixture.commit().offset, Offset::new(130));
}

#[test]
fn a_spilled_duplicate_is_dropped_when_it_is_due() {
    let mut fixture = Fixture::fresh(Policy { records_max: 4, ids_max: 10, ..policy() });
    let take = |fixture: &mut Fixture, offset: u64| {
        let id = Some(offset % 2);
        let times = Times { due_ms: Some(2000), expires_ms: None };
        let record = offset;
        let offset = Offset::new(offset);
        fixture
            .window
            .insert(NewRecord { offset, timestamp_ms: 0, bytes: 1, key: None, id, times, record }, &fixture.clock)
    };
    assert_eq!([0, 1, 2, 3].map(|offset| take(&mut fixture, offset)), [true, true, false, false]);
    fixture.advance(Duration::from_secs(1));
    assert_eq!(fixture.window.position(&fixture.clock, |_| false), Offset::ZERO);
    assert_eq!([0, 1, 2, 3].map(|offset| take(&mut fixture, offset)), [true; 4]);
    fixture.commit();
    assert_eq!([fixture.deliver(), fixture.deliver(), fixture.deliver()], [Some((0, 1)), Some((1, 1)), None]);
    assert_eq!((fixture.ack(0, 1), fixture.ack(1, 1)), (Ok(()), Ok(())));
    assert_eq!((fixture.commit().offset, fixture.window.take_drop_counts().duplicates), (Offset::new(4), 2));
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Read(usize),
    Deliver,
    /// The index selects one of the leased deliveries.
    Ack(usize),
    Nack,
    /// Reads and delivers up to this many records, and nacks them with a long delay.
    Postpone(usize),
    Work(usize),
    Commit,
    AdvanceTime(u64),
    /// The brokers' clock goes back, as it may with a new coordinator.
    SetClockBack(i64),
    Crash,
    Release,
    /// The owner changes between the index and rescans, as members of two releases do.
    UseIndex(bool),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        6 => (1_usize..300).prop_map(Step::Read),
        6 => Just(Step::Deliver),
        4 => (0_usize..8).prop_map(Step::Ack),
        1 => Just(Step::Nack),
        3 => (1_usize..30).prop_map(Step::Postpone),
        1 => Just(Step::AdvanceTime(6_000)),
        4 => (1_usize..60).prop_map(Step::Work),
        4 => Just(Step::Commit),
        4 => (1_u64..1500).prop_map(Step::AdvanceTime),
        1 => (1_i64..1000).prop_map(Step::SetClockBack),
        1 => Just(Step::Crash),
        2 => Just(Step::Release),
        2 => prop::bool::weighted(0.7).prop_map(Step::UseIndex),
    ];
    prop::collection::vec(step, 1..200)
}

impl Partition {
    fn postpone(&mut self) {
        self.read();
        if let Some((offset, delivery)) = self.deliver().and_then(|_| self.leased.pop()) {
            self.fixture.postpone(offset, delivery, Duration::from_secs(10));
        }
    }

    fn step(&mut self, step: Step) {
        match step {
            Step::Read(count) => _ = (0..count).take_while(|_| self.read()).count(),
            Step::Deliver => _ = self.deliver(),
            Step::Ack(index) => self.ack(index),
            Step::Nack => _ = self.leased.pop().map(|(offset, delivery)| self.fixture.nack(offset, delivery)),
            Step::Postpone(count) => (0..count).for_each(|_| self.postpone()),
            Step::Work(limit) => drop(self.work(limit)),
            Step::Commit => self.commit(),
            Step::AdvanceTime(ms) => self.fixture.advance(Duration::from_millis(ms)),
            // Records that are already queued stay due, so only an empty window shows what the ranges do.
            Step::SetClockBack(ms) if self.fixture.window.entries.is_empty() => self.fixture.clock.shared_ms -= ms,
            Step::SetClockBack(_) => {}
            Step::Crash => self.crash(),
            Step::Release => self.release(),
            Step::UseIndex(uses_index) => self.use_index(uses_index),
        }
    }
}

proptest! {
    #![proptest_config(crate::test_support::cases(64))]

    #[test]
    fn every_record_is_delivered_once_when_due(
        log in prop::collection::vec(prop::option::weighted(0.8, 0_i64..30_000), 1..1200),
        records_max in 1_usize..20,
        steps in steps(),
    ) {
        let mut partition = Partition::new(records_max, log);
        steps.into_iter().for_each(|step| partition.step(step));
        (0..partition.leased.len()).for_each(|_| partition.ack(0));
        partition.work_until(HOUR_MS);
        prop_assert_eq!(partition.last_commit.offset.get(), partition.log.len() as u64);
    }
}
