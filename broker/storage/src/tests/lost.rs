//! Tests with unreadable journal ranges and missing journal files. The engine knows which entries it lost, keeps its
//! votes, never serves wrong data, and repairs the entries from other replicas.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;

use proptest::prelude::*;

use super::basic::{DIR, entry, open, options, read_all};
use super::calls::{Call, calls, small};
use super::model::{Model, World};
use super::repair::{COUNT, GROUP, Peer, driven, filled, intact, peer, read_driven};
use crate::journal::header::{FileHeader, Parsed};
use crate::sim::{Loss, SimVfs};
use crate::*;

pub(super) fn journals(vfs: &SimVfs) -> Vec<PathBuf> {
    vfs.paths().into_iter().filter(|path| path.extension().is_some_and(|e| e == "journal")).collect()
}

pub(super) fn used(vfs: &SimVfs, path: &Path) -> usize {
    vfs.content(path).unwrap().iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1)
}

fn wipe(vfs: &SimVfs, path: &Path, from: usize, len: usize) {
    let mut bytes = vfs.content(path).unwrap();
    let end = (from + len).min(bytes.len());
    bytes[from.min(end)..end].fill(0);
    vfs.set_content(path, bytes);
}

/// Sectors of zeros anywhere in any journal file, its head included.
#[test]
fn a_lost_journal_range_is_detected_and_repaired() {
    let whole = filled();
    let mut lost = 0;
    for path in journals(&whole) {
        for (from, len) in (0..used(&whole, &path)).step_by(5_000).flat_map(|from| [(from, 512), (from, 9_000)]) {
            let vfs = whole.fork();
            wipe(&vfs, &path, from, len);
            let place = format!("{from}+{len} of {}", path.display());
            let (engine, report) = open(&vfs);
            let log = engine.group(GROUP).unwrap();
            assert_eq!(
                log.state().last,
                Some(Position { term: 3, index: COUNT }),
                "{place}: the log is as long as it was"
            );
            let alone = read_driven(&engine, &log);
            for (want, got) in intact().into_iter().zip(alone) {
                let known = report.damaged.iter().any(|damaged| damaged.index == want.index);
                assert_eq!(got, if known { Err(want.index) } else { Ok(want) }, "{place}");
            }
            lost += report.damaged.len();
            engine.set_repair_source(peer());
            assert!(read_driven(&engine, &log).into_iter().map(|got| got.unwrap()).eq(intact()), "{place}");
            assert_eq!((log.damaged(), log.missing()), (vec![], vec![]), "{place}");
            engine.close();
            let (engine, report) = open(&vfs);
            assert_eq!(report.damaged, [], "{place}: the repair is durable");
            assert!(read_all(&engine.group(GROUP).unwrap()) == intact(), "{place}");
        }
    }
    assert!(lost > 100, "{lost}");
}

/// Deletes each journal file in turn. The superblock detects the loss of the newest one.
#[test]
fn a_lost_journal_file_costs_its_entries_and_nothing_else() {
    let whole = filled();
    let mut lost = 0;
    for path in journals(&whole) {
        let vfs = whole.fork();
        vfs::Vfs::remove_file(&vfs, &path).unwrap();
        match LogEngine::open(Arc::new(vfs.clone()), Path::new(DIR), options()) {
            // Frames after the last superblock may have been lost with the file.
            Err(error) => assert!(error.to_string().contains("it was the newest"), "{error}"),
            Ok((engine, report)) => {
                lost += report.damaged.len();
                engine.set_repair_source(peer());
                let log = engine.group(GROUP).unwrap();
                assert!(read_driven(&engine, &log).into_iter().map(|got| got.unwrap()).eq(intact()));
            }
        }
    }
    assert!(lost > 30, "{lost}");
}

/// An older file that is truncated right after a frame must not be mistaken for the newest file. It would drop out of
/// the ring, and reads would never finish.
#[test]
fn an_older_journal_file_that_was_cut_short_keeps_its_remaining_entries() {
    let whole = SimVfs::new();
    let (engine, _) = open(&whole);
    // Uncommitted, so that they stay in the journal.
    let entries = &intact()[..70];
    engine.group(GROUP).unwrap().append(entries.to_vec(), Box::new(drop)).unwrap();
    engine.drive();
    engine.close();
    let path = &journals(&whole)[0];
    for len in (30_000..31_200).step_by(crate::frame::ALIGN) {
        let vfs = whole.fork();
        vfs.set_content(path, whole.content(path).unwrap()[..len].to_vec());
        let (engine, report) = open(&vfs);
        assert!(report.damaged.first().is_some_and(|damaged| damaged.index > 10), "cut at {len}");
        engine.set_repair_source(peer());
        let log = engine.group(GROUP).unwrap();
        for want in entries {
            let got = driven(&engine, log.read(want.index, want.index + 1, 0, ReadMode::Full));
            assert!(got.unwrap()[0] == *want, "entry {}, cut at {len}", want.index);
        }
    }
}

/// Entries 1 to 20 in two terms, the first 7 committed. The frames of the `lost` entries are zeroed.
fn without(lost: RangeInclusive<usize>) -> (SimVfs, Vec<Entry>) {
    let vfs = SimVfs::new();
    let (engine, _) = open(&vfs);
    let log = engine.group(GROUP).unwrap();
    let entries: Vec<Entry> = (1..=20).map(|index| entry(index, 1 + u64::from(index > 10), 900)).collect();
    for entry in &entries {
        log.append(vec![entry.clone()], Box::new(|_| ())).unwrap();
        log.save_committed(Some(entry.position()).filter(|at| at.index < 8));
        engine.drive();
    }
    engine.close();
    let path = &journals(&vfs)[0];
    let bytes = vfs.content(path).unwrap();
    let place = |index: usize| bytes.windows(900).position(|window| window == &entries[index - 1].payload[..]).unwrap();
    let from = place(*lost.start()) - 72;
    let to = place(*lost.end()) + 900;
    wipe(&vfs, path, from, to - from);
    (vfs, entries)
}

/// The log ends with an entry of a deposed leader that the other replicas never committed. The entries before it were
/// acknowledged, so the suggested truncation must not include the repaired entries.
#[test]
fn repaired_entries_are_not_reported_as_replaced() {
    let (vfs, entries) = without(8..=20);
    let (engine, _) = open(&vfs);
    let log = engine.group(GROUP).unwrap();
    let others = (11..=25).map(|index| entry(index, 3, 900));
    let entries: Vec<Entry> = entries[..10].iter().cloned().chain(others).collect();
    engine.set_repair_source(Arc::new(Peer { entries: entries.clone(), committed: 25 }));
    let missing = std::iter::once(20..21).collect();
    let repaired = driven(&engine, log.repair(8)).unwrap();
    assert_eq!(repaired, RepairReport { entries: 12, missing, replaced: Some(20) });
    log.truncate_after(Some(19)).unwrap();
    assert!(read_all(&log) == entries[..19]);
}

/// A term begins within the lost range. A copy is accepted only if it is committed, or comes from a log that shares a
/// later entry with this one.
#[test]
fn entries_of_an_unknown_term_need_proof() {
    let (vfs, entries) = without(8..=12);
    let others: Vec<Entry> = (1..=20).map(|index| entry(index, 1 + u64::from(index > 7), 900)).collect();
    let offers = [
        ("another log, nothing committed", Peer { entries: others[..12].to_vec(), committed: 0 }, false),
        ("the same log, without a later entry", Peer { entries: entries[..12].to_vec(), committed: 0 }, false),
        ("the same log", Peer { entries: entries.clone(), committed: 0 }, true),
        ("committed", Peer { entries: entries[..12].to_vec(), committed: 12 }, true),
    ];
    for (why, peer, proves) in offers {
        let vfs = vfs.fork();
        let (engine, report) = open(&vfs);
        assert_eq!(report.damaged.iter().map(|damaged| damaged.index).collect::<Vec<_>>(), [8, 9, 10, 11, 12]);
        let log = engine.group(GROUP).unwrap();
        assert_eq!(log.damaged().iter().map(|damaged| damaged.is_term_unknown).collect::<Vec<_>>(), [true; 5]);
        assert!(driven(&engine, log.term_of(10)).is_err(), "the term must not be guessed");
        engine.set_repair_source(Arc::new(peer));
        let repaired = driven(&engine, log.repair(8)).unwrap();
        assert_eq!(repaired.entries, if proves { 5 } else { 0 }, "{why}");
        // The ring rotates and retires the known entries. An unknown term must not be invented.
        log.save_committed(Some(Position { term: 2, index: 20 }));
        let other = engine.group(GroupId(9)).unwrap();
        for index in 1..=300 {
            other.append(vec![entry(index, 1, 900)], Box::new(|_| ())).unwrap();
            other.save_committed(Some(Position { term: 1, index }));
            engine.drive();
        }
        assert!(!log.oldest_segments().is_empty(), "{why}");
        if proves {
            assert!(read_all(&log) == entries, "{why}")
        } else {
            assert!(log.damaged().len() == 5, "{why}");
            assert!(driven(&engine, log.term_of(10)).is_err(), "{why}");
        }
    }
}

/// No replica has a copy of a damaged entry. It must not keep later entries in the journal, or the ring fills up and
/// all groups stall.
#[test]
fn unrepairable_entries_do_not_fill_the_ring() {
    let vfs = filled();
    let at = |index: u64| {
        let payload = &intact()[index as usize - 1].payload;
        let found = |path: PathBuf| {
            let bytes = vfs.content(&path)?;
            Some((path, bytes.windows(payload.len()).position(|window| window == &payload[..])?))
        };
        journals(&vfs).into_iter().find_map(found).unwrap()
    };
    // Destroy two consecutive frames, and one payload elsewhere.
    let pair = (1..COUNT - 1).rev().find(|index| at(*index).0 == at(index + 1).0).unwrap();
    let (path, from) = at(pair);
    let (_, to) = at(pair + 1);
    let bad = [pair - 4, pair, pair + 1];
    let (other, place) = at(bad[0]);
    wipe(&vfs, &path, from - 72, to - from + 100);
    wipe(&vfs, &other, place + 100, 300);
    let (engine, report) = open(&vfs);
    assert_eq!(
        report.damaged.iter().map(|damaged| damaged.index).collect::<std::collections::BTreeSet<_>>(),
        bad.into()
    );
    let log = engine.group(GROUP).unwrap();
    for index in bad {
        assert_eq!(driven(&engine, log.repair(index)).unwrap().entries, 0);
    }
    let mut all = intact();
    for index in COUNT + 1..=5 * COUNT {
        all.push(entry(index, 9, 904));
        log.append(vec![entry(index, 9, 904)], Box::new(|_| ())).unwrap();
        log.save_committed(Some(Position { term: 9, index }));
        engine.drive();
        assert_eq!(log.durable_index(), Some(index), "the journal is full");
    }
    let read = |engine: &LogEngine, log: &GroupLog| -> Vec<u64> {
        let one = |index: u64| match driven(engine, log.read(index, index + 1, 1, ReadMode::Full)) {
            Ok(got) => (got[..] != all[index as usize - 1..index as usize]).then_some(0),
            Err(_) => Some(index),
        };
        (1..=5 * COUNT).filter_map(one).collect()
    };
    assert_eq!(read(&engine, &log), bad, "only the damaged entries fail");
    engine.close();
    let (engine, _) = open(&vfs);
    engine.set_repair_source(peer());
    let log = engine.group(GROUP).unwrap();
    assert_eq!(read(&engine, &log), [0; 0], "a later repair finds copies");
}

/// The first write to a file tears after its header. The next file started after the crash gets the same generation,
/// and recovery must choose that one.
#[test]
fn a_file_with_a_torn_first_write_is_superseded() {
    let vfs = SimVfs::new();
    let (engine, _) = open(&vfs);
    let log = engine.group(GROUP).unwrap();
    let append = |engine: &LogEngine, log: &GroupLog, count: u64| {
        let next = log.state().last.map_or(1, |at| at.index + 1);
        for index in next..next + count {
            log.append(vec![entry(index, 1, 900)], Box::new(|_| ())).unwrap();
            log.save_committed(Some(Position { term: 1, index }));
            engine.drive();
        }
    };
    append(&engine, &log, 400);
    vfs.record();
    append(&engine, &log, 130);
    for changes in 0..=vfs.trace_len() {
        let crashed = vfs.crashed_at(changes, Loss::TornLast(8192));
        let mut want = 0;
        for count in [1, 90, 70] {
            let (engine, _) = open(&crashed);
            let log = engine.group(GROUP).unwrap();
            let last = log.state().last.unwrap().index;
            assert!(want == 0 || last == want, "{changes} changes: {last} of {want} entries are left");
            append(&engine, &log, count);
            want = last + count;
        }
        let (engine, _) = open(&crashed);
        assert_eq!(read_all(&engine.group(GROUP).unwrap()).len() as u64, want);
    }
}

/// The power failed while the next file was started, and the newest file has since lost its header. The superblock
/// still identifies it.
#[test]
fn a_torn_first_write_does_not_hide_a_lost_header() {
    let vfs = filled();
    let header = |path: &PathBuf| match FileHeader::parse(&vfs.content(path).unwrap()[..4096]) {
        Parsed::Header(header) => Some(header),
        _ => None,
    };
    let mut files: Vec<_> = journals(&vfs).into_iter().filter_map(|path| Some((header(&path)?, path))).collect();
    files.sort_by_key(|(header, _)| header.generation);
    let (newest, path) = files.pop().unwrap();
    let (old, begun) = files.remove(0);
    wipe(&vfs, &path, 0, 8192);
    let next = FileHeader { generation: newest.generation + 1, snapshot_crc: !old.snapshot_crc, ..old };
    let mut bytes = vfs.content(&begun).unwrap();
    [0, 4096].into_iter().for_each(|at| bytes[at..at + 64].copy_from_slice(&next.block()));
    vfs.set_content(&begun, bytes);
    let (engine, _) = open(&vfs);
    engine.set_repair_source(peer());
    let log = engine.group(GROUP).unwrap();
    assert!(read_driven(&engine, &log).into_iter().map(|got| got.unwrap()).eq(intact()));
}

/// The later frames of a torn batch reached the disk, and new frames then overwrote only its beginning. If the file's
/// seal is lost, recovery must not accept the stale frames after it.
#[test]
fn frames_of_a_torn_tail_do_not_return() {
    let vfs = SimVfs::new();
    let (engine, _) = open(&vfs);
    let log = engine.group(GROUP).unwrap();
    let append = |engine: &LogEngine, log: &GroupLog, entries: Vec<Entry>| {
        log.append(entries, Box::new(|_| ())).unwrap();
        (0..3).for_each(|_| engine.drive()); // the ring may have to retire a file first
    };
    let mut want: Vec<Entry> = (1..=5).map(|index| entry(index, 1, 900)).collect();
    append(&engine, &log, want.clone());
    append(&engine, &log, (6..=15).map(|index| entry(index, 1, 900)).collect());
    let vfs = vfs.fork();
    let path = &journals(&vfs)[0];
    let place = |payload: &[u8]| {
        let bytes = vfs.content(path).unwrap();
        bytes.windows(payload.len()).position(|window| window == payload).unwrap()
    };
    wipe(&vfs, path, place(&entry(6, 1, 900).payload) - 72, 512);

    let (engine, report) = open(&vfs);
    let log = engine.group(GROUP).unwrap();
    assert!(report.torn.is_some());
    assert!(read_all(&log) == want);
    log.save_committed(log.state().last);
    for index in 6..=20 {
        want.push(entry(index, 2, 20));
        append(&engine, &log, vec![entry(index, 2, 20)]);
    }
    // This entry does not fit into the same file.
    want.push(entry(21, 2, options().max_payload_bytes()));
    append(&engine, &log, want[20..].to_vec());
    assert_eq!(log.durable_index(), Some(21));
    engine.close();
    wipe(&vfs, path, place(&entry(20, 2, 20).payload) + 20, 76);
    let (engine, _) = open(&vfs);
    assert!(read_all(&engine.group(GROUP).unwrap()) == want);
}

/// The other replicas of all groups, which hold the model's entries.
struct Others(Model, BTreeMap<u64, Position>);

impl RepairSource for Others {
    fn fetch(&self, wanted: RepairRequest) -> Pin<Box<dyn Future<Output = Vec<RepairData>> + Send>> {
        let entries = self.0.get(&wanted.group.0).map(|group| &group.entries[..]).unwrap_or_default();
        let entries = entries.iter().filter(|at| wanted.indexes.contains(&at.0)).take(9);
        let entries = entries.map(|(index, term, len)| entry(*index, *term, *len)).collect();
        let committed = self.1.get(&wanted.group.0).map_or(0, |at| at.index);
        Box::pin(std::future::ready(vec![RepairData { entries, committed }]))
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    /// After random calls, a random range of the journal is zeroed. Votes and log ends are unchanged, no truncated
    /// entry returns, and repair restores every entry.
    #[test]
    fn any_calls_and_a_range_lost_anywhere(
        calls in proptest::collection::vec(calls(3, 3000), 1..100),
        which: prop::sample::Index,
        place: prop::sample::Index,
        len in 1usize..20_000,
        closed: bool,
    ) {
        let mut world = World::new(small());
        // Skip removals: here a recreated group gets different entries, whereas a Raft group would get the same ones.
        calls.iter().filter(|call| !matches!(call, Call::Remove { .. } | Call::Leave { .. })).for_each(|call| world.call(call));
        prop_assume!(!world.is_stuck()); // closing would fail the queued operations
        let killed = world.vfs.fork();
        drop(world.engine.take());
        let vfs = if closed { world.vfs.fork() } else { killed };
        let paths: Vec<PathBuf> = journals(&vfs).into_iter().filter(|path| used(&vfs, path) > 0).collect();
        let path = &paths[which.index(paths.len())];
        let used = used(&vfs, path);
        wipe(&vfs, path, place.index(used), len);
        let opened = LogEngine::open(Arc::new(vfs.clone()), Path::new(DIR), small());
        let Ok((engine, _)) = opened else {
            prop_assert!(!closed, "a superblock was written: {}", opened.unwrap_err());
            return Ok(());
        };
        engine.set_repair_source(Arc::new(Others(world.model.clone(), world.committed.clone())));
        for (id, group) in &world.model {
            let log = engine.group(GroupId(*id)).unwrap();
            // Nothing confirms a killed process's last frames yet, so once zeroed they look as if they were never
            // written.
            let last = group.entries.last().map(|last| Position { term: last.1, index: last.0 });
            if !closed && (log.state().last != last || log.read_vote() != group.vote) {
                continue;
            }
            prop_assert_eq!(log.read_vote(), group.vote);
            for (index, term, len) in &group.entries {
                let got = driven(&engine, log.read(*index, index + 1, 1, ReadMode::Full));
                prop_assert_eq!(got.unwrap(), [entry(*index, *term, *len)], "group {}", id);
            }
        }
    }
}
