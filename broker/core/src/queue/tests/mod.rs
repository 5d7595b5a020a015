//! Tests of one partition of a queue, without a node.

mod backlog;
mod erasure;
mod leases;
mod model;
mod outage;
mod policies;
mod scheduled;
mod shares;
mod timers;

use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use busbar_delivery::{
    delayed_ranges::DueKey,
    queue_state::SavedQueue,
    window::{BackoffPolicy, Clock, Expired},
};
use busbar_machine::group::Committed;
use busbar_proto::{Offset, limits::QUEUE_STATE_BYTES_MAX, ops::RecordInspection};
use bytes::Bytes;

use super::{
    Action, QueuePartition, Settled, Settlement, Want, WorkerKind,
    intake::{Chunk, Page, PageRequest, Scanned},
    job::{Record, Timer},
    request::Room,
    settings::{DeadLetterTarget, PartitionSettings, Rules},
    suspects::{self, Choice},
    workers::Workers,
};
use crate::{env::clock::timer_now, partition::reader::Isolation};

const LEASE: Duration = Duration::from_secs(30);
const START_MS: i64 = 1_000_000;

thread_local! {
    /// How often a job was saved for a commit.
    pub(super) static SAVED_JOBS: Cell<usize> = const { Cell::new(0) };
}

#[derive(Clone, Copy, Default)]
struct Logged {
    key: Option<u64>,
    due_ms: Option<i64>,
    is_compacted: bool,
    timer: Option<Timer>,
    /// The record is a timer that the index of due times has dropped.
    is_cancelled: bool,
}

impl Logged {
    fn record(self) -> Record {
        Record { bytes: 10, key: self.key, timer: self.timer.map(Box::new), ..Record::default() }
    }
}

/// A partition's log, its leader and its last commit. A worker's number is also the id of its leases.
struct Fixture {
    log: Vec<Logged>,
    log_start: Offset,
    /// The records below this offset are in a bucket that hangs.
    readable_from: Offset,
    /// The index of due times says nothing about the offsets from this one on.
    indexed_end: Offset,
    /// The rows of all pages so far, and the pages.
    paged_rows: usize,
    pages: usize,
    settings: PartitionSettings,
    rules: Rules,
    committed: Committed,
    /// The bytes of all commits so far.
    sent_bytes: usize,
    partition: QueuePartition,
    workers: Workers,
    clock: Clock,
}

impl Fixture {
    fn new(keys: impl IntoIterator<Item = Option<u64>>, by_key: bool) -> Self {
        let settings = PartitionSettings {
            by_key,
            window: None,
            isolation: Isolation::Committed,
            expired: Expired::Drop,
            dead_letters: Some(DeadLetterTarget { topic: "t.dlq".into(), chooser: None, is_approved: false }),
            copies_record: true,
        };
        let rules = Rules {
            lease: LEASE,
            deliveries_max: 5,
            deliveries_policy: None,
            backoff: BackoffPolicy { base: Duration::ZERO, cap: LEASE },
            breaker: None,
            outage: None,
            retry_budget: None,
            fault: None,
            is_group_paused: false,
            principal: "p".into(),
            roles: Arc::default(),
            kind: WorkerKind::Native,
        };
        let committed = Committed { offset: Offset::ZERO, state: Bytes::new(), record_time_ms: 0 };
        let clock = Clock { now: timer_now(), unix_ms: START_MS, shared_ms: START_MS, random: 0 };
        Self {
            log: keys.into_iter().map(|key| Logged { key, ..Logged::default() }).collect(),
            log_start: Offset::ZERO,
            readable_from: Offset::ZERO,
            indexed_end: Offset::new(u64::MAX),
            paged_rows: 0,
            pages: 0,
            partition: QueuePartition::new(&committed, settings.clone(), Arc::new(rules.clone()), &clock),
            settings,
            rules,
            committed,
            sent_bytes: 0,
            workers: Workers::default(),
            clock,
        }
    }

    fn plain(records: usize) -> Self {
        Self::new(vec![None; records], false)
    }

    fn with_kafka_workers(mut self) -> Self {
        self.rules.kind = WorkerKind::Kafka;
        self
    }

    /// Does what the leader's task does, until there is nothing to read.
    fn read(&mut self) {
        self.partition.backlog.configure(self.settings.clone());
        self.partition.follow(&Arc::new(self.rules.clone()));
        self.partition.tick(&mut self.workers, &self.clock);
        self.partition.backlog.truncate(self.log_start);
        self.read_log();

        while let Some(request) = self.partition.backlog.next_page(self.log_start, &self.clock) {
            let Some(page) = self.page(&request) else {
                return self.partition.backlog.page_failed(&request, self.clock.now);
            };
            self.pages += 1;
            self.paged_rows += page.records.len();
            self.partition.backlog.insert_page(&request, page, &self.clock);
        }
    }

    /// Does what the index of due times does. `None` if a due record is in the bucket.
    fn page(&self, request: &PageRequest) -> Option<Page> {
        let PageRequest { query, limit, wants_counts, .. } = request;
        let mut rows = Vec::new();
        for range in &query.ranges {
            for offset in range.start.max(self.log_start).get()..range.end.min(self.indexed_end).get() {
                let Logged { due_ms, is_cancelled, .. } = self.log[offset as usize];
                let waiting_ms = due_ms.filter(|due_ms| *due_ms >= range.due_ms && !is_cancelled);
                rows.extend(waiting_ms.map(|due_ms| DueKey { due_ms, offset: Offset::new(offset) }));
            }
        }
        rows.sort_unstable();
        let (due, rest) =
            rows.split_at(rows.iter().take(*limit).take_while(|row| row.due_ms <= query.until_ms).count());
        if due.iter().any(|row| row.offset < self.readable_from) {
            return None;
        }

        let mut remaining = Vec::new();
        for range in &query.ranges {
            let offsets = rest.iter().map(|row| row.offset).filter(|offset| range.may_hold(*offset));
            let is_counted = *wants_counts && range.end <= self.indexed_end;
            let end = range.end.min(self.indexed_end).max(range.start);
            remaining.push((offsets.clone().min().unwrap_or(end), is_counted.then(|| offsets.count() as u64)));
        }
        let record_of = |row: &DueKey| Some(self.log[row.offset.get() as usize]).filter(|it| !it.is_compacted);
        Some(Page {
            summary: query.summary(self.indexed_end, rest.first().copied(), &remaining),
            records: due.iter().map(|row| (*row, record_of(row).map(Logged::record))).collect(),
            is_whole: true,
            waiting: remaining.iter().map(|(_, count)| *count).sum(),
        })
    }

    fn read_log(&mut self) {
        let end = Offset::new(self.log.len() as u64);
        let backlog = &mut self.partition.backlog;
        while let Some(from) = backlog.next_read(self.readable_from..end).filter(|from| *from < end) {
            let present = (from.get()..end.get()).filter(|at| !self.log[*at as usize].is_compacted);
            let offsets = from..present.clone().nth(backlog.read_limit()).map_or(end, Offset::new);
            let records = present.take(backlog.read_limit()).map(|at| {
                let logged = self.log[at as usize];
                Scanned { offset: Offset::new(at), due_ms: logged.due_ms, record: logged.record() }
            });
            backlog.insert(&Chunk { offsets, records: records.collect() }, &self.clock);
        }
    }

    /// Does what the committer and the shard do.
    fn commit(&mut self) {
        let backlog = &mut self.partition.backlog;
        if !backlog.is_dirty() {
            return;
        }
        let snapshot = backlog.snapshot(&self.clock);
        backlog.committed(snapshot.version);
        self.sent_bytes += snapshot.committed.state.len();
        let head = if snapshot.is_appended { &self.committed.state[..] } else { &[] };
        self.committed = Committed { state: [head, &snapshot.committed.state].concat().into(), ..snapshot.committed };
        assert!(self.committed.state.len() <= QUEUE_STATE_BYTES_MAX);
    }

    fn elect(&mut self) {
        let rules = Arc::new(self.rules.clone());
        self.partition = QueuePartition::new(&self.committed, self.settings.clone(), rules, &self.clock);
        self.workers = Workers::default();
    }

    /// Elects a leader that finds the last commit in the format of a cluster below feature level 10.
    fn elect_after_upgrade(&mut self) {
        let offset = self.committed.offset;
        let saved = SavedQueue::decode(offset, &self.committed.state, self.clock.unix_ms).unwrap();
        self.committed.state = saved.to_state(offset).encode(offset);
        self.elect();
    }

    fn advance(&mut self, time: Duration) {
        self.clock.now += time;
        self.clock.unix_ms += time.as_millis() as i64;
        self.clock.shared_ms = self.clock.unix_ms;
    }

    fn lease_as(&mut self, worker: u64, version: &str, records_max: usize) -> Vec<u64> {
        self.read();
        let want = Want {
            worker,
            kind: self.rules.kind,
            lease_id: worker,
            version: version.into(),
            partitions: BTreeMap::new(),
            metered: BTreeSet::new(),
            records_max,
            bytes_max: usize::MAX,
        };
        self.workers.presence.note(self.partition.gate.topic, worker, &want.version, self.clock.now);
        let choice = suspects::choose([(0, &self.partition)].into_iter(), &want, &mut self.workers, self.clock.now);
        let records = if choice == Choice::Nothing { 0 } else { records_max };
        let takes_suspect = choice == Choice::Suspect(0);
        let room = Room { records, bytes: usize::MAX, is_empty_response: true, takes_suspect };
        let leases = self.partition.lease(&want, room, &mut self.workers, &self.clock);
        self.commit();
        leases.iter().flat_map(|leases| &leases.records).map(|record| record.offset.get()).collect()
    }

    fn lease(&mut self, worker: u64, records_max: usize) -> Vec<u64> {
        self.lease_as(worker, "", records_max)
    }

    fn settle_all(&mut self, worker: u64, offsets: &[u64], action: &Action) -> Vec<Settled> {
        self.read();
        let settlement = |&at: &u64| Settlement {
            offsets: Offset::new(at)..Offset::new(at + 1),
            lease_id: None,
            action: action.clone(),
        };
        let settlements: Vec<_> = offsets.iter().map(settlement).collect();
        self.partition.outage.topic_jobs = self.partition.backlog.jobs.outage_candidates();
        let results = self.partition.settle(&settlements, (worker, self.rules.kind), &mut self.workers, &self.clock);
        self.commit();
        results
    }

    fn settle(&mut self, worker: u64, offset: u64, action: &Action) -> Settled {
        self.settle_all(worker, &[offset], action)[0]
    }

    fn given_up(&mut self) -> Vec<(u64, String)> {
        self.read();
        let letters = self.partition.backlog.next_letters(usize::MAX);
        letters.iter().map(|letter| (letter.offset.get(), letter.reason.to_string())).collect()
    }

    fn store_letters(&mut self) -> BTreeSet<Offset> {
        let offsets = self.given_up().into_iter().map(|(offset, _)| Offset::new(offset)).collect();
        self.partition.backlog.finish_letters(&offsets);
        self.commit();
        offsets
    }

    fn inspect(&mut self, offset: u64) -> RecordInspection {
        self.read();
        super::inspect(&self.partition, Offset::new(offset), &self.clock)
    }
}

fn nack() -> Action {
    Action::Nack { after: None, reason: "failed".into(), counts: true, blames_record: false }
}

fn nack_after(delay: Duration) -> Action {
    Action::Nack { after: Some(delay), reason: "failed".into(), counts: true, blames_record: false }
}
