//! A model of a compacted partition. Its replicas lag, crash, join, begin to thin and compact independently, and
//! readers switch between them. The oracle is the plain list of written records.
//!
//! Invariants: compaction never changes a record, its offset or the machine's state. A reader that reaches the end
//! within the delete retention time has the newest value of each key and no deleted key. Eventually only the necessary
//! records remain, which with thinning is one for each key that is not deleted.

use std::collections::{BTreeMap, BTreeSet};

use busbar_machine::partition::{
    BatchSummary, EntryHead, PartitionMachine, TombstoneHorizon,
    compaction::{CompactionFilter, Findings, KeyedEntry, NewestKeys},
};
use busbar_proto::{
    LogPosition, Offset, Term,
    batch::{self, BatchBuilder, BatchOptions, Compression, NO_HEADERS, ProducerState},
    compaction::KeyDigestBuilder,
};
use bytes::Bytes;
use proptest::{collection::vec, prelude::*, sample::Index};

const RETENTION_MS: u64 = 1_000;
const TERM: u64 = 1;

type Record = (u8, Option<u32>);
type Table = BTreeMap<u8, u32>;

/// A batch to write.
#[derive(Clone, Debug)]
struct Batch {
    /// The keys; `false` = a tombstone.
    records: Vec<(u8, bool)>,
    has_digest: bool,
    compression: Compression,
}

#[derive(Clone, Debug)]
enum Step {
    /// An entry.
    Write(Vec<Batch>),
    /// A replica learns of the feature level that allows thinning.
    Upgrade(Index),
    /// A replica replaces a damaged entry with another replica's copy.
    Repair {
        to: Index,
        from: Index,
        entry: Index,
    },
    /// A replica fetches some entries from another one.
    Fetch {
        to: Index,
        from: Index,
        count: usize,
    },
    /// A replica compacts a prefix of its log, with a limited number of keys per pass. An optional crash stops it after
    /// some entries.
    Compact {
        replica: Index,
        part: u8,
        keys: usize,
        crash: Option<usize>,
    },
    /// An up-to-date replica collects all reports and proposes a tombstone horizon.
    AdvanceHorizon,
    /// Every replica catches up, compacts and reports.
    Round,
    /// A new replica, empty.
    Join,
    Wait {
        ms: u64,
    },
    /// A reader begins, or reads some offsets of a replica.
    Read {
        replica: Index,
        count: usize,
    },
}

#[derive(Clone)]
struct Entry {
    head: EntryHead,
    body: Bytes,
    /// What a consumer decodes from the body, by offset.
    records: Vec<(u64, Record)>,
}

impl Entry {
    fn new(head: EntryHead, body: Bytes) -> Self {
        assert_eq!(head.body_bytes(), body.len() as u64);
        let stored = body.slice(..batches(&head).iter().map(|batch| batch.bytes as usize).sum::<usize>());
        let mut records = Vec::new();
        for (_, batch) in batch::split(stored).map(Result::unwrap) {
            batch::verify_stored(&batch).unwrap();
            records.extend(batch::records(batch).unwrap().map(Result::unwrap).map(|record| {
                let value = record.value.map(|value| u32::from_be_bytes(*value.first_chunk().unwrap()));
                (record.offset.get(), (record.key.unwrap()[0], value))
            }));
        }
        Self { head, body, records }
    }
}

#[derive(Clone, Default)]
struct Replica {
    entries: Vec<Entry>,
    machine: PartitionMachine,
    report: Option<TombstoneHorizon>,
    findings: Findings,
    thins: bool,
}

struct Reader {
    next: u64,
    table: Table,
    begun_ms: i64,
}

struct World {
    log: Vec<Entry>,
    /// By offset.
    records: Vec<Record>,
    whole: PartitionMachine,
    replicas: Vec<Replica>,
    reader: Option<Reader>,
    now_ms: i64,
    values: u32,
    /// Whether every replica has always thinned.
    thins: bool,
}

impl Replica {
    fn take(&mut self, entry: Entry) {
        let at = LogPosition::new(TERM, self.entries.len() as u64 + 1);
        let _ = self.machine.apply(at, &entry.head);
        self.entries.push(entry);
    }

    /// Follows the broker's steps: read a chunk of candidates, scan the newer entries, then filter.
    fn compact(&mut self, end: usize, keys: usize, crash: Option<usize>, now_ms: i64) {
        let horizon = self.machine.tombstone_horizon().clone();
        let retention_passed = horizon.retention_passed(now_ms, RETENTION_MS);
        let mut findings = Findings::default();
        let mut from = 0;
        let mut left = crash.unwrap_or(usize::MAX);
        while from < end {
            let mut newest = NewestKeys::default();
            let mut to = from;
            while to < end && newest.len() < keys.max(1) {
                keyed(&self.entries[to], |entry| newest.insert(entry));
                to += 1;
            }
            self.entries[to..end].iter().for_each(|entry| keyed(entry, |entry| newest.update(entry)));
            let mut filter =
                CompactionFilter::new(newest, horizon.clone(), retention_passed, findings).thinning(self.thins);
            for entry in &mut self.entries[from..to] {
                if left == 0 {
                    return;
                }
                left -= 1;
                if let Some((head, body)) = filter.compact(&entry.head, &entry.body) {
                    *entry = Entry::new(head, body);
                }
            }
            findings = filter.into_findings();
            from = to;
        }
        let examined = self.entries[..end].iter().filter_map(|entry| entry.head.end_offset()).max();
        self.report = findings.report(examined.unwrap_or_default());
        self.findings = findings;
    }
}

fn batches(head: &EntryHead) -> &[BatchSummary] {
    match head {
        EntryHead::Batches { batches, .. } => batches,
        _ => &[],
    }
}

fn keyed(entry: &Entry, mut then: impl FnMut(&KeyedEntry<'_>)) {
    then(&KeyedEntry::new(batches(&entry.head), &entry.body).unwrap());
}

impl World {
    fn new(thins: bool) -> Self {
        let replicas = vec![Replica { thins, ..Replica::default() }; 3];
        let whole = PartitionMachine::new();
        let log = Vec::new();
        let records = Vec::new();
        Self { log, records, whole, replicas, reader: None, now_ms: 10_000, values: 0, thins }
    }

    fn append(&mut self, entry: Entry) {
        let at = LogPosition::new(TERM, self.log.len() as u64 + 1);
        let _ = self.whole.apply(at, &entry.head);
        self.log.push(entry.clone());
        // The entry is acknowledged, so the first replica always has it.
        self.replicas[0].take(entry);
    }

    fn write(&mut self, entry: &[Batch]) {
        let mut summaries = Vec::new();
        let mut body = Vec::new();
        let mut all_keys = Vec::new();
        for Batch { records, has_digest, compression } in entry {
            let base = Offset::new(self.records.len() as u64);
            let mut keys = KeyDigestBuilder::new();
            let mut builder = BatchBuilder::new(BatchOptions { compression: *compression, ..BatchOptions::default() });
            for &(key, is_value) in records {
                self.values += 1;
                let value = self.values.to_be_bytes().repeat(16);
                builder.push(self.now_ms, Some(&[key]), is_value.then_some(&value[..]), NO_HEADERS).unwrap();
                keys.push(&[key], !is_value);
                self.records.push((key, is_value.then_some(self.values)));
            }
            let keys = if *has_digest { keys.build() } else { Bytes::new() };
            let mut bytes = builder.build(ProducerState::NONE).to_vec();
            batch::stamp(&mut bytes, base, TERM as i32);
            let summary = BatchSummary::of(&batch::verify_stored(&bytes).unwrap(), base);
            summaries.push(BatchSummary { key_bytes: keys.len() as u32, ..summary });
            body.extend(bytes);
            all_keys.extend_from_slice(&keys);
        }
        body.extend(all_keys);
        let head = EntryHead::Batches { epoch: Term::new(TERM), stamped_ms: self.now_ms, batches: summaries };
        self.append(Entry::new(head, body.into()));
    }

    fn advance_horizon(&mut self) {
        let Some(report) = self.replicas.iter().map(|replica| replica.report.as_ref()).collect::<Option<Vec<_>>>()
        else {
            return;
        };
        let Some(agreed) = TombstoneHorizon::merge(report, self.now_ms) else { return };
        let leader = &self.replicas[0];
        let before = leader.machine.tombstone_horizon();
        if leader.findings.covers_more(&agreed, before) && before.retention_passed(self.now_ms, RETENTION_MS) {
            self.append(Entry::new(EntryHead::TombstoneHorizon(agreed), Bytes::new()));
        }
    }

    fn read(&mut self, replica: usize, count: usize) {
        let now_ms = self.now_ms;
        // The reader exceeded the delete retention time and must restart.
        let fresh = || Reader { next: 0, table: Table::new(), begun_ms: now_ms };
        let mut reader = self.reader.take().filter(|reader| now_ms - reader.begun_ms < RETENTION_MS as i64);
        let reader = reader.get_or_insert_with(fresh);
        let entries = &self.replicas[replica].entries;
        let ends = || entries.iter().filter_map(|entry| entry.head.end_offset()).map(Offset::get);
        let wanted = reader.next + count as u64;
        let end = ends().find(|&end| end >= wanted).or(ends().max()).unwrap_or(0);
        // Without thinning a value can stay in its tombstone's batch, so a reader must not stop between the two.
        let end = if self.thins { end.min(wanted) } else { end };
        let records = entries.iter().flat_map(|entry| &entry.records);
        for (_, record) in records.filter(|(offset, _)| (reader.next..end).contains(offset)) {
            set(record, &mut reader.table);
        }
        reader.next = reader.next.max(end);
        if reader.next == self.records.len() as u64 {
            assert_eq!(reader.table, self.oracle(), "a reader's final table");
            return;
        }
        let Reader { next, begun_ms, .. } = *reader;
        self.reader = Some(Reader { next, begun_ms, table: std::mem::take(&mut reader.table) });
    }

    /// The newest value of each key that is not deleted.
    fn oracle(&self) -> Table {
        let mut table = Table::new();
        self.records.iter().for_each(|record| set(record, &mut table));
        table
    }

    fn step(&mut self, step: &Step) {
        match step {
            Step::Write(entry) => self.write(entry),
            Step::Upgrade(replica) => replica.get_mut(&mut self.replicas).thins = true,
            Step::Repair { to, from, entry } => {
                let at = entry.index(self.log.len().max(1));
                let copy = from.get(&self.replicas).entries.get(at).cloned();
                let replica = to.get_mut(&mut self.replicas);
                if let (Some(copy), Some(damaged)) = (copy, replica.entries.get_mut(at)) {
                    *damaged = copy;
                    replica.report = None;
                    replica.findings = Findings::default();
                }
            }
            Step::Fetch { to, from, count } => {
                let to = 1 + to.index(self.replicas.len() - 1);
                let from = from.index(self.replicas.len());
                let held = self.replicas[to].entries.len();
                let more = self.replicas[from].entries.get(held..).unwrap_or_default();
                let more: Vec<Entry> = more.iter().take(*count).cloned().collect();
                more.into_iter().for_each(|entry| self.replicas[to].take(entry));
            }
            Step::Compact { replica, part, keys, crash } => {
                let now_ms = self.now_ms;
                let replica = replica.get_mut(&mut self.replicas);
                let end = replica.entries.len() * usize::from(*part) / 255;
                replica.compact(end, *keys, *crash, now_ms);
            }
            Step::AdvanceHorizon => self.advance_horizon(),
            Step::Round => self.round(),
            Step::Join if self.replicas.len() < 5 => {
                self.replicas.push(Replica { thins: self.thins, ..Replica::default() })
            }
            Step::Join => {}
            Step::Wait { ms } => self.now_ms += *ms as i64,
            Step::Read { replica, count } => self.read(replica.index(self.replicas.len()), *count),
        }
        self.check();
    }

    /// Checks that only bodies differ from what was written, and that an up-to-date replica has every newest value.
    fn check(&self) {
        for replica in &self.replicas {
            for (held, written) in replica.entries.iter().zip(&self.log) {
                let same = |(held, written): (&BatchSummary, &BatchSummary)| {
                    held == written || *held == written.thinned(held.bytes)
                };
                assert!(held.records.iter().all(|record| written.records.contains(record)));
                let held = batches(&held.head);
                let written = batches(&written.head);
                assert!(held.len() == written.len(), "{held:?} {written:?}");
                assert!(held.iter().zip(written).all(same), "{held:?} {written:?}");
            }
            if replica.entries.len() == self.log.len() {
                assert_eq!(replica.machine, self.whole);
                let mut table = Table::new();
                replica.entries.iter().flat_map(|entry| &entry.records).for_each(|(_, record)| set(record, &mut table));
                assert_eq!(table, self.oracle());
            }
        }
    }

    /// Repeatedly lets every replica catch up and compact.
    fn end(&mut self) {
        if self.replicas.iter().any(|replica| replica.thins) {
            self.replicas.iter_mut().for_each(|replica| replica.thins = true);
        }
        // Tombstones can form a chain: one waits for another whose old value shares a batch with its own.
        for _ in 0..20 {
            self.round();
            self.now_ms += RETENTION_MS as i64;
        }
        self.check_remaining();
    }

    fn round(&mut self) {
        let source = self.replicas[0].entries.clone();
        for replica in &mut self.replicas {
            let held = replica.entries.len();
            source[held..].iter().for_each(|entry| replica.take(entry.clone()));
        }
        self.check();
        for replica in &mut self.replicas {
            replica.compact(replica.entries.len(), 1000, None, self.now_ms);
        }
        self.check();
        self.advance_horizon();
    }

    fn check_remaining(&self) {
        let newest: BTreeMap<u8, u64> = (0_u64..).zip(&self.records).map(|(offset, (key, _))| (*key, offset)).collect();
        for replica in &self.replicas {
            let kept: BTreeSet<u64> = replica.entries.iter().flat_map(offsets).collect();
            if self.replicas.iter().all(|replica| replica.thins) {
                let live = newest.values().copied().filter(|&offset| self.records[offset as usize].1.is_some());
                assert_eq!(kept, live.collect());
            }
            for entry in &replica.entries {
                for batch in batches(&entry.head).iter().filter(|batch| !batch.is_compacted()) {
                    let all: Vec<u64> = (batch.base_offset.get()..batch.next_offset().get()).collect();
                    assert!(all.iter().any(|offset| self.must_stay(*offset, batch, &newest, &kept)), "{batch:?}");
                }
            }
        }
    }

    /// Whether the record is its key's newest value, or a tombstone whose key still has an older record.
    fn must_stay(&self, offset: u64, batch: &BatchSummary, newest: &BTreeMap<u8, u64>, kept: &BTreeSet<u64>) -> bool {
        let (key, value) = self.records[offset as usize];
        let is_blocked = || kept.range(..batch.base_offset.get()).any(|older| self.records[*older as usize].0 == key);
        newest.get(&key) == Some(&offset) && (value.is_some() || is_blocked())
    }
}

fn set((key, value): &Record, table: &mut Table) {
    match value {
        Some(value) => table.insert(*key, *value),
        None => table.remove(key),
    };
}

fn offsets(entry: &Entry) -> Vec<u64> {
    entry.records.iter().map(|(offset, _)| *offset).collect()
}

/// Steps with batches of up to `batch` records. Only with `upgrades` do replicas begin to thin.
fn any_step(batch: usize, upgrades: bool) -> impl Strategy<Value = Step> {
    let records = vec((0..6_u8, prop::bool::weighted(0.7)), 1..=batch);
    let compression = prop_oneof![4 => Just(Compression::None), 1 => Just(Compression::Lz4)];
    let batch = (records, any::<bool>(), compression);
    let batch = batch.prop_map(|(records, has_digest, compression)| Batch { records, has_digest, compression });
    let upgrade = move |replica| if upgrades { Step::Upgrade(replica) } else { Step::AdvanceHorizon };
    let compact = (any::<Index>(), prop_oneof![Just(255), any::<u8>()], prop_oneof![Just(1000), 1..4_usize]);
    let crash = prop::option::weighted(0.3, 0..6_usize);
    prop_oneof![
        6 => vec(batch, 1..4).prop_map(Step::Write),
        1 => any::<Index>().prop_map(upgrade),
        2 => any::<[Index; 3]>().prop_map(|[to, from, entry]| Step::Repair { to, from, entry }),
        5 => (any::<Index>(), any::<Index>(), 1..12_usize).prop_map(|(to, from, count)| Step::Fetch { to, from, count }),
        5 => (compact, crash).prop_map(|((replica, part, keys), crash)| Step::Compact { replica, part, keys, crash }),
        2 => Just(Step::AdvanceHorizon),
        3 => Just(Step::Round),
        1 => Just(Step::Join),
        2 => (0..1_500_u64).prop_map(|ms| Step::Wait { ms }),
        4 => (any::<Index>(), 1..12_usize).prop_map(|(replica, count)| Step::Read { replica, count }),
    ]
}

proptest! {
    #![proptest_config(crate::support::seeded(48))]

    #[test]
    fn newest_values_survive_and_deleted_keys_stay_deleted(steps in prop_oneof![
        vec(any_step(1, false), 1..120),
        vec(any_step(3, false), 1..120),
        vec(any_step(4, true), 1..120),
    ]) {
        let mut world = World::new(false);
        steps.iter().for_each(|step| world.step(step));
        world.end();
    }

    #[test]
    fn thinning_leaves_one_record_for_each_key(steps in vec(any_step(6, false), 1..120)) {
        let mut world = World::new(true);
        steps.iter().for_each(|step| world.step(step));
        world.end();
    }
}

/// Follows a deleted key until it is removed, which shows that the model can reach that state.
#[test]
fn a_deleted_key_is_eventually_removed() {
    let mut world = World::new(false);
    let one = |record| Batch { records: vec![record], has_digest: true, compression: Compression::None };
    for _ in 0..3 {
        world.write(&[one((1, true)), one((2, true))]);
    }
    world.write(&[one((1, false))]);
    world.end();
    let kept: Vec<u64> = world.replicas[1].entries.iter().flat_map(offsets).collect();
    assert_eq!(kept, [5], "only the newest value of key 2");
    assert_eq!(world.whole.tombstone_horizon().offset, Offset::new(7));
}
